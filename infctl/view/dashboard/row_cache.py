"""Incrementally updated rows for streams and GPUs, of which thousands can change per second."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from infctl.view.dashboard.row import GpuRow, Row, StreamRow
from infctl.view.state.gpus import gpus_of
from infctl.view.state.snapshot import Snapshot

Parts = tuple[str, ...]
BATCH_SIZE = 500  # rows per batch, sized to take a few milliseconds
GPUS = 8  # per node


class StreamRows:
    """Stream rows. `taking` applies changes in batches and yields whether each changed a row."""

    def __init__(self) -> None:
        self._rows: dict[str, StreamRow] = {}
        self._order: list[Row] | None = []  # None: rebuild

    @property
    def rows(self) -> list[Row]:
        """Rows by name. The list is reused until a stream is added or removed, to avoid 20,000 allocations."""
        if self._order is None:
            self._order = [self._rows[name] for name in sorted(self._rows)]
        return self._order

    def find(self, name: str) -> Row | None:
        return self._rows.get(name)

    def taking(self, s: Snapshot, changed: Iterable[Parts]) -> Iterator[bool]:
        told = [parts for parts in changed if parts[0] == "streams"]
        names = {parts[1] for parts in told if len(parts) > 1}
        if ("streams",) in told:  # the whole prefix was listed again
            names = {*s.streams, *self._rows}
        waiting = list(names)
        for first in range(0, len(waiting), BATCH_SIZE):
            updated = [self._take(s, name) for name in waiting[first : first + BATCH_SIZE]]
            yield any(updated)

    def _take(self, s: Snapshot, name: str) -> bool:
        row = self._rows.get(name)
        record = s.streams.get(name)
        if row is not None and record is not None:
            return row.take(record)
        if record is not None:
            self._rows[name] = StreamRow(("", name), record)
        elif self._rows.pop(name, None) is None:
            return False
        self._order = None
        return True


class GpuRows:
    """Like `StreamRows`, for the GPUs in node status records."""

    def __init__(self) -> None:
        self._rows: dict[str, list[GpuRow]] = {}
        self._order: list[Row] | None = []

    @property
    def rows(self) -> list[Row]:
        """Rows by node, then index."""
        if self._order is None:
            self._order = [row for node in sorted(self._rows) for row in self._rows[node]]
        return self._order

    def find(self, name: str) -> Row | None:
        """Find a GPU; if it moved between nodes, prefer the node that is responding."""
        found = (row for rows in self._rows.values() for row in rows if row.name == name)
        return max(found, key=lambda row: row.of.heard, default=None)

    def taking(self, s: Snapshot, changed: Iterable[Parts]) -> Iterator[bool]:
        told = [parts for parts in changed if parts[0] == "nodes"]
        nodes = {parts[1] for parts in told if len(parts) > 1}
        if ("nodes",) in told:
            nodes = {*s.node_status, *self._rows}
        waiting = list(nodes)
        for first in range(0, len(waiting), BATCH_SIZE // GPUS):
            updated = [self._take(s, node) for node in waiting[first : first + BATCH_SIZE // GPUS]]
            yield any(updated)

    def _take(self, s: Snapshot, node: str) -> bool:
        gpus = gpus_of(s, node)
        rows = self._rows.get(node, [])
        if [gpu.name for gpu in gpus] == [row.name for row in rows]:
            updated = [row.take(gpu) for row, gpu in zip(rows, gpus, strict=True)]
            return any(updated)
        self._rows[node] = [GpuRow((node, gpu.name), gpu) for gpu in gpus]
        self._order = None
        return True
