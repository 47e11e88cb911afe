"""Reads Hugging Face's cache, which other programs use too, and keeps a list of the files that infctl has added.

Invariant: a file counts as ours only if we saw its download end, and nobody has replaced it since. All calls block.
"""

import contextlib
import json
import os
import shutil
from dataclasses import fields
from functools import lru_cache
from pathlib import Path
from typing import Any

from infctl.domain.engine.hub import CONFIG_FILES, PART_FOLDERS, weight_files

RESERVED_BYTES = 2**30  # for logs, compiled kernels and etcd; `doctor` warns below it
RESERVED_SHARE = 0.05  # of a disk that is too small for that
_TOKENIZERS = ("tokenizer.json", "tekken.json", "tiktoken.model", "tokenizer.model")


def find_cache(configured: str) -> Path:
    """Follow huggingface_hub's rules, without the cost of importing it."""
    home = os.environ.get("HF_HOME") or f"{os.environ.get('XDG_CACHE_HOME', '~/.cache')}/huggingface"
    variable = os.environ.get("HF_HUB_CACHE") or os.environ.get("HUGGINGFACE_HUB_CACHE")
    return Path(os.path.expanduser(configured or variable or f"{home}/hub"))


def repo_folder(cache: Path, model: str) -> Path:
    return cache / f"models--{model.replace('/', '--')}"


def measure_room(folder: Path) -> int | None:
    """Return the bytes that downloads may take, or None if the file system reports no size. Raises OSError."""
    disk = shutil.disk_usage(next(path for path in (folder, *folder.parents) if path.exists()))
    reserved = min(RESERVED_BYTES, int(RESERVED_SHARE * disk.total))
    return max(0, disk.free - reserved) if disk.total else None


def list_files(folder: Path) -> dict[str, int]:
    """Return the size of each file at the top of a model's folder, and in those of its parts. Raises OSError."""
    sizes = {entry.name: entry.stat().st_size for entry in os.scandir(folder) if entry.is_file()}
    parts = (path for pattern in PART_FOLDERS for path in folder.glob(f"{pattern}/*") if path.is_file())
    return sizes | {str(path.relative_to(folder)): path.stat().st_size for path in parts}


def find_config(folder: Path) -> Path:
    """Return a model's configuration file, or the path of config.json if it has none."""
    return folder / next((name for name in CONFIG_FILES if os.path.isfile(folder / name)), CONFIG_FILES[0])


def list_dense_layers(folder: Path) -> list[str]:
    """List the files of EmbeddingGemma's last layers. Without them, SGLang silently returns wrong vectors."""
    try:
        modules = json.loads((folder / "modules.json").read_bytes())
        if json.loads((folder / "config.json").read_bytes())["model_type"] != "gemma3_text":
            return []
        layers = [module["path"] for module in modules if module["type"] == "sentence_transformers.models.Dense"]
    except OSError, ValueError, KeyError, TypeError:
        return []
    return [f"{layer}/{name}" for layer in layers for name in ("config.json", "model.safetensors")]


def list_missing_layers(folder: Path) -> list[str]:
    return [name for name in list_dense_layers(folder) if not os.path.isfile(folder / name)]


def list_refs(snapshot: Path) -> list[Path]:
    refs = (snapshot.parents[1] / "refs").rglob("*")
    return sorted(ref for ref in refs if ref.is_file() and ref.read_bytes().strip() == snapshot.name.encode())


@lru_cache(maxsize=512)  # an index may have tens of MB
def looks_complete(snapshot: Path, names: frozenset[str], load_format: str = "", tokenizer_only: bool = False) -> bool:
    """Check a snapshot without the hub's listing: it has a tokenizer, weights, and every shard and layer."""
    has_tokenizer = not names.isdisjoint(_TOKENIZERS)
    if tokenizer_only:
        return has_tokenizer
    weights = weight_files(names, load_format)
    needs_mistral_layout = load_format == "mistral" and "params.json" in names
    if needs_mistral_layout and not any(name.startswith("consolidated") for name in weights):
        return False
    for index in (name for name in names if name.endswith(".index.json") and "/" not in name):
        shards = set(json.loads((snapshot / index).read_bytes()).get("weight_map", {}).values())
        if shards & set(weights) and not shards <= names:
            return False
    return bool(weights) and has_tokenizer and not list_missing_layers(snapshot)


def remove_partial_files(listing: Path) -> None:
    """Delete what a killed download has noted in `listing`. huggingface_hub would never use it again."""
    with contextlib.suppress(OSError, ValueError):
        for path in listing.read_text().splitlines():
            if path.endswith(".incomplete"):
                Path(path).unlink(missing_ok=True)
        listing.unlink()


class OwnFiles:
    """Our files in one snapshot. The list is a file in `folder`. Methods raise OSError."""

    def __init__(self, folder: Path, snapshot: Path) -> None:
        self._snapshot = snapshot
        self._repo = snapshot.parents[1]
        self._listing = folder / f"{self._repo.name}@{snapshot.name}.own"

    def add(self, name: str) -> None:
        self._listing.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with self._listing.open("a") as file:
            file.write(f"{(self._snapshot / name).lstat().st_mtime_ns} {name}\n")

    def find(self) -> set[Path]:
        paths = set()
        for line in self._listing.read_text(errors="replace").splitlines() if self._listing.exists() else ():
            modified_at, _, name = line.partition(" ")
            with contextlib.suppress(OSError, ValueError):
                if (self._snapshot / name).lstat().st_mtime_ns == int(modified_at):
                    paths.add(self._snapshot / name)
        return paths

    def remove(self) -> int:
        """Delete them, except for content that other files link to. Return the bytes that were freed."""
        from huggingface_hub import DeleteCacheStrategy

        paths = self.find()
        others = set((self._repo / "snapshots").rglob("*")) - paths
        blobs = set(map(self._find_blob, paths)) - set(map(self._find_blob, others))
        freed = sum(blob.stat().st_size for blob in blobs if blob.exists())
        # through the library, because a blob may in turn link to content that it shares between repositories
        values: dict[str, Any] = dict.fromkeys(("refs", "repos", "snapshots"), frozenset())
        if "cache_dir" in {field.name for field in fields(DeleteCacheStrategy)}:  # 1.0 shares nothing
            values["cache_dir"] = self._repo.parent
        DeleteCacheStrategy(expected_freed_size=freed, blobs=frozenset(blobs), **values).execute()
        if left := [blob for blob in blobs if blob.exists()]:
            raise PermissionError(f"cannot delete {left[0]}")
        for path in paths:
            path.unlink(missing_ok=True)
        if paths and not _has_files(self._snapshot):
            for ref in list_refs(self._snapshot):
                ref.unlink()
            shutil.rmtree(self._snapshot)
            if not _has_files(self._repo / "snapshots") and not _has_files(self._repo / "blobs"):
                shutil.rmtree(self._repo)
        self._listing.unlink(missing_ok=True)
        return freed

    def _find_blob(self, path: Path) -> Path:
        return self._repo / "blobs" / path.readlink().name if path.is_symlink() else path


def _has_files(folder: Path) -> bool:
    return any(path.is_symlink() or path.is_file() for path in folder.rglob("*"))
