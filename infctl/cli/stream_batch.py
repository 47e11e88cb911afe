"""Shared by `migrate` and `cancel`: selects streams, prints the plan and reports each outcome."""

import asyncio
from collections.abc import Sequence
from contextlib import aclosing
from dataclasses import replace
from datetime import datetime

from infctl.cli import io
from infctl.cli.output.data import print_json
from infctl.cli.progress import print_progress
from infctl.client.ops.stream_batch import BatchRequest, carry_out
from infctl.domain.errors import Conflict, DeadlineExceeded, InfctlError, NotFound, PartialFailure, UsageError
from infctl.domain.operations.bulk import Fate, Outcome, exit_code
from infctl.domain.operations.intents import IntentKind
from infctl.view.kinds import WORDS, Kind
from infctl.view.streams.filter import StreamFilter, states_of
from infctl.view.streams.outcomes import as_documents
lazy from infctl.ports.store import Store
lazy from infctl.store.keys import Keys
lazy from infctl.store.records.cluster import StreamRecord
lazy from infctl.view.state.snapshot import Snapshot

PROGRESS_INTERVAL_S = 5.0
_ERRORS = {1: (InfctlError, "Failed"), 4: (DeadlineExceeded, "DeadlineExceeded"), 6: (Conflict, "Refused"),
           7: (PartialFailure, "PartialFailure")}  # fmt: skip


def add_addresses(words: Sequence[str], option_filter: StreamFilter) -> StreamFilter:
    """Add `stream/ID`, `group/NAME` and `node/NAME` arguments to the filter. Raises UsageError."""
    names_by_kind: dict[Kind | None, set[str]] = {Kind.STREAM: set(), Kind.GROUP: set(), Kind.NODE: set()}
    for word in words:
        head, _, name = word.partition("/")
        kind = WORDS.get(head)
        if kind not in names_by_kind or not name:
            raise UsageError(f"{word!r} is not an address", hint="use stream/ID, group/NAME or node/NAME")
        names_by_kind[kind].add(name)
    if names_by_kind[Kind.STREAM] and (names_by_kind[Kind.GROUP] or names_by_kind[Kind.NODE]):
        raise UsageError("cannot combine stream IDs with groups or nodes")
    stream_filter = replace(
        option_filter,
        names=frozenset(names_by_kind[Kind.STREAM]),
        groups=option_filter.groups | names_by_kind[Kind.GROUP],
        nodes=option_filter.nodes | names_by_kind[Kind.NODE],
    )
    if stream_filter.is_wide:
        raise UsageError(
            "no streams selected",
            hint="name streams, a group or a node, or filter with --client, --contract or --older",
        )
    return stream_filter


def confirmation_word(stream_filter: StreamFilter) -> str:
    """Return the word that confirms the change: the only selected group or node, or `streams`."""
    addresses = [*(f"group/{name}" for name in stream_filter.groups), *(f"node/{name}" for name in stream_filter.nodes)]
    return addresses[0] if len(addresses) == 1 else "streams"


def find_streams(snapshot: Snapshot, stream_filter: StreamFilter) -> list[StreamRecord]:
    """Return the selected streams, including finished ones that were named explicitly. Raises NotFound."""
    if stream_filter.names:
        stream_filter = replace(stream_filter, states=states_of(["all"]))
    for kind, names, known in (
        ("group", stream_filter.groups, snapshot.groups),
        ("node", stream_filter.nodes, snapshot.node_leases | snapshot.node_specs),
    ):
        if missing := sorted(names - known.keys()):
            raise NotFound(f"{kind}/{missing[0]} not found", hint=f"infctl get {kind}s")
    streams = stream_filter.select(snapshot, datetime.now().astimezone())
    if missing := sorted(stream_filter.names - {r.stream for r in streams} - {r.parent for r in streams}):
        raise NotFound("\n".join(f"stream/{name} not found" for name in missing), hint="infctl streams ls")
    return streams


async def run_batch(
    store: Store, keys: Keys, streams: Sequence[StreamRecord], batch: BatchRequest, output: str, *, named: bool
) -> None:
    """Run the operation and print each stream's outcome. Raises the error that matches the overall exit code."""
    io.err(f"processing up to {batch.at_once} at a time; Ctrl-C skips those not yet started")
    outcomes: list[Outcome] = []
    progress_task = asyncio.create_task(_report_progress(outcomes, len(streams)))
    try:
        async with aclosing(carry_out(store, keys, streams, batch, print_progress)) as arriving:
            async for outcome in arriving:
                outcomes.append(outcome)
                if output == "text":
                    _print_outcome(outcome, batch.kind)
    finally:
        progress_task.cancel()
        if output == "json":
            _print_as_json(outcomes)
        io.flush()
        if len(outcomes) < len(streams):
            io.err(f"stopped after {len(outcomes)} of {len(streams)}; operations already started continue")
    if code := exit_code(outcomes, named=named):
        error_type, reason = _ERRORS[code]
        raise error_type(summary(outcomes, batch.kind), reason=reason, hint="infctl streams ls")


async def _report_progress(outcomes: Sequence[Outcome], total: int) -> None:
    while True:
        await asyncio.sleep(PROGRESS_INTERVAL_S)
        io.flush()
        io.err(f"{datetime.now():%H:%M:%S} {len(outcomes)} of {total} done")


def show_plan(outcomes: Sequence[Outcome], kind: IntentKind, output: str) -> None:
    """Print the dry-run outcome of each stream."""
    if output == "json":
        _print_as_json(outcomes)
        return
    for outcome in outcomes:
        _print_outcome(outcome, kind)


def _print_outcome(outcome: Outcome, kind: IntentKind) -> None:
    message = f": {outcome.message}" if outcome.message else ""
    io.out(io.printable(f"stream/{outcome.stream} {_fate_label(outcome.fate, kind)}{message}"))


def _print_as_json(outcomes: Sequence[Outcome]) -> None:
    print_json(as_documents(outcomes))


def _fate_label(fate: Fate, kind: IntentKind) -> str:
    done = "cancelled" if kind is IntentKind.CANCEL else "migrated"
    return {Fate.DONE: done, Fate.PLANNED: f"would be {done}"}.get(fate, fate.value)


def summary(outcomes: Sequence[Outcome], kind: IntentKind) -> str:
    """Return a summary such as `12 streams: 9 migrated, 2 refused, 1 ended`."""
    counts = [(_fate_label(fate, kind), sum(o.fate is fate for o in outcomes)) for fate in Fate]
    head = f"{len(outcomes)} stream{'' if len(outcomes) == 1 else 's'}"
    return f"{head}: {', '.join(f'{n} {word}' for word, n in counts if n)}"
