"""Shares verdicts on crashes between gateways. A gateway's own apply at once, even if etcd does not take them."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Generic, TypeVar

from msgspec.structs import replace

from infctl.domain.errors import StoreError
from infctl.ports.store import Delete, KeyValue, Store, WatchEvent
from infctl.store import stamp
from infctl.store.codec import BadRecord, decode, encode
from infctl.store.records.poison import CrashVerdict
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.journal.watch import follow
from infctl_daemon.gateway.journal.writer import JournalWriter

TTL_SECONDS = 3600.0  # outlasts several launches of a large model, and most clients' retries
Verdict = TypeVar("Verdict", bound=CrashVerdict)


@dataclass(eq=False)
class VerdictStore(Generic[Verdict]):
    """The `records` below `prefix`, by name. `lease` must outlast `TTL_SECONDS`."""

    context: GatewayContext
    store: Store
    writer: JournalWriter
    lease: Callable[[], int]
    prefix: str
    record_type: type[Verdict]
    records: dict[str, Verdict] = field(default_factory=dict)
    on_change: Callable[[], None] = lambda: None

    def put(self, name: str, record: Verdict) -> None:
        now_ms = stamp.now_ms()
        record = replace(record, at=stamp.text_of(now_ms), expires_at=stamp.text_of(now_ms + 1000 * TTL_SECONDS))
        self.records[name] = record
        self.writer.put(self.prefix + name, encode(record), self.lease)
        self.on_change()

    def delete(self, name: str) -> None:
        del self.records[name]
        self.writer.discard(self.prefix + name)
        self.context.spawn(self._delete_key(self.prefix + name))
        self.on_change()

    async def _delete_key(self, key: str) -> None:
        with contextlib.suppress(StoreError):  # it expires anyway
            await self.store.txn([], [Delete(key)])

    async def run(self) -> None:
        await follow(self.store, self.prefix, self._replace, self._apply)

    def _replace(self, kvs: tuple[KeyValue, ...]) -> None:
        self.records.clear()
        self._apply(kvs)

    def _apply(self, changes: tuple[KeyValue | WatchEvent, ...]) -> None:
        for change in changes:
            name = change.key.removeprefix(self.prefix)
            self.records.pop(name, None)
            if change.value is not None:
                with contextlib.suppress(BadRecord):
                    self.records[name] = decode(self.record_type, change.value)
        self.on_change()
