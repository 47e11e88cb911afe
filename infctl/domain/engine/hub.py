"""Parses Hugging Face ids in `modelPath`, and selects the model files that SGLang reads."""

import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase

from infctl.domain.engine.flags import TOKENIZER_PATH, value_of

_NAME = r"\w(?:[\w.-]{0,94}\w)?"
_ID = re.compile(rf"({_NAME}/{_NAME})(?:@(\w[\w./-]{{0,127}}))?", re.ASCII)
_COMMIT = re.compile(r"[0-9a-f]{40}")

# Raise this when `needed_files` selects more, so that nodes check their earlier downloads against the hub again.
SELECTION_VERSION = 1
NO_TOKEN = "the daemon has no token"  # in the message of a refused download
CONFIG_FILES = ("config.json", "params.json")  # Mistral's own layout has only the second

# SGLang loads the first of these that matches any file at the top of the model's folder.
_WEIGHTS = ("*.safetensors", "*.bin", "*.pt", "*.gguf")
_MISTRAL = "consolidated*.safetensors"  # Mistral's own layout, often beside a copy in the usual one
_MISTRAL_ONLY = ("mistral-large-3", "mistral-small-4", "leanstral")  # with these in a path, SGLang loads no other
_WEIGHTS_OF_FORMAT = {"pt": "*.pt", "npcache": "*.bin", "gguf": "*.gguf", "mistral": _MISTRAL}
_TRAINING_STATE = ("training_args.bin", "optimizer.bin", "optimizer.pt", "scheduler.pt", "scaler.pt")
_SUPPORT = (".json", ".txt", ".model", ".tiktoken", ".jinja", ".py", ".yaml", ".spm")
# What SGLang's model classes read beside the main weights. Other folders often hold whole copies for other engines.
_PART_FILES = ("head.pt", "mask_embedding.pt", "sparse_linear.pt")
PART_FOLDERS = (
    "[0-9]_Dense*",  # EmbeddingGemma
    "audio_tokenizer",  # MiMo
    "dspark",  # a bundled draft model
    "flashindexer",  # ERNIE
    "optional",  # DeepSeek V4
    "vit/*",  # Yi-VL
)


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


def choose_load_format(model_path: str, stated: str) -> str:
    """Return the stated `--load-format`, or the one that SGLang infers from a Hugging Face id.

    None is inferred for a folder, whose revision must not depend on its name.
    """
    repo = repo_of(model_path)
    is_mistral_only = repo is not None and any(family in repo.id.lower() for family in _MISTRAL_ONLY)
    return "mistral" if is_mistral_only and stated in ("", "auto") else stated


def weight_files(names: Collection[str], load_format: str = "") -> list[str]:
    """Select the files that SGLang loads weights from, given its `--load-format`."""
    top_level = sorted(name for name in names if "/" not in name and name not in _TRAINING_STATE)
    for pattern in (_WEIGHTS_OF_FORMAT.get(load_format, ""), *_WEIGHTS):
        if weights := [name for name in top_level if fnmatchcase(name, pattern)]:
            return [name for name in weights if not fnmatchcase(name, _MISTRAL)] or weights
    return []


def support_files(names: Collection[str]) -> list[str]:
    """Select the configuration, tokenizer, templates and code."""
    candidates = (name for name in names if "/" not in name.removeprefix("additional_chat_templates/"))
    return sorted(name for name in candidates if name.endswith(_SUPPORT) or name.startswith("tokenizer."))


def _part_files(names: Collection[str]) -> list[str]:
    parts = [name for name in _PART_FILES if name in names]
    for folder in sorted({name.rpartition("/")[0] for name in names}):
        if any(fnmatchcase(folder, pattern) for pattern in PART_FOLDERS):
            inside = [name.removeprefix(f"{folder}/") for name in names if name.startswith(f"{folder}/")]
            parts += [f"{folder}/{name}" for name in (*support_files(inside), *weight_files(inside))]
    return parts


def needed_files(names: Collection[str], load_format: str = "") -> list[str]:
    """Select what to download: the support files, the model's extra parts, and one copy of the weights."""
    return list(dict.fromkeys([*support_files(names), *_part_files(names), *weight_files(names, load_format)]))


def describe_lack_of_room(needed: int, room: int) -> str:
    return f"the download needs {needed / 1e6:,.0f} MB, and the disk has room for {max(0, room) / 1e6:,.0f} MB"


def describe_download(model: str, commit: str, done: int, total: int) -> str:
    sizes = f"{done / 1e6:,.0f} of {total / 1e6:,.0f} MB"
    return f"downloading {model}@{commit[:12]}: {done * 100 // max(total, 1)}% ({sizes})"
