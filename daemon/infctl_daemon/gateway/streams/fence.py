"""Fencing: a stream's data is written only while its record is the one that this gateway last wrote.

Invariant (R3, R5): a paused or presumed-dead gateway never overwrites its successor. It is fenced only after a failed
comparison *and* a record from another writer, never by an ambiguous response or by its own unacknowledged write.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from infctl.ports.store import Compare, KeyValue
from infctl.store.codec import BadRecord, decode
from infctl.store.records import StreamRecord
from infctl_daemon.gateway.context import replaced_name


@dataclass(slots=True, eq=False)
class Fence:
    """`revision` is that of our last write (0: none); `sent`: one was attempted; `lost` gets the new owner's term."""

    key: str
    owner: str
    incarnation: int
    term: int
    lost: Callable[[int], None]
    revision: int = 0
    sent: bool = False
    gone: bool = False

    @property
    def compare(self) -> Compare:
        return Compare.unchanged(self.key, self.revision)

    def observe(self, kv: KeyValue | None) -> None:
        """Update the fence from the record that is stored now, which after a failover may be an older one."""
        if kv is None:
            self.revision = 0
        if kv is None or kv.mod_revision == self.revision or self.gone:
            return
        try:
            record = decode(StreamRecord, kv.value)
        except BadRecord:
            self.revision = kv.mod_revision  # an unreadable record names no owner
            return
        names = (self.owner, replaced_name(self.owner, self.incarnation))
        if record.owner in names and record.incarnation == self.incarnation and record.term <= self.term:
            self.revision = kv.mod_revision
            return
        self.gone = True
        self.lost(max(record.term, self.term + 1))
