"""Stores an exit record for each of a group's last ten launches. Each record is one file, written atomically."""

import contextlib
import re
import shutil
from pathlib import Path

import msgspec

from infctl.domain.ids import check_name
from infctl_daemon.proc.state_file import write_durably

MAX_RECORDS = 10
_LOG_NAME = re.compile(r"(.+)-[a-z2-7]{8}\.log")


class ExitRecord(msgspec.Struct, frozen=True, kw_only=True):
    """`exit_code` and `signal` belong to `process` if it exited first, else to the main process; None if unknown.

    `node_rank` is above 0 on a member, which does not know the generation. `key_digest` (SHA-256) authenticates queries
    about the launch; the key itself is not stored.
    """

    v: int = 1
    group: str
    launch: str
    generation: int = 0
    node_rank: int = 0
    exit_code: int | None = None
    signal: int | None = None
    reason: str = ""
    message: str = ""
    oom_kills: int = 0
    container: str = ""
    started_at: str = ""
    ended_at: str
    log: str = ""
    process: str = ""
    key_digest: str = ""
    has_served: bool = False


def log_path(folder: Path, launch: str) -> Path:
    """Return the launch's log file under the state directory `folder`."""
    return folder / "logs" / f"{launch}.log"


def _records_dir(folder: Path, group: str) -> Path:
    return folder / "ended" / check_name(group, "group")


def read(folder: Path, group: str) -> list[ExitRecord]:
    """Return a group's records, newest first, skipping invalid ones."""
    records = []
    for path in _records_dir(folder, group).glob("*.json"):
        with contextlib.suppress(OSError, msgspec.MsgspecError):
            records.append(msgspec.json.decode(path.read_bytes(), type=ExitRecord))
    return sorted(records, key=lambda ended: (ended.ended_at, ended.launch), reverse=True)


def write(folder: Path, record: ExitRecord) -> None:
    """Write the record unless one exists, and prune all but the newest ten with their logs. Raises OSError.

    The last launch that served is kept too: its log says why the group went down, and ten retries take only a minute.
    """
    records_dir = _records_dir(folder, record.group)
    if (records_dir / f"{record.launch}.json").exists():
        return
    write_durably(records_dir / f"{record.launch}.json", msgspec.json.encode(record))
    # the new record comes first, also if the clock has been set back
    records = sorted(read(folder, record.group), key=lambda ended: ended.launch != record.launch)
    served = [ended for ended in records if ended.has_served]
    kept_launches = {ended.launch for ended in (*records[:MAX_RECORDS], *served[:1])}
    for old in records:
        if old.launch not in kept_launches:
            (records_dir / f"{old.launch}.json").unlink(missing_ok=True)
    _drop_logs(folder, record.group, kept_launches)


def prune_logs(folder: Path, group: str, current_launch: str) -> None:
    """Limit the number of logs that a group's standbys leave; they get no record."""
    _drop_logs(folder, group, {current_launch, *(record.launch for record in read(folder, group))})


def groups(folder: Path, *, with_logs: bool) -> set[str]:
    """List the groups that have records, and `with_logs` also those that have only logs."""
    logs = (_LOG_NAME.fullmatch(path.name) for path in (folder / "logs").glob("*.log")) if with_logs else ()
    return {path.name for path in (folder / "ended").glob("*")} | {log[1] for log in logs if log}


def remove(folder: Path, group: str, *, logs: bool) -> None:
    """Delete a group's records, and with `logs` its engines' output. Raises OSError."""
    shutil.rmtree(_records_dir(folder, group), ignore_errors=True)
    if logs:
        for path in _list_logs(folder, group):
            path.unlink(missing_ok=True)


def _list_logs(folder: Path, group: str) -> list[Path]:
    return [
        path for path in (folder / "logs").glob("*.log") if (log := _LOG_NAME.fullmatch(path.name)) and log[1] == group
    ]


def _drop_logs(folder: Path, group: str, keep: set[str]) -> None:
    """Delete logs without a record, except the newest ten, whose launch may be running or starting."""
    with contextlib.suppress(OSError):
        paths = [path for path in _list_logs(folder, group) if path.stem not in keep]
        paths.sort(key=lambda path: path.stat().st_mtime, reverse=True)
        for path in paths[MAX_RECORDS:]:
            path.unlink(missing_ok=True)
