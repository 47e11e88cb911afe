"""Collect the last log lines of the processes that a test started, in time order."""

import datetime as dt
import json
from collections.abc import Iterator
from pathlib import Path

MOST = 24
WIDTH = 240
TAIL = 64 * 1024
LEFT_OUT = {"event", "level", "logged_at", "process", "cluster", "state_dir", "endpoints"}


def since(folder: Path, moment: float) -> list[str]:
    """Of every `*.log` below `folder` that was written to after `moment` (epoch seconds)."""
    found = []
    for path in folder.rglob("*.log"):
        try:
            changed = path.stat().st_mtime
            if changed >= moment:
                with path.open("rb") as log:
                    log.seek(max(0, path.stat().st_size - TAIL))
                    lines = log.read().decode(errors="replace").splitlines()
                found += list(_of(path, lines, changed, moment))
        except OSError:
            continue  # it went while we read
    return [line[:WIDTH] for _, line in sorted(found)[-MOST:]]


def _of(path: Path, lines: list[str], changed: float, moment: float) -> Iterator[tuple[float, str]]:
    plain = []
    for line in lines:
        try:
            fields = json.loads(line)
            at = dt.datetime.fromisoformat(fields["logged_at"]).timestamp()
        except ValueError, KeyError, TypeError:
            plain.append(line)
            continue
        if at >= moment and fields["level"] != "debug":
            more = " ".join(f"{k}={v}" for k, v in fields.items() if k not in LEFT_OUT)
            yield at, f"{fields['logged_at'][11:23]} {fields.get('process', path.stem)}: {fields['event']} {more}"
    for line in plain[-3:]:
        yield changed, f"{path.stem}: {line}"
