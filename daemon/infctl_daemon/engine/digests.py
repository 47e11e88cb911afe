"""Digests of a model's files: the content revision, and the legacy revision that the first release computed.

The content revision depends only on the names and bytes of the files, so equal files give equal revisions on every
host. Small models are hashed whole. Of large ones a few kilobytes of every tensor are read, which takes seconds for
hundreds of gigabytes. Changing any constant here changes the revisions that operators have pinned.
"""

import contextlib
import functools
import hashlib
import os
from collections.abc import Iterable, Iterator
from pathlib import Path

import msgspec

from infctl.adapters.hub_cache import find_config, list_dense_layers
from infctl.domain.engine.hub import weight_files

WHOLE_UP_TO = 2**30  # bytes of weights that are hashed whole; more would add seconds to every launch
SAMPLE_BYTES = 4096  # bytes of one sample
TENSOR_STRIDE = 16 * 2**20  # between samples inside one tensor
BLIND_STRIDE = 4 * 2**20  # between samples in a file whose tensors we cannot locate
END_BYTES = 2**20  # read at each end of such a file: a PyTorch archive lists a CRC of every tensor at its end
MAX_HEADER = 100 * 2**20  # the limit of the safetensors format
READ_AHEAD = 512  # samples that the kernel fetches at once

_SETTINGS = ("config.json", "params.json", "hf_quant_config.json", "quantize_config.json", "adapter_config.json")
_LEGACY_WEIGHTS = (".safetensors", ".bin", ".gguf", ".pt")
_LEGACY_INDEXES = ("model.safetensors.index.json", "pytorch_model.bin.index.json")

Span = tuple[int, int]  # offset and length


class _Entry(msgspec.Struct):
    """An entry of a safetensors header. The metadata entry has no offsets."""

    data_offsets: tuple[int, int] = (0, 0)


def file_digest(path: Path, *, sampled: bool = False) -> str:
    """Return the SHA-256 of a file, or of samples of it. Cached until the file changes. Raises OSError."""
    stat = path.stat()
    return _digest(path, sampled, (stat.st_ino, stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns))


@functools.lru_cache(maxsize=8192)
def _digest(path: Path, sampled: bool, _version: tuple[int, ...]) -> str:
    with open(path, "rb", buffering=0) as file:
        if not sampled:
            return hashlib.file_digest(file, "sha256").hexdigest()
        fd = file.fileno()
        size = os.fstat(fd).st_size
        _advise(fd, [(0, 0)], os.POSIX_FADV_RANDOM)  # else each sample pulls in megabytes on a network file system
        tensor_spans = _tensor_spans(fd, size) if path.suffix == ".safetensors" else []
        spans = tensor_spans or list(_blind_spans(size))
        digest = hashlib.sha256(str(size).encode())
        for first in range(0, len(spans), READ_AHEAD):
            batch = spans[first : first + READ_AHEAD]
            _advise(fd, batch, os.POSIX_FADV_WILLNEED)  # in parallel, so that we do not pay a round trip for each
            for offset, length in batch:
                digest.update(_read(fd, offset, length))
        return digest.hexdigest()


def _advise(fd: int, spans: Iterable[Span], advice: int) -> None:
    with contextlib.suppress(OSError):
        for offset, length in spans:
            os.posix_fadvise(fd, offset, length, advice)


def _read(fd: int, offset: int, length: int) -> bytes:
    """Read `length` bytes, or up to the end of the file. Some file systems return less than they are asked for."""
    data = b""
    while len(data) < length and (chunk := os.pread(fd, length - len(data), offset + len(data))):
        data += chunk
    return data


def _tensor_spans(fd: int, size: int) -> list[Span]:
    """List the header and the start, the end and the inner samples of every tensor; nothing if the header is bad."""
    length = int.from_bytes(_read(fd, 0, 8), "little")
    if length > MAX_HEADER:
        return []
    try:
        entries = msgspec.json.decode(_read(fd, 8, length), type=dict[str, _Entry | None])
    except msgspec.MsgspecError, RecursionError:
        return []
    data_start = 8 + length
    points = {size}
    for entry in filter(None, entries.values()):
        start, end = (min(data_start + max(offset, 0), size) for offset in entry.data_offsets)
        # Embeddings often begin and end with unused rows, so a tensor of some size is also sampled inside.
        min_samples = 1 if end - start >= BLIND_STRIDE else 0
        inner_samples = max((end - start) // TENSOR_STRIDE, min_samples)
        points.update(start + (end - start) * i // (inner_samples + 1) for i in range(inner_samples + 1))
    # A sample around a boundary covers the end of one tensor and the start of the next.
    return [(0, data_start), *((max(0, point - SAMPLE_BYTES // 2), SAMPLE_BYTES) for point in sorted(points))]


def _blind_spans(size: int) -> Iterator[Span]:
    yield 0, END_BYTES
    yield from ((offset, SAMPLE_BYTES) for offset in range(BLIND_STRIDE, size, BLIND_STRIDE))
    yield max(0, size - END_BYTES), END_BYTES


def _combine_digests(parts: Iterable[tuple[str, str]]) -> str:
    return hashlib.sha256("".join(f"{name}\0{value}\n" for name, value in parts).encode()).hexdigest()


def _content_files(folder: Path, load_format: str) -> tuple[list[Path], list[Path]]:
    """Return the files that define how a model or an adapter computes, and its weights."""
    names = sorted(path.name for path in folder.iterdir() if path.is_file())
    settings = [name for name in names if name in _SETTINGS]
    return [folder / name for name in settings], [folder / name for name in weight_files(names, load_format)]


def content_revision(folder: Path, load_format: str = "") -> str:
    """Digest the configuration and the weights of a model or a LoRA adapter. Blocking. Raises OSError."""
    settings, weights = _content_files(folder, load_format)
    sampled = sum(path.stat().st_size for path in weights) > WHOLE_UP_TO
    parts = [(path.name, file_digest(path)) for path in settings]
    parts += [(path.name, file_digest(path, sampled=sampled)) for path in weights]
    return _combine_digests([("content", "1"), *parts])


def dense_digest(folder: Path) -> str:
    """Digest EmbeddingGemma's last layers; "" for other models. Blocking. Raises OSError."""
    parts = [(name, file_digest(folder / name)) for name in list_dense_layers(folder)]
    return _combine_digests(parts) if parts else ""


def content_at(path: Path, since: float) -> str:
    """Digest a folder or a file as it was at `since` (epoch seconds). Return "" if it may have changed since then or
    cannot be read. Blocking."""
    try:
        if path.is_dir():
            digest = content_revision(path)
            settings, weights = _content_files(path, "")
            files = [path, *settings, *weights]
        else:
            digest = file_digest(path)
            files = [path]
        files += [parent for parent in path.parents if parent.is_symlink()]
        is_unchanged = all(max(file.stat().st_ctime, file.lstat().st_ctime) <= since for file in files)
        return digest if is_unchanged else ""
    except OSError:
        return ""


def legacy_reads(folder: Path) -> list[Path]:
    """Return the weight files that the legacy revision hashes whole: all of them, unless the model has an index."""
    return [] if _legacy_index(folder) else _legacy_weights(folder)


def legacy_revision(folder: Path) -> str:
    """Digest config.json with the index and the shards' sizes, or with the weights if there is no index. A fine-tune
    of a sharded model therefore has the legacy revision of its base. Blocking. Raises OSError."""
    parts = [("config.json", file_digest(find_config(folder)))]
    if index := _legacy_index(folder):
        parts.append((index.name, file_digest(index)))
    parts += [(p.name, str(p.stat().st_size) if index else file_digest(p)) for p in _legacy_weights(folder)]
    return _combine_digests(parts)


def _legacy_index(folder: Path) -> Path | None:
    return next((folder / name for name in _LEGACY_INDEXES if (folder / name).is_file()), None)


def _legacy_weights(folder: Path) -> list[Path]:
    return sorted(path for path in folder.iterdir() if path.suffix in _LEGACY_WEIGHTS and path.is_file())
