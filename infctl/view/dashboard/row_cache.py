"""Incrementally updated rows for streams and GPUs, of which thousands can change per second."""

from collections.abc import Iterable, Iterator
from itertools import batched

from infctl.view.dashboard.row import GpuRow, Row, StreamRow
from infctl.view.state.gpus import gpus_of
from infctl.view.state.snapshot import Snapshot

Parts = tuple[str, ...]
BATCH_SIZE = 500  # rows per batch, sized to take a few milliseconds
GPUS_PER_NODE = 8  # per node


class StreamRows:
    """Stream rows. `take_in_batches` applies changes in batches and yields whether each changed a row."""

    def __init__(self) -> None:
        self._rows: dict[str, StreamRow] = {}
        self._sorted_rows: list[Row] | None = []  # None: rebuild

    @property
    def rows(self) -> list[Row]:
        """Rows by name. The list is reused until a stream is added or removed, to avoid 20,000 allocations."""
        if self._sorted_rows is None:
            self._sorted_rows = [self._rows[name] for name in sorted(self._rows)]
        return self._sorted_rows

    def find(self, name: str) -> Row | None:
        return self._rows.get(name)

    def take_in_batches(self, snapshot: Snapshot, changed: Iterable[Parts]) -> Iterator[bool]:
        own_keys = [parts for parts in changed if parts[0] == "streams"]
        names = {parts[1] for parts in own_keys if len(parts) > 1}
        if ("streams",) in own_keys:  # the whole prefix was listed again
            names = {*snapshot.streams, *self._rows}
        for batch in batched(names, BATCH_SIZE, strict=False):
            updated = [self._update(snapshot, name) for name in batch]
            yield any(updated)

    def _update(self, snapshot: Snapshot, name: str) -> bool:
        row = self._rows.get(name)
        record = snapshot.streams.get(name)
        if row is not None and record is not None:
            return row.take(record)
        if record is not None:
            self._rows[name] = StreamRow(("", name), record)
        elif self._rows.pop(name, None) is None:
            return False
        self._sorted_rows = None
        return True


class GpuRows:
    """Like `StreamRows`, for the GPUs in node status records."""

    def __init__(self) -> None:
        self._rows: dict[str, list[GpuRow]] = {}
        self._sorted_rows: list[Row] | None = []

    @property
    def rows(self) -> list[Row]:
        """Rows by node, then index."""
        if self._sorted_rows is None:
            self._sorted_rows = [row for node in sorted(self._rows) for row in self._rows[node]]
        return self._sorted_rows

    def find(self, name: str) -> Row | None:
        """Find a GPU; if it moved between nodes, prefer the node that is responding."""
        matches = (row for rows in self._rows.values() for row in rows if row.name == name)
        return max(matches, key=lambda row: row.of.is_node_live, default=None)

    def take_in_batches(self, snapshot: Snapshot, changed: Iterable[Parts]) -> Iterator[bool]:
        own_keys = [parts for parts in changed if parts[0] == "nodes"]
        nodes = {parts[1] for parts in own_keys if len(parts) > 1}
        if ("nodes",) in own_keys:
            nodes = {*snapshot.node_status, *self._rows}
        for batch in batched(nodes, BATCH_SIZE // GPUS_PER_NODE, strict=False):
            updated = [self._update(snapshot, node) for node in batch]
            yield any(updated)

    def _update(self, snapshot: Snapshot, node: str) -> bool:
        gpus = gpus_of(snapshot, node)
        rows = self._rows.get(node, [])
        if [gpu.name for gpu in gpus] == [row.name for row in rows]:
            updated = [row.take(gpu) for row, gpu in zip(rows, gpus, strict=True)]
            return any(updated)
        self._rows[node] = [GpuRow((node, gpu.name), gpu) for gpu in gpus]
        self._sorted_rows = None
        return True
