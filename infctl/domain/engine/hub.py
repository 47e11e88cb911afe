"""Parses Hugging Face ids in `modelPath`, and selects the model files that SGLang reads."""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase

from infctl.domain.engine.flags import TOKENIZER_PATH, value_of

_NAME = r"\w(?:[\w.-]{0,94}\w)?"
_ID = re.compile(rf"({_NAME}/{_NAME})(?:@(\w[\w./-]{{0,127}}))?", re.ASCII)
_COMMIT = re.compile(r"[0-9a-f]{40}")

# SGLang loads the first of these that matches any file at the top of the model's folder.
_WEIGHTS = ("*.safetensors", "*.bin", "*.pt", "*.gguf")
_MISTRAL = "consolidated*.safetensors"  # a second copy of the weights, in Mistral's own layout
_WEIGHTS_OF_FORMAT = {"pt": "*.pt", "npcache": "*.bin", "gguf": "*.gguf", "mistral": _MISTRAL}
_TRAINING_STATE = ("training_args.bin", "optimizer.bin", "optimizer.pt", "scheduler.pt", "scaler.pt")
_SUPPORT = (".json", ".txt", ".model", ".tiktoken", ".jinja", ".py", ".yaml", ".spm")


@dataclass(frozen=True, slots=True)
class Repo:
    """A model on the hub. `ref` is a branch, a tag or a commit."""

    id: str
    ref: str = "main"
    tokenizer_only: bool = False

    def __str__(self) -> str:
        return f"{self.id}@{self.ref}"

    @property
    def pinned(self) -> bool:
        return _COMMIT.fullmatch(self.ref) is not None


def repo_of(model_path: str, engine_args: Sequence[str] = ()) -> Repo | None:
    """Parse `owner/name[@ref]`; return None for anything else. SGLang's `--revision` is the default ref."""
    match = _ID.fullmatch(model_path)
    if match is None or ".." in model_path:
        return None
    return Repo(match[1], match[2] or value_of(engine_args, "--revision") or "main")


def tokenizer_repo_of(engine_args: Sequence[str]) -> Repo | None:
    """Return the repository that `--tokenizer-path` names, if it names one."""
    repo = repo_of(value_of(engine_args, TOKENIZER_PATH) or "", engine_args)
    return replace(repo, tokenizer_only=True) if repo else None


def weight_files(names: Collection[str], load_format: str = "") -> list[str]:
    """Select the files that SGLang loads weights from, given its `--load-format`."""
    top_level = sorted(name for name in names if "/" not in name and name not in _TRAINING_STATE)
    for pattern in (_WEIGHTS_OF_FORMAT.get(load_format, ""), *_WEIGHTS):
        if weights := [name for name in top_level if fnmatchcase(name, pattern)]:
            return [name for name in weights if not fnmatchcase(name, _MISTRAL)] or weights
    return []


def needed_files(names: Collection[str], load_format: str = "") -> list[str]:
    """Select what to download: configuration, tokenizer, templates and code, then one copy of the weights."""
    candidates = (name for name in names if "/" not in name.removeprefix("additional_chat_templates/"))
    support = sorted(name for name in candidates if name.endswith(_SUPPORT) or name.startswith("tokenizer."))
    return [*support, *weight_files(names, load_format)]


def describe_lack_of_room(needed: int, room: int) -> str:
    return f"the download needs {needed / 1e6:,.0f} MB, and the disk has room for {max(0, room) / 1e6:,.0f} MB"


def describe_download(model: str, commit: str, done: int, total: int) -> str:
    sizes = f"{done / 1e6:,.0f} of {total / 1e6:,.0f} MB"
    return f"downloading {model}@{commit[:12]}: {done * 100 // max(total, 1)}% ({sizes})"
