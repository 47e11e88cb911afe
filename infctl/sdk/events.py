"""Parses server-sent events. An event is complete only after its blank line, so a truncated one is never delivered."""

import json
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from infctl.sdk.errors import Unreachable

MAX_EVENT_BYTES = 64 << 20  # per event: `/generate` frames repeat the whole output
END = "[DONE]"


@dataclass(frozen=True, slots=True)
class Event:
    """`body` is the JSON object, or None at the end of the stream; `mark` is the event id, or "".

    `migrated`: the gateway reports that the stream has moved to another worker.
    """

    body: dict[str, Any] | None
    mark: str
    migrated: bool = False


class Reader:
    """Parses the bytes of one connection incrementally."""

    def __init__(self) -> None:
        self._rest = b""
        self._data: list[bytes] = []
        self._mark = ""
        self._migrated = False

    def feed(self, data: bytes) -> Iterator[Event]:
        """Yield the events that `data` completes. Raises Unreachable for invalid ones."""
        *lines, self._rest = (self._rest + data).split(b"\n")
        if len(self._rest) > MAX_EVENT_BYTES:
            raise Unreachable("a stream event exceeds the size limit")
        for line in lines:
            if line.startswith(b"data:"):
                self._data.append(line[5:].strip())
            elif line.startswith(b"id:"):
                self._mark = line[3:].strip().decode("ascii", "replace")
            elif line.startswith(b": infctl migrated"):
                self._migrated = True
            elif not line.rstrip(b"\r") and self._data:
                yield self._finish_event()

    def _finish_event(self) -> Event:
        data = b"\n".join(self._data)
        mark = self._mark
        migrated = self._migrated
        self._data = []
        self._mark = ""
        self._migrated = False
        if data == END.encode():
            return Event(None, mark)
        try:
            body = json.loads(data)
        except ValueError, RecursionError:
            body = None
        if not isinstance(body, dict):
            raise Unreachable("a stream event is not a JSON object")
        return Event(body, mark, migrated)
