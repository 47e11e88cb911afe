"""`infctl explain`: builds the requested explanations from one snapshot."""

from collections.abc import Callable, Sequence
from datetime import datetime

from infctl.client.state.read import EVERYTHING, read_available, read_prefixes
from infctl.domain.errors import NotFound, UsageError
from infctl.ports.store import Store
from infctl.store.keys import Keys
from infctl.view.describe.context import PageContext
from infctl.view.explain import pages
from infctl.view.explain.explanation import Explanation
from infctl.view.explain.fault import fault, is_known
from infctl.view.explain.stream import stream
from infctl.view.explain.wait_condition import exists
from infctl.view.kinds import Kind

# a group is explained through its endpoint, whether or not that exists
_BY_KIND: dict[Kind, Callable[[PageContext, str], Explanation]] = {
    Kind.ENDPOINT: pages.endpoint,
    Kind.GROUP: pages.endpoint,
    Kind.NODE: pages.node,
    Kind.STREAM: stream,
}


def check(kind: Kind) -> None:
    """Raise UsageError if the kind cannot be explained."""
    if kind not in _BY_KIND:
        raise UsageError(f"cannot explain a {kind.value}", hint=f"infctl describe {kind.value}/NAME")


async def explain(
    store: Store, keys: Keys, objects: Sequence[tuple[Kind, str]], now: datetime
) -> tuple[list[Explanation], int]:
    """Return the explanations in the requested order, and the revision. Raises NotFound or StoreError."""
    read = read_prefixes if any(kind is Kind.STREAM for kind, _ in objects) else read_available
    snapshot = await read(store, keys, EVERYTHING)
    for kind, name in objects:
        if not exists(snapshot, kind, name):
            hint = f"infctl events --for stream/{name}" if kind is Kind.STREAM else f"infctl get {kind.plural}"
            raise NotFound(f"{kind.value}/{name} not found", hint=hint)
    ctx = PageContext(snapshot, now)
    return [_BY_KIND[kind](ctx, name) for kind, name in objects], snapshot.revision


async def explain_faults(store: Store, keys: Keys, ids: Sequence[str], now: datetime) -> tuple[list[Explanation], int]:
    """Like `explain`, for fault ids."""
    snapshot = await read_available(store, keys, EVERYTHING)
    ctx = PageContext(snapshot, now)
    for name in ids:
        if not is_known(snapshot, name):
            raise NotFound(
                f"fault/{name} not found", hint="notices and events expire after a few minutes: infctl events"
            )
    return [fault(ctx, name) for name in ids], snapshot.revision
