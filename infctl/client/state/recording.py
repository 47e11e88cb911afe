"""Records cluster state to a JSON lines file for replay in the dashboard.

The first line names the cluster. Each later line has a time and the changes since the previous one: `put` records,
`gone` keys and `cleared` prefixes; `away` is the reason if etcd was unreachable. The recorded prefixes contain no
prompts or output, and specs are redacted.
"""

from collections.abc import Iterator
from datetime import datetime
from pathlib import Path
from typing import IO, Literal

import msgspec

from infctl.domain.errors import ConfigError
from infctl.store.codec import BadRecord
from infctl.view.redact import redacted
from infctl.view.state.reducer import FIELDS, change
from infctl.view.state.snapshot import Snapshot

Parts = tuple[str, ...]
MAX_LINE_BYTES = 256 << 20  # bytes; a large cluster's initial state is one line


class RecordingHeader(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    api_version: Literal["infctl/v1"]
    kind: Literal["Tape"]
    cluster: str = ""
    origin: str = ""


class RecordingFrame(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """`at` is RFC 3339; `missing` prefixes had not been read yet."""

    at: str
    revision: int = 0
    away: str = ""
    missing: tuple[str, ...] = ()
    cleared: tuple[str, ...] = ()
    gone: tuple[str, ...] = ()
    put: dict[str, msgspec.Raw] = {}


class Recorder:
    """Buffers the changes passed to `tap` and writes one line per `mark`. Raises OSError."""

    def __init__(self, path: Path, cluster: str, origin: str) -> None:
        self._file: IO[bytes] = path.open("wb")
        self._put: dict[str, bytes] = {}
        self._gone: dict[str, None] = {}
        self._cleared: dict[str, None] = {}
        self._last_availability: tuple[str, tuple[str, ...]] | None = None
        self._write(RecordingHeader(api_version="infctl/v1", kind="Tape", cluster=cluster, origin=origin))

    def tap(self, parts: Parts, value: bytes | None) -> None:
        key = "/".join(parts)
        if len(parts) == 1:
            self._cleared[key] = None
            self._put = {k: v for k, v in self._put.items() if not k.startswith(f"{key}/")}
            self._gone = {k: None for k in self._gone if not k.startswith(f"{key}/")}
        elif value is None:
            self._put.pop(key, None)
            self._gone[key] = None
        else:
            self._gone.pop(key, None)
            self._put[key] = value

    def mark(self, at: datetime, revision: int, away: str, missing: tuple[str, ...]) -> None:
        """Write the buffered changes with this timestamp, if there are any."""
        if not (self._put or self._gone or self._cleared) and self._last_availability == (away, missing):
            return
        self._last_availability = (away, missing)
        put = {key: raw for key, value in self._put.items() if (raw := _redact_record(key, value)) is not None}
        self._write(
            RecordingFrame(
                at=at.isoformat(timespec="milliseconds"),
                revision=revision,
                away=away,
                missing=missing,
                cleared=tuple(self._cleared),
                gone=tuple(self._gone),
                put=put,
            )
        )
        self._put = {}
        self._gone = {}
        self._cleared = {}

    def close(self) -> None:
        self._file.close()

    def _write(self, line: msgspec.Struct) -> None:
        self._file.write(msgspec.json.encode(line) + b"\n")
        self._file.flush()


def _redact_record(key: str, value: bytes) -> msgspec.Raw | None:
    """Return the record, redacted if necessary; None if it is not JSON."""
    try:
        record = msgspec.json.decode(value)
    except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
        return None
    has_specs = key.endswith(("/spec", "/plan")) or (key.startswith("pools/") and key.endswith("/status"))
    return msgspec.Raw(msgspec.json.encode(redacted(record)) if has_specs else value)


class Recording:
    """Reads a recording once. Opening and reading raise ConfigError."""

    def __init__(self, path: Path) -> None:
        self._path = path
        try:
            self._file = path.open("rb")
        except OSError as error:
            raise ConfigError(f"{path}: {error.strerror}") from None
        try:
            self.head = self._decode_line(1, self._file.readline(MAX_LINE_BYTES), RecordingHeader)
        except ConfigError:
            self.close()
            raise

    def frames(self) -> Iterator[RecordingFrame]:
        for number, line in enumerate(iter(lambda: self._file.readline(MAX_LINE_BYTES), b""), 2):
            if line.strip():
                yield self._decode_line(number, line, RecordingFrame)

    def close(self) -> None:
        self._file.close()

    def _decode_line[T: msgspec.Struct](self, number: int, line: bytes, kind: type[T]) -> T:
        try:
            return msgspec.json.decode(line, type=kind)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            hint = "create one with infctl dashboard --record FILE"
            raise ConfigError(f"{self._path}, line {number}: not a recording: {error}", hint=hint) from None


def apply(snapshot: Snapshot, frame: RecordingFrame) -> frozenset[Parts]:
    """Apply a frame to the snapshot; return the changed keys as tuples of parts."""
    changed: set[Parts] = set()
    for name in frame.cleared:
        for field in FIELDS.get(name, ()):
            getattr(snapshot, field).clear()
        changed.add((name,))
    values: dict[str, bytes | None] = {**dict.fromkeys(frame.gone), **{k: bytes(v) for k, v in frame.put.items()}}
    for key, value in values.items():
        parts = tuple(key.split("/"))
        try:
            change(snapshot, parts, value, frame.revision)
        except BadRecord:
            continue
        changed.add(parts)
    snapshot.revision = max(snapshot.revision, frame.revision)
    return frozenset(changed)
