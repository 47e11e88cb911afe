"""`infctl explain`: builds the requested explanations from one snapshot."""

import asyncio
from collections.abc import Callable, Sequence
from datetime import datetime

from infctl.client.connect import ClusterTarget
from infctl.client.query.history import QUICK_TIMEOUT_S, History, read_fault_events
from infctl.client.state.read import EVERYTHING, read_available, read_prefixes
from infctl.domain.errors import NotFound, UsageError
from infctl.domain.ids import request_of, stream_of_client_id
from infctl.ports.store import Store
from infctl.store.keys import Keys
from infctl.view.describe.context import PageContext
from infctl.view.explain import pages
from infctl.view.explain.explanation import Explanation
from infctl.view.explain.fault import fault, is_known
from infctl.view.explain.request import CAUSE_MS, find_period
from infctl.view.explain.stream import stream
from infctl.view.explain.wait_condition import exists
from infctl.view.kinds import Kind

# a group is explained through its endpoint, whether or not that exists
_BY_KIND: dict[Kind, Callable[[PageContext, str], Explanation]] = {
    Kind.ENDPOINT: pages.endpoint,
    Kind.GROUP: pages.endpoint,
    Kind.NODE: pages.node,
}


def check(kind: Kind) -> None:
    """Raise UsageError if the kind cannot be explained."""
    if kind not in _BY_KIND and kind is not Kind.STREAM:
        raise UsageError(f"cannot explain a {kind.value}", hint=f"infctl describe {kind.value}/NAME")


async def explain(
    store: Store, keys: Keys, cluster_target: ClusterTarget, objects: Sequence[tuple[Kind, str]], now: datetime
) -> tuple[list[Explanation], int]:
    """Return the explanations in the requested order, and the revision. Raises NotFound or StoreError."""
    read = read_prefixes if any(kind is Kind.STREAM for kind, _ in objects) else read_available
    snapshot = await read(store, keys, EVERYTHING)
    ctx = PageContext(snapshot, now)
    explanations = []
    for kind, name in objects:
        if kind is Kind.STREAM:
            explanations.append(await explain_stream(ctx, cluster_target, stream_of_client_id(name)))
        elif exists(snapshot, kind, name):
            explanations.append(_BY_KIND[kind](ctx, name))
        else:
            raise NotFound(f"{kind.value}/{name} not found", hint=f"infctl get {kind.plural}")
    return explanations, snapshot.revision


async def explain_stream(ctx: PageContext, cluster_target: ClusterTarget, name: str) -> Explanation:
    """Explain a stream that the store or a gateway's history has. Raises NotFound."""
    snapshot = ctx.snapshot
    history = History(snapshot.gateways, cluster_target, QUICK_TIMEOUT_S)
    rows = await history.find_requests(name)
    if not rows and name not in snapshot.streams:
        message = "; ".join([f"stream/{name} not found", *history.missing.values()])
        raise NotFound(message, hint="infctl streams ls --since 1h")
    if not rows:
        explanation = stream(ctx, name)
    else:
        row = rows[0]
        since_ms, until_ms = find_period(row, ctx.now.timestamp() * 1000)
        history.gateways = {  # or a frozen one would be waited for twice
            process: gateway
            for process, gateway in snapshot.gateways.items()
            if (gateway.worker_of or process) not in history.missing
        }
        usage, events = await asyncio.gather(
            history.sum_usage(since_ms, until_ms, 0, ("key", "model")),
            history.list_events(since_ms - CAUSE_MS, until_ms),
        )
        snapshot.events = events | snapshot.events
        explanation = stream(ctx, name if request_of(name) == row.id else row.id, row, usage)
    for other in rows[1:]:
        explanation.page.step(f"A request of key {other.key} had the same id:", "infctl explain", f"stream/{other.id}")
    for note in history.notes:
        explanation.page.fact("Note", note)
    return explanation


async def explain_faults(
    store: Store, keys: Keys, cluster_target: ClusterTarget, ids: Sequence[str], now: datetime
) -> tuple[list[Explanation], int]:
    """Like `explain`, for fault ids."""
    snapshot = await read_available(store, keys, EVERYTHING)
    ctx = PageContext(snapshot, now)
    for name in ids:
        snapshot.events = await read_fault_events(snapshot, cluster_target, name) | snapshot.events
        if not is_known(snapshot, name):
            raise NotFound(f"fault/{name} not found", hint="infctl events --since 7d")
    return [fault(ctx, name) for name in ids], snapshot.revision
