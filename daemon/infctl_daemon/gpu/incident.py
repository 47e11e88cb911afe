"""Stores incident bundles, one tar.gz per finding, under `incidents/` in the state directory. All calls block.

Invariants: a bundle is written atomically and is at most 10 MiB; at most 50 bundles and 256 MiB are kept, dropping the
oldest; an id cannot escape the directory; other files are skipped.
"""

from __future__ import annotations

import contextlib
import io
import os
import re
import tarfile
import zlib
from pathlib import Path
from typing import Any, BinaryIO

import msgspec

from infctl.domain.errors import InfctlError, NotFound
from infctl_daemon.gpu.bundle_files import FIRST, Incident, files_of

MAX_BYTES = 10 << 20
MAX_BUNDLES = 50
MAX_TOTAL = 256 << 20
_MAX_FACTS = 1 << 20
_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9._:+-]{0,126}")
_END = ".tar.gz"
_ASIDE = ".new"


class BundleTooBig(InfctlError):
    """The incident exceeds the bundle size limit."""

    reason = "BundleTooBig"


def folder(state_dir: Path) -> Path:
    return state_dir / "incidents"


def save(state_dir: Path, incident: Incident) -> Path:
    """Write or replace a finding's bundle. Raises OSError, NotFound or BundleTooBig."""
    path = _path(state_dir, incident.finding.id)
    data = _packed(files_of(incident), incident.finding.last_at)
    if len(data) > MAX_BYTES:
        raise BundleTooBig(f"the bundle of {incident.finding.id} has {len(data)} bytes; the limit is {MAX_BYTES}")
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    aside = path.with_name(f"{path.name}.{os.getpid()}{_ASIDE}")
    try:
        fd = os.open(aside, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
        with open(fd, "wb") as file:
            file.write(data)
            file.flush()
            os.fsync(fd)
        os.replace(aside, path)
    except OSError:
        with contextlib.suppress(OSError):
            aside.unlink()
        raise
    _fsync(path.parent)
    _prune(path.parent, keep=path)
    return path


def load_index(state_dir: Path) -> list[dict[str, Any]]:
    """Return each bundle's metadata, newest first, with its size as `bytes`."""
    found = []
    for path, stat in _bundles(folder(state_dir)):
        facts = _facts(path)
        if facts is not None and facts.get("id") == path.name.removesuffix(_END):
            found.append({**facts, "bytes": stat.st_size})
    return found


def load_one(state_dir: Path, incident: str) -> dict[str, Any]:
    """Return one bundle's metadata. Raises NotFound."""
    path = _path(state_dir, incident)
    facts = _facts(path)
    if facts is None or facts.get("id") != incident:
        raise _unknown(incident)
    with contextlib.suppress(OSError):
        facts["bytes"] = path.stat().st_size
    return facts


def open_bundle(state_dir: Path, incident: str) -> BinaryIO:
    """Open the tar.gz; it stays readable if it is replaced. Raises NotFound."""
    try:
        return _opened(_path(state_dir, incident))
    except OSError:
        raise _unknown(incident) from None


def _opened(path: Path) -> BinaryIO:
    return open(path, "rb", opener=lambda name, flags: os.open(name, flags | os.O_NOFOLLOW))


def _path(state_dir: Path, incident: str) -> Path:
    """Return the bundle's path. Raises NotFound for an invalid id."""
    if not _ID.fullmatch(incident):
        raise _unknown(incident)
    return folder(state_dir) / f"{incident}{_END}"


def _unknown(incident: str) -> NotFound:
    return NotFound(f"incident {incident[:80]!r} not found on this node", hint="infctl incident ls")


def _packed(files: list[tuple[str, bytes]], at: float) -> bytes:
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w:gz", compresslevel=6, format=tarfile.USTAR_FORMAT) as tar:
        for name, content in files:
            member = tarfile.TarInfo(name)
            member.size = len(content)
            member.mode = 0o600
            member.mtime = max(0, int(at))
            tar.addfile(member, io.BytesIO(content))
    return packed.getvalue()


def _facts(path: Path) -> dict[str, Any] | None:
    try:
        with _opened(path) as file, tarfile.open(fileobj=file, mode="r|gz") as tar:
            member = tar.next()
            content = tar.extractfile(member) if member and member.name == FIRST else None
            if content is None or member is None or member.size > _MAX_FACTS:
                return None
            return msgspec.json.decode(content.read(_MAX_FACTS), type=dict[str, Any])
    except (OSError, EOFError, ValueError, tarfile.TarError, zlib.error, msgspec.MsgspecError):
        return None


def _bundles(where: Path) -> list[tuple[Path, os.stat_result]]:
    """List the bundles, newest first."""
    found = []
    with contextlib.suppress(OSError), os.scandir(where) as entries:
        for entry in entries:
            name = entry.name.removesuffix(_END)
            if entry.name != name and _ID.fullmatch(name) and entry.is_file(follow_symlinks=False):
                with contextlib.suppress(OSError):
                    found.append((Path(entry.path), entry.stat(follow_symlinks=False)))
    return sorted(found, key=lambda one: (one[1].st_mtime_ns, one[0].name), reverse=True)


def _prune(where: Path, keep: Path) -> None:
    """Delete the oldest bundles, and temporary files left by a previous run."""
    total = 0
    bundles = sorted(_bundles(where), key=lambda one: one[0] != keep)
    for n, (path, stat) in enumerate(bundles):
        total += stat.st_size
        if path != keep and (n >= MAX_BUNDLES or total > MAX_TOTAL):
            with contextlib.suppress(OSError):
                path.unlink()
    for left in where.glob(f"*{_ASIDE}"):
        if not left.name.endswith(f".{os.getpid()}{_ASIDE}"):
            with contextlib.suppress(OSError):
                left.unlink()


def _fsync(where: Path) -> None:
    fd = os.open(where, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)
