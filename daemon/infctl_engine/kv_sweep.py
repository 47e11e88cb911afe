"""Inspects and cleans a KV store's folder: `python -m infctl_engine.kv_sweep` reads an order and prints a report.

It is a process of its own, so that a hung file system stops neither a daemon nor the CLI, and so that it can give up
root's rights before it enters a folder that engines write to.

Invariants: it deletes only files that are named like blocks and lie where blocks belong; it follows no symbolic link;
any number of sweeps may run beside each other and beside engines.
"""

from __future__ import annotations

import contextlib
import errno
import json
import os
import re
import sys
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from infctl_engine import kv_blocks as blocks

ABANDONED_SECONDS = 30.0  # seconds after which an unfinished write is an orphan, whatever became of its launch
EVICT_ABOVE = 0.9  # of the size limit; the rest is for what engines write until the next sweep
EVICT_TO = 0.8  # well below that, so that not every sweep has to evict
_FAN_OUT = re.compile(r"[0-9a-f]{2}")


@dataclass(frozen=True)
class Order:
    """`launches` maps groups to their current launch; their other launches are dead.

    `verify` reads every block. `clean` deletes orphans, bad blocks, those beyond the limits, and those of the launches
    in `drop`, where `*` means all. `owner` (uid and gid) creates the folder. A sweep less than `fresh` seconds ago
    stands in for this one, except for unfinished writes. Without a `size`, the limit that was last recorded stays.
    `remove` also deletes the folder itself, if that is all it has; a missing folder is then no error.
    """

    folder: str
    size: int = 0
    max_age: float = 0.0
    launches: dict[str, str] = field(default_factory=dict)
    verify: bool = False
    clean: bool = False
    drop: list[str] = field(default_factory=list)
    owner: list[int] = field(default_factory=list)
    fresh: float = 0.0
    remove: bool = False


@dataclass
class _Copy:
    path: Path
    identity: str
    launch: str
    parent: str
    size: int
    used_at: float


def _children(folder: Path, pattern: re.Pattern[str], *, files: bool = False) -> Iterator[tuple[Path, os.stat_result]]:
    with contextlib.suppress(FileNotFoundError):
        for entry in [] if folder.is_symlink() else list(os.scandir(folder)):
            is_kind = entry.is_file if files else entry.is_dir
            if pattern.fullmatch(entry.name) and is_kind(follow_symlinks=False):
                with contextlib.suppress(FileNotFoundError):
                    yield Path(entry), entry.stat(follow_symlinks=False)


def _describe_copy(path: Path, stat: os.stat_result, identity: str = "") -> _Copy:
    parts = blocks.FILE.fullmatch(path.name)
    assert parts is not None
    return _Copy(path, identity, parts["launch"], parts["parent"], stat.st_size, stat.st_mtime)


def _list_published(folder: Path) -> tuple[list[_Copy], list[Path]]:
    """Return all copies, and the records that have long been without one."""
    copies = []
    empty_records = []
    for identity, _ in _children(folder / blocks.BLOCKS, blocks.NAME):
        for part, _ in _children(identity, _FAN_OUT):
            for record, record_stat in _children(part, blocks.NAME):
                record_copies = [
                    _describe_copy(*file, identity.name) for file in _children(record, blocks.FILE, files=True)
                ]
                copies += record_copies
                if not record_copies and record_stat.st_mtime < time.time() - ABANDONED_SECONDS:
                    empty_records.append(record)
    return copies, empty_records


def _is_orphan(staged: _Copy, order: Order) -> bool:
    group = staged.launch.rpartition("-")[0]
    is_launch_dead = order.launches.get(group, staged.launch) != staged.launch
    return is_launch_dead or staged.used_at < time.time() - ABANDONED_SECONDS


def _sort_by_last_use(copies: list[_Copy]) -> list[tuple[float, _Copy]]:
    """Sort for eviction. A block is useless without those before it, so they count as used with it and go after it."""
    parents = {copy.path.parent.name: copy.parent for copy in copies}
    sort_keys: dict[str, tuple[float, int]] = {}
    for copy in sorted(copies, key=lambda copy: -copy.used_at):
        name = copy.path.parent.name
        chain = []
        while name in parents and name not in sort_keys:
            sort_keys[name] = copy.used_at, 0
            chain.append(name)
            name = parents[name]
        parent_rank = sort_keys.get(name, (0.0, 0))[1]
        for depth, link in enumerate(reversed(chain), start=1):
            sort_keys[link] = copy.used_at, parent_rank - depth
    ordered = sorted(copies, key=lambda copy: sort_keys[copy.path.parent.name])
    return [(sort_keys[copy.path.parent.name][0], copy) for copy in ordered]


def _is_bad(copy: _Copy) -> bool:
    try:
        blocks.read(copy.path)
    except blocks.BadBlock:
        return True
    except FileNotFoundError:
        pass
    return False


def _choose_removals(copies: list[_Copy], bad: set[Path], order: Order, limit: int | None) -> dict[Path, str]:
    """Return the copies to delete, each with its reason."""
    removals = dict.fromkeys(bad, "corrupt")
    removals |= {copy.path: "dropped" for copy in copies if copy.launch in order.drop or "*" in order.drop}
    candidates = _sort_by_last_use([copy for copy in copies if copy.path not in removals])
    total = sum(copy.size for _, copy in candidates)
    target_bytes = limit * EVICT_TO if limit is not None and total > limit * EVICT_ABOVE else total
    oldest = time.time() - order.max_age if order.max_age else 0.0
    for used_at, copy in candidates:
        if used_at < oldest or total > target_bytes:
            removals[copy.path] = "expired" if used_at < oldest else "evicted"
            total -= copy.size
    return removals


def _read_usage(order: Order) -> tuple[dict[str, Any], int]:
    """Return the last sweep's usage if it stands in for this one, and its limit. A large store is swept less often."""
    with contextlib.suppress(OSError, ValueError, LookupError, TypeError, AttributeError):
        usage = json.loads(Path(order.folder, blocks.USAGE).read_bytes())
        limit = int(usage.get("limit", 0))
        is_fresh = 0 <= time.time() - usage["swept_at"] < max(order.fresh, 10 * usage["seconds"])
        if order.fresh and is_fresh and not order.drop and blocks.free_bytes(Path(order.folder)) >= 0:
            return {"blocks": int(usage["blocks"]), "bytes": int(usage["bytes"])}, limit
        return {}, limit
    return {}, 0


def _remove_empty(folder: Path) -> None:
    """Delete the store's own files and directories. Anything else stays, and keeps its parents."""
    for path, _ in _children(folder / blocks.STAGING, blocks.FILE, files=True):
        path.unlink(missing_ok=True)
    (folder / blocks.USAGE).unlink(missing_ok=True)
    identities = [path for path, _ in _children(folder / blocks.BLOCKS, blocks.NAME)]
    parts = [path for identity in identities for path, _ in _children(identity, _FAN_OUT)]
    records = [path for part in parts for path, _ in _children(part, blocks.NAME)]
    for directory in (*records, *parts, *identities, folder / blocks.BLOCKS, folder / blocks.STAGING, folder):
        with contextlib.suppress(OSError):
            directory.rmdir()


def sweep(order: Order) -> dict[str, Any]:
    """Carry out the order and describe what is left. Raises OSError."""
    folder = Path(order.folder)
    began = time.time()
    blocks.check_private(folder)
    staged = [_describe_copy(*file) for file in _children(folder / blocks.STAGING, blocks.FILE, files=True)]
    orphans = [copy for copy in staged if _is_orphan(copy, order)]
    report: dict[str, Any] = {"writing": len(staged) - len(orphans)}
    usage, limit = _read_usage(order)
    copies, empty_records = ([], []) if usage else _list_published(folder)
    size = order.size or limit
    room = sum(copy.size for copy in copies) + blocks.free_bytes(folder)
    if order.size and not usage:
        limit = max(0, min(size, room))
    bad = {copy.path for copy in copies if order.verify and _is_bad(copy)}
    if order.clean:
        for copy in orphans:
            copy.path.unlink(missing_ok=True)
        for record in empty_records:
            with contextlib.suppress(OSError):
                record.rmdir()
        removals = _choose_removals(copies, bad, order, min(size, room) if size else None)
        for path in removals:
            blocks.remove(path)
        report["removed"] = Counter(removals.values()) + Counter(orphan=len(orphans) + len(empty_records))
        report["freed"] = sum(copy.size for copy in orphans) + sum(
            copy.size for copy in copies if copy.path in removals
        )
        copies = [copy for copy in copies if copy.path not in removals]
    else:
        report |= {"orphans": len(orphans) + len(empty_records), "corrupt": sorted(map(str, bad))}
    if not usage:
        usage = {"blocks": len(copies), "bytes": sum(copy.size for copy in copies)}
        report["by_identity"] = Counter(copy.identity for copy in copies)
        if order.clean:
            _record_usage(folder, usage | {"limit": limit, "swept_at": time.time(), "seconds": time.time() - began})
    if order.remove:
        _remove_empty(folder)
    return report | usage | {"limit": limit}


def _record_usage(folder: Path, usage: dict[str, Any]) -> None:
    """Tell engines how much room is left. It is staged like a block, so that a killed sweep's file is swept too."""
    try:
        (folder / blocks.STAGING).mkdir(mode=0o700, exist_ok=True)
        staged = folder / blocks.STAGING / f"sweep.{os.urandom(8).hex()}.{blocks.NO_PARENT}.kv"
        staged.write_text(json.dumps(usage))
        staged.replace(folder / blocks.USAGE)
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):  # a full disk must not hide what was done
            raise


def _create(folder: Path, uid: int, gid: int) -> None:
    """Create the folder as its owner, which a file server that distrusts root requires, or else as root."""
    own_uid = os.geteuid()
    try:
        os.seteuid(uid)
        try:
            folder.mkdir(mode=0o700)
        finally:
            os.seteuid(own_uid)
    except PermissionError:
        folder.mkdir(mode=0o700)
        os.chown(folder, uid, gid, follow_symlinks=False)


def _become_owner(order: Order) -> None:
    """Create the folder if the order says so, and become its owner."""
    folder = Path(order.folder)
    if order.owner:
        with contextlib.suppress(FileExistsError):
            _create(folder, *order.owner)
    uid, gid = order.owner or folder.lstat()[4:6]
    if os.geteuid() == 0 and uid:
        os.setgroups([])
        os.setgid(gid)
        os.setuid(uid)


if __name__ == "__main__":
    os.umask(0o077)
    os.nice(10)
    stdin_order = Order(**json.load(sys.stdin))
    try:
        if stdin_order.remove and not os.path.lexists(stdin_order.folder):
            json.dump({"blocks": 0, "bytes": 0}, sys.stdout)
        else:
            _become_owner(stdin_order)
            json.dump(sweep(stdin_order), sys.stdout)
    except OSError as error:
        hint = " (under systemd, add it to infctl-noded's ReadWritePaths)" if error.errno == errno.EROFS else ""
        sys.exit(f"{error.filename}: {error.strerror}{hint}" if error.filename else str(error))
