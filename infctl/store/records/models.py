"""Records about the weights that nodes hold (ADR 34)."""

import msgspec

from infctl.store.codec import Record


class ModelCopy(msgspec.Struct, frozen=True, kw_only=True):
    """A commit in a node's Hugging Face cache, or a local folder that a pool names. Sizes are in bytes.

    `full_size` is 0 if unknown. `problem` says why the folder cannot be used, or why the last download failed.
    """

    model: str
    commit: str = ""
    refs: tuple[str, ...] = ()
    size: int = 0
    full_size: int = 0
    is_complete: bool = False
    is_downloading: bool = False
    is_ours: bool = False  # infctl has downloaded files of it, and may delete those
    problem: str = ""

    @property
    def name(self) -> str:
        return f"{self.model}@{self.commit}" if self.commit else self.model


class ModelReport(msgspec.Struct, frozen=True, kw_only=True):
    """Part of a node's status. `room` is about how many bytes downloads may take; None if unknown."""

    copies: list[ModelCopy] = msgspec.field(default_factory=list)
    room: int | None = None


class WantedModels(Record, frozen=True, kw_only=True):
    """`nodes/@controller/models`, which every daemon watches in place of all pools.

    Nodes look for the local `paths`. `pulls` gives, by node and pool, a template hash whose files to fetch.
    """

    paths: list[str] = msgspec.field(default_factory=list)
    pulls: dict[str, dict[str, str]] = msgspec.field(default_factory=dict)


class ModelTask(Record, frozen=True, kw_only=True):
    """`nodes/<node>/model-tasks/<id>`, leased: fetch a `model` or what a `pool` needs, or `remove` copies by name.

    The daemon writes the result into it. Deleting it cancels the task.
    """

    model: str = ""
    pool: str = ""
    remove: list[str] = msgspec.field(default_factory=list)
    is_done: bool = False
    error: str = ""
    freed: int = 0  # bytes
