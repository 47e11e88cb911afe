"""The daemon's durable state: each group's highest generation, its launch and that launch's processes.

Each group has one file, replaced atomically. Its generation never decreases. Recorded processes are valid only within
the boot that started them.
"""

import threading
from pathlib import Path
from typing import Any

import msgspec

from infctl.config.host_address import LOOPBACK
from infctl.config.replace_file import list_temporaries, open_replacement
from infctl.domain.ids import check_name
from infctl_daemon.proc import procfs
from infctl_daemon.proc.procfs import ProcessId


class RecordedProcess(msgspec.Struct, frozen=True):
    pid: int
    start: int
    title: str = ""
    parent: str = ""

    @property
    def ident(self) -> ProcessId:
        return ProcessId(self.pid, self.start)


class EngineFacts(msgspec.Struct, kw_only=True):
    """What a launch learns about its engine. They are stored with it, so that the next daemon need not ask again."""

    token_limit: int | None = None  # None until queried, 0 if the engine reports none
    running_limit: int = 0  # how many requests it runs at once; 0: unknown
    kv_tokens: int = 0  # the size of each replica's KV cache; 0: unknown
    cache_tokens: int = 0  # the same with its host tier
    kv_cache_bytes: int = 0  # on each of its GPUs
    prefix_cache: bool = True
    kv_identity: str = ""  # if it uses the pool's KV store
    cuts_slices: bool = False
    has_recurrent_state: bool = False
    has_small_host_tier: bool = False
    routes: list[str] = msgspec.field(default_factory=list)  # for clients
    capabilities: list[str] = msgspec.field(default_factory=list)  # once they are proved
    plugin_problem: str = ""  # why the plugin is off, or why capabilities are missing

    def facts(self) -> dict[str, Any]:
        """Return these fields by name, without those of a subclass."""
        return {name: getattr(self, name) for name in EngineFacts.__struct_fields__}


class GroupState(EngineFacts, frozen=True, kw_only=True):  # type: ignore[misc]  # msgspec may freeze a subclass
    """One group's state. `processes[0]` is the main process; an empty list means that nothing runs.

    `stage` is "claimed" (processes may exist unrecorded), "started", "checked" (canary passed), or "" after the end.
    `lease` is the node's lease when the generation was claimed. `spec`, `pool`, `model`, `answer`, `plan` and
    `node_rank` allow adoption without the store. `container` is the container's name, and `shm` lists the mapped names
    in /dev/shm for cleanup.
    """

    v: int = 1
    group: str
    generation: int = 0
    launch: str = ""
    boot_id: str = ""
    port: int = 0
    bootstrap_port: int = 0
    address: str = LOOPBACK
    encrypted: bool = False
    count: int = 0  # launches so far; selects the rendezvous port
    processes: list[RecordedProcess] = msgspec.field(default_factory=list)
    stage: str = ""
    lease: int = 0
    started: float = 0.0  # epoch seconds
    spec: dict[str, Any] | None = None
    pool: dict[str, Any] | None = None
    model: dict[str, Any] | None = None
    plan: dict[str, Any] | None = None
    node_rank: int = 0
    answer: list[int] = msgspec.field(default_factory=list)
    cache_salt: str = ""  # learnt with `token_limit`
    kv_events: bool = False  # the engine was told to publish them to the daemon
    task: str = ""  # of an embedding or rerank engine
    embedding_model: dict[str, Any] | None = None  # where releases up to 0.5.0 stored such an engine's `model`
    gate_port: int = 0
    standby_inputs: str = ""
    start_seconds: dict[str, float] = msgspec.field(default_factory=dict)
    served: str = ""  # the launch hash of the last spec that passed its canary here
    container: str = ""
    shm: list[str] = msgspec.field(default_factory=list)

    def begun(self, launch: str, *, lease: int, generation: int = 0, node_rank: int = 0) -> GroupState:
        """Return the state for a newly claimed launch, which tells a later run to look for its processes."""
        return GroupState(
            group=self.group,
            generation=generation,
            launch=launch,
            boot_id=procfs.boot_id(),
            port=self.port,
            count=self.count + 1,
            stage="claimed",
            lease=lease,
            node_rank=node_rank,
        )

    @property
    def unfinished(self) -> bool:
        """Whether a launch was claimed and its end is not recorded."""
        return bool(self.launch and (self.stage or self.processes))


class NodeState(msgspec.Struct, frozen=True, kw_only=True):
    """`node.json`: the node's lease, and the Unix time of the last drill fault here."""

    v: int = 1
    lease: int = 0
    drilled: float = 0.0
    history: int = 0  # the version of the node's history key
    history_at_ms: float = 0.0  # when etcd had that version


def write_durably(path: Path, data: bytes) -> None:
    """Replace `path` with a private file, in a private folder if there is none yet. Raises OSError."""
    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    with open_replacement(path, mode=0o600) as file:
        file.write(data)


def remove_with_temporaries(path: Path) -> None:
    """Remove a file of `write_durably`, and the unfinished copies that killed writers left."""
    for file in (*list_temporaries(path.parent, path.name), path):
        file.unlink(missing_ok=True)


class StateFile:
    """The state of all groups of one daemon, in `<folder>/groups/`."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder / "groups"
        self._node = folder / "node.json"
        self._node_lock = threading.Lock()

    def _path(self, group: str) -> Path:
        return self._folder / f"{check_name(group, 'group')}.json"

    def groups(self) -> list[str]:
        """List the groups that have a file."""
        if not self._folder.is_dir():
            return []
        return sorted(path.stem for path in self._folder.glob("*.json") if not path.name.startswith("."))

    def read(self, group: str) -> GroupState:
        """Read a group's state. An invalid file counts as empty; etcd still has the generation."""
        try:
            return msgspec.json.decode(self._path(group).read_bytes(), type=GroupState)
        except OSError, msgspec.MsgspecError:
            return GroupState(group=group)

    def write(self, state: GroupState) -> None:
        """Write `state`, never lowering the stored generation or forgetting what has served."""
        stored = self.read(state.group)
        state = msgspec.structs.replace(state, served=state.served or stored.served)
        if stored.generation > state.generation:
            state = msgspec.structs.replace(state, generation=stored.generation)
        write_durably(self._path(state.group), msgspec.json.encode(state))

    def remove(self, group: str) -> None:
        remove_with_temporaries(self._path(group))

    @property
    def node(self) -> NodeState:
        """The stored node state, or defaults."""
        try:
            return msgspec.json.decode(self._node.read_bytes(), type=NodeState)
        except OSError, msgspec.MsgspecError:
            return NodeState()

    def save_lease(self, lease: int) -> None:
        self._update_node(lease=lease)

    def save_drilled(self, at: float) -> None:
        self._update_node(drilled=at)

    def save_history(self, version: int, at_ms: float) -> None:
        self._update_node(history=version, history_at_ms=at_ms)

    def _update_node(self, **fields: float) -> None:
        with self._node_lock:
            write_durably(self._node, msgspec.json.encode(msgspec.structs.replace(self.node, **fields)))

    def leftovers(self, group: str) -> tuple[RecordedProcess, ...]:
        """Return the processes recorded in this boot, main first, dead or alive."""
        state = self.read(group)
        return tuple(state.processes) if state.boot_id == procfs.boot_id() else ()
