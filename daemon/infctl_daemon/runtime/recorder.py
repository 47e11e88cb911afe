"""Records each event passed to a state machine's `step`, and the resulting effects, as JSON lines.

Enabled when `INFCTL_RECORD` names a directory. Tests replay the recording and must get the same effects (R10). Every
token frame is recorded, so use it for drills and tests, not in production.
"""

import dataclasses
import os
from io import FileIO
from pathlib import Path
from typing import Any, ClassVar, Protocol

import msgspec


class _Data(Protocol):
    __dataclass_fields__: ClassVar[dict[str, Any]]


def to_wire(value: _Data) -> dict[str, Any]:
    """Convert a dataclass to plain data tagged with its type name."""
    return {"type": type(value).__name__, **dataclasses.asdict(value)}


class Recorder:
    """Appends to `<folder>/<process>-<pid>.jsonl`; does nothing without a folder."""

    def __init__(self, process: str, folder: str | None = None) -> None:
        folder = folder if folder is not None else os.environ.get("INFCTL_RECORD", "")
        self._file: FileIO | None = None
        if folder:
            Path(folder).mkdir(parents=True, exist_ok=True)
            path = Path(folder) / f"{process}-{os.getpid()}.jsonl"
            self._file = FileIO(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600), "a")  # it has output

    @property
    def on(self) -> bool:
        return self._file is not None

    def initial(self, machine: str, key: str, state: _Data) -> None:
        if self._file is not None:
            self._write(self._file, {"machine": machine, "key": key, "initial": to_wire(state)})

    def step(self, machine: str, key: str, now: float, event: _Data, effects: tuple[Any, ...]) -> None:
        if self._file is None:
            return
        self._write(
            self._file,
            {
                "machine": machine,
                "key": key,
                "now": now,
                "event": to_wire(event),
                "effects": [to_wire(effect) for effect in effects],
            },
        )

    @staticmethod
    def _write(file: FileIO, line: dict[str, Any]) -> None:
        file.write(msgspec.json.encode(line) + b"\n")

    def close(self) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None
