"""Stores incident bundles, one tar.gz per finding, under `incidents/` in the state directory. All calls block.

Invariants: a bundle is written atomically and is at most 10 MiB; at most 50 bundles and 256 MiB are kept, dropping the
oldest; an id cannot escape the directory; other files are skipped.
"""

import contextlib
import io
import os
import re
import tarfile
import zlib
from pathlib import Path
from typing import Any, BinaryIO

import msgspec

from infctl.config.replace_file import list_temporaries
from infctl.domain.errors import InfctlError, NotFound
from infctl_daemon.gpu.bundle_files import FIRST, Incident, files_of
from infctl_daemon.proc.state_file import write_durably

MAX_BYTES = 10 << 20
MAX_BUNDLES = 50
MAX_TOTAL = 256 << 20
_MAX_METADATA_BYTES = 1 << 20
_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9._:+-]{0,126}")
_SUFFIX = ".tar.gz"


class BundleTooBig(InfctlError):
    """The incident exceeds the bundle size limit."""

    reason = "BundleTooBig"


def folder(state_dir: Path) -> Path:
    return state_dir / "incidents"


def save(state_dir: Path, incident: Incident) -> Path:
    """Write or replace a finding's bundle. Raises OSError, NotFound or BundleTooBig."""
    path = _path(state_dir, incident.finding.id)
    data = _pack(files_of(incident), incident.finding.last_at)
    if len(data) > MAX_BYTES:
        raise BundleTooBig(f"the bundle of {incident.finding.id} has {len(data)} bytes; the limit is {MAX_BYTES}")
    write_durably(path, data)
    _prune(path.parent, keep=path)
    return path


def load_index(state_dir: Path) -> list[dict[str, Any]]:
    """Return each bundle's metadata, newest first, with its size as `bytes`."""
    bundles = []
    for path, stat in _list_bundles(folder(state_dir)):
        metadata = _read_metadata(path)
        if metadata is not None and metadata.get("id") == path.name.removesuffix(_SUFFIX):
            bundles.append({**metadata, "bytes": stat.st_size})
    return bundles


def load_one(state_dir: Path, incident: str) -> dict[str, Any]:
    """Return one bundle's metadata. Raises NotFound."""
    path = _path(state_dir, incident)
    metadata = _read_metadata(path)
    if metadata is None or metadata.get("id") != incident:
        raise _not_found(incident)
    with contextlib.suppress(OSError):
        metadata["bytes"] = path.stat().st_size
    return metadata


def open_bundle(state_dir: Path, incident: str) -> BinaryIO:
    """Open the tar.gz; it stays readable if it is replaced. Raises NotFound."""
    try:
        return _open_no_follow(_path(state_dir, incident))
    except OSError:
        raise _not_found(incident) from None


def _open_no_follow(path: Path) -> BinaryIO:
    return open(path, "rb", opener=lambda name, flags: os.open(name, flags | os.O_NOFOLLOW))


def _path(state_dir: Path, incident: str) -> Path:
    """Return the bundle's path. Raises NotFound for an invalid id."""
    if not _ID.fullmatch(incident):
        raise _not_found(incident)
    return folder(state_dir) / f"{incident}{_SUFFIX}"


def _not_found(incident: str) -> NotFound:
    return NotFound(f"incident {incident[:80]!r} not found on this node", hint="infctl incident ls")


def _pack(files: list[tuple[str, bytes]], mtime: float) -> bytes:
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w:gz", compresslevel=6, format=tarfile.USTAR_FORMAT) as tar:
        for name, content in files:
            member = tarfile.TarInfo(name)
            member.size = len(content)
            member.mode = 0o600
            member.mtime = max(0, int(mtime))
            tar.addfile(member, io.BytesIO(content))
    return packed.getvalue()


def _read_metadata(path: Path) -> dict[str, Any] | None:
    try:
        with _open_no_follow(path) as file, tarfile.open(fileobj=file, mode="r|gz") as tar:
            member = tar.next()
            content = tar.extractfile(member) if member and member.name == FIRST else None
            if content is None or member is None or member.size > _MAX_METADATA_BYTES:
                return None
            return msgspec.json.decode(content.read(_MAX_METADATA_BYTES), type=dict[str, Any])
    except OSError, EOFError, ValueError, tarfile.TarError, zlib.error, msgspec.MsgspecError:
        return None


def _list_bundles(directory: Path) -> list[tuple[Path, os.stat_result]]:
    """List the bundles, newest first."""
    bundles = []
    with contextlib.suppress(OSError), os.scandir(directory) as entries:
        for entry in entries:
            name = entry.name.removesuffix(_SUFFIX)
            if entry.name != name and _ID.fullmatch(name) and entry.is_file(follow_symlinks=False):
                with contextlib.suppress(OSError):
                    bundles.append((Path(entry.path), entry.stat(follow_symlinks=False)))
    return sorted(bundles, key=lambda bundle: (bundle[1].st_mtime_ns, bundle[0].name), reverse=True)


def _prune(directory: Path, keep: Path) -> None:
    """Delete the oldest bundles, and temporary files left by a previous run."""
    total = 0
    bundles = sorted(_list_bundles(directory), key=lambda bundle: bundle[0] != keep)
    for index, (path, stat) in enumerate(bundles):
        total += stat.st_size
        if path != keep and (index >= MAX_BUNDLES or total > MAX_TOTAL):
            with contextlib.suppress(OSError):
                path.unlink()
    for leftover in list_temporaries(directory):
        if f"{_SUFFIX}.{os.getpid()}." not in leftover.name:
            with contextlib.suppress(OSError):
                leftover.unlink()
