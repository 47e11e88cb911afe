"""Shares verdicts on crashes between gateways. A gateway's own apply at once, even if etcd does not take them."""

import contextlib
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from msgspec.structs import replace

from infctl.ports.store import Store, WatchEvent
from infctl.store.codec import BadRecord, decode, encode
from infctl.store.records.poison import CrashVerdict
from infctl.store.stamp import ms_of, now_ms, now_text, text_of
from infctl_daemon.gateway.journal.watch import Changes, follow
from infctl_daemon.gateway.journal.writer import JournalWriter

TTL_SECONDS = 3600.0  # outlasts several launches of a large model, and most clients' retries


@dataclass(eq=False)
class VerdictStore[Verdict: CrashVerdict]:
    """The `records` below `prefix`, by name. `lease` must outlast `TTL_SECONDS`."""

    store: Store
    writer: JournalWriter
    lease: Callable[[], int]
    prefix: str
    record_type: type[Verdict]
    records: dict[str, Verdict] = field(default_factory=dict)
    _clock_offsets: dict[str, float] = field(default_factory=dict)  # by name: its writer's clock less our monotonic one

    def seconds_until(self, name: str, stamp: str) -> float:
        """Read one of a record's times on its writer's clock, since ours may differ or jump. A missing one is past."""
        offset = self._clock_offsets.get(name)
        writer_ms = now_ms() if offset is None else offset + 1000 * time.monotonic()
        with contextlib.suppress(ValueError):
            return (ms_of(stamp) - writer_ms) / 1000
        return 0.0

    def get(self, name: str) -> Verdict | None:
        record = self.records.get(name)
        return record if record and self.seconds_until(name, record.expires_at) > 0 else None

    def put(self, name: str, record: Verdict) -> None:
        self.records[name] = replace(record, at=now_text(), expires_at=text_of(now_ms() + 1000 * TTL_SECONDS))
        self._clock_offsets[name] = now_ms() - 1000 * time.monotonic()
        self.writer.put(self.prefix + name, encode(self.records[name]), self.lease)

    def delete(self, name: str) -> None:
        del self.records[name]
        self.writer.delete(self.prefix + name, self.lease)

    async def run(self) -> None:
        await follow(self.store, self.prefix, self.records.clear, self._apply)

    def _apply(self, changes: Changes) -> None:
        for change in changes:
            name = change.key.removeprefix(self.prefix)
            self.records.pop(name, None)
            with contextlib.suppress(BadRecord, ValueError):  # a deleted key has no record
                self.records[name] = decode(self.record_type, change.value or b"")
                if isinstance(change, WatchEvent):  # a listed record may be of any age
                    self._clock_offsets[name] = ms_of(self.records[name].at) - 1000 * time.monotonic()
        self._clock_offsets = {name: offset for name, offset in self._clock_offsets.items() if name in self.records}
