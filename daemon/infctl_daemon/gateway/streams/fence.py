"""Fencing: a stream's data is written only while its record is the one that this gateway last wrote.

Invariant (R3, R5): a paused or presumed-dead gateway never overwrites its successor. It is fenced only after a failed
comparison *and* a record from another writer, never by an ambiguous response or by its own unacknowledged write.
"""

from collections.abc import Callable
from dataclasses import dataclass, field

from infctl.domain.request.machine import TERMINAL
from infctl.ports.store import Compare, KeyValue
from infctl.store.codec import BadRecord, decode
from infctl.store.records.cluster import StreamRecord
from infctl.store.records.streams import PromptRecord
from infctl_daemon.gateway.context import replaced_name


@dataclass(slots=True, eq=False)
class StoredData:
    """What it takes to write a stream's keys again. Only a request's first stream has its prompt."""

    record: tuple[bytes | Callable[[], bytes], Callable[[], int]] | None = None  # the latest value, and its lease
    make_prompt: Callable[[], PromptRecord] | None = None
    prompt_bytes: int = 0
    segment_starts: list[int] = field(default_factory=list)
    may_be_lost: bool = False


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
    lacks_record: bool = False  # the store has lost our record, which must precede any other write
    data: StoredData = field(default_factory=StoredData)

    @property
    def compare(self) -> Compare:
        return Compare.unchanged(self.key, self.revision)

    def observe(self, kv: KeyValue | None) -> None:
        """Update the fence from the record that is stored now, which after a failover may be an older one."""
        if kv is None and self.revision:
            self._mark_lost(0)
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
        if record.term < self.term and record.state not in TERMINAL and self.data.record is not None:
            # The store has lost our takeover, and the old owner may even have written its record again. The client is
            # with us, so the higher term wins.
            self._mark_lost(kv.mod_revision)
            return
        self.gone = True
        self.lost(max(record.term, self.term + 1))

    def _mark_lost(self, revision: int) -> None:
        self.revision = revision
        self.lacks_record = True
        self.data.may_be_lost = True
