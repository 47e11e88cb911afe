"""Implements `--watch`: prints a table row or a JSON line for each change. Connection notices go to stderr.

A row is printed only when a visible cell changes; ages do not count.
"""

from collections.abc import Callable
from contextlib import aclosing
from dataclasses import replace
from datetime import datetime

from infctl.cli import io
from infctl.cli.options import ClusterFlags, Output
from infctl.cli.output.data import print_lines
from infctl.cli.output.table import print_cells
from infctl.client.connect import open_cluster
from infctl.client.query.positions import live_positions
from infctl.client.state.changes import ChangeBatch, changes
from infctl.client.state.read import read_prefixes
from infctl.domain.errors import UsageError
from infctl.view.documents.build import Doc
from infctl.view.documents.changes import Change, ChangeType
from infctl.view.documents.columns import COLUMNS, Column
from infctl.view.kinds import Kind

_CHANGE_LABELS = {ChangeType.ADDED: "new", ChangeType.MODIFIED: "changed", ChangeType.DELETED: "deleted"}


async def watch_kinds(
    kinds: dict[Kind, list[str]],
    output: Output,
    no_headers: bool,
    keep: Callable[[Doc], bool] | None,
    cluster_flags: ClusterFlags,
    *,
    refilter_interval: float = 0.0,
) -> None:
    """Print the current objects, then changes until interrupted. Raises UsageError, NotFound, StoreError.

    `refilter_interval` is the interval in seconds at which to re-evaluate a `keep` filter that depends on age.
    """
    if output is Output.YAML:
        raise UsageError("-w does not support YAML output", hint="-o json prints one line of JSON per change")
    is_table = output in (Output.TABLE, Output.WIDE)
    if is_table and len(kinds) > 1:
        raise UsageError("-w with table output supports only one kind", hint="use -o json to watch several kinds")
    table = _Table(next(iter(kinds)), wide=output is Output.WIDE, headers=not no_headers) if is_table else None
    outage = ""
    cluster_target = cluster_flags.resolve()
    async with (
        open_cluster(cluster_target) as (store, keys),
        aclosing(changes(store, keys, kinds, keep or (lambda _: True), refilter_interval)) as batches,
    ):
        async for batch in batches:
            # events expire on their own, so their deletion is not worth reporting
            visible_changes = [c for c in batch.changes if c.kind is not Kind.EVENT or c.type is not ChangeType.DELETED]
            if batch.first and Kind.STREAM in kinds:  # a later change is recorded with the position at that time
                snapshot = await read_prefixes(store, keys, ("streams", "gateways"))
                positions, _ = await live_positions(snapshot, cluster_target, snapshot.streams)
                visible_changes = [_at_position(change, positions) for change in visible_changes]
            if table is not None:
                table.print_changes(visible_changes, first=batch.first)
            elif output is Output.NAME:
                for change in visible_changes:
                    io.out(f"{change.kind.value}/{change.document['metadata']['name']}")
            else:
                _print_as_json(batch, visible_changes, reconnected=bool(outage and not batch.away))
            if batch.away != outage and (table is not None or output is Output.NAME):
                if batch.away:
                    io.err(f"{batch.store} is unreachable ({batch.away}); changes will be shown after reconnecting")
                else:
                    io.err(f"reconnected to {batch.store}")
            outage = batch.away
            io.flush()


def _at_position(change: Change, positions: dict[str, int]) -> Change:
    document = change.document
    if change.kind is not Kind.STREAM or (committed := positions.get(document["metadata"]["name"])) is None:
        return change
    return replace(change, document={**document, "status": {**document["status"], "committedTokens": committed}})


def _print_as_json(batch: ChangeBatch, visible_changes: list[Change], *, reconnected: bool) -> None:
    """Print changes as JSON lines. BOOKMARK means caught up to its revision; DISCONNECTED lasts until the next line."""
    print_lines({"type": str(change.type), "object": change.document} for change in visible_changes)
    if batch.away:
        print_lines([{"type": "DISCONNECTED", "reason": batch.away}])
    elif batch.first or reconnected:
        print_lines([{"type": "BOOKMARK", "revision": batch.revision}])


class _Table:
    """Prints rows incrementally, widening columns as needed. Adds a timestamp to all kinds except events."""

    def __init__(self, kind: Kind, *, wide: bool, headers: bool) -> None:
        self._columns = [c for c in COLUMNS[kind] if wide or not c.wide]
        self._stamped = kind is not Kind.EVENT
        self._headers = headers
        self._widths: list[int] = []

    def print_changes(self, visible_changes: list[Change], *, first: bool) -> None:
        now = datetime.now().astimezone()
        rows = []
        for change in visible_changes:
            if change.type is ChangeType.MODIFIED and not self._has_visible_change(change, now):
                continue
            stamp = [f"{now:%H:%M:%S}", "" if first else _CHANGE_LABELS[change.type]] if self._stamped else []
            rows.append([*stamp, *(column.cell(change.document, now) for column in self._columns)])
        if not rows and not self._headers:
            return
        titles = [*(["TIME", "CHANGE"] if self._stamped else []), *(column.title for column in self._columns)]
        right = [i + len(titles) - len(self._columns) for i, column in enumerate(self._columns) if column.right]
        self._widths = print_cells(
            titles, rows, headers=self._headers, right=right, flex=self._columns[-1].flex, least=self._widths
        )
        self._headers = False

    def _has_visible_change(self, change: Change, now: datetime) -> bool:
        assert change.before is not None
        return any(_cell(c, change.before, now) != _cell(c, change.document, now) for c in self._columns)


def _cell(column: Column, document: Doc, now: datetime) -> str:
    return "" if column.restless else column.cell(document, now)
