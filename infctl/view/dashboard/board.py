"""The dashboard's model: rows for every kind of object, updated incrementally.

Invariant: an update costs time proportional to the change, not to the cluster. Rows of hidden views stay current.
"""

from collections.abc import Iterable, Iterator

from infctl.view.dashboard.history import History
from infctl.view.dashboard.live_values import LiveValues
from infctl.view.dashboard.row import Row
from infctl.view.dashboard.row_cache import GpuRows, StreamRows
from infctl.view.dashboard.usage_rows import Usage
from infctl.view.documents.changes import DocumentTracker
from infctl.view.kinds import Kind
from infctl.view.state.snapshot import Snapshot

Parts = tuple[str, ...]
# objects per batch, sized to take a few milliseconds
BATCH_SIZES = {Kind.EVENT: 200, Kind.NODE: 25}
DEFAULT_BATCH_SIZE = 40


class Board:
    """Holds the rows as of the last `take`."""

    def __init__(self) -> None:
        self.snapshot = Snapshot()
        self.history = History()
        self.live_values = LiveValues()
        self.usage = Usage()
        self._row_caches: dict[Kind, StreamRows | GpuRows] = {Kind.STREAM: StreamRows(), Kind.GPU: GpuRows()}
        self._trackers = {kind: DocumentTracker(kind, self.snapshot) for kind in Kind if kind not in self._row_caches}

    def take(self, snapshot: Snapshot, changed: Iterable[Parts]) -> Iterator[Kind | None]:
        """Apply changes in small batches; after each, yield the kind whose rows changed, or None."""
        self.snapshot = snapshot
        changed = tuple(changed)
        for kind, cache in self._row_caches.items():
            for has_changed in cache.take_in_batches(snapshot, changed):
                yield kind if has_changed else None
        for kind, tracker in self._trackers.items():
            for changes in tracker.take_in_batches(snapshot, changed, BATCH_SIZES.get(kind, DEFAULT_BATCH_SIZE)):
                yield kind if changes else None

    def rows(self, kind: Kind) -> list[Row]:
        """Return rows by name, or newest first for events."""
        if kind in self._row_caches:
            return self._row_caches[kind].rows
        rows = [Row(("", str(document["metadata"]["name"])), document) for document in self._trackers[kind].reported]
        if kind is Kind.EVENT:
            return sorted(rows, key=lambda row: (row.of["metadata"]["createdAt"], row.name), reverse=True)
        return sorted(rows, key=lambda row: row.key)

    def find(self, kind: Kind, name: str) -> Row | None:
        if kind in self._row_caches:
            return self._row_caches[kind].find(name)
        return next((row for row in self.rows(kind) if row.name == name), None)
