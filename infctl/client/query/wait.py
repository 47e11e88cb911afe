"""`infctl wait`: waits for conditions using watches, without polling."""

import asyncio
from collections.abc import Callable, Mapping

from infctl.client.state.watch import following
from infctl.domain.errors import DeadlineExceeded, InfctlError, NotFound
from infctl.ports.store import Store
from infctl.store.keys import Keys
from infctl.view.explain.wait_condition import WaitCondition, evaluate, exists
from infctl.view.humanize import duration
from infctl.view.kinds import Kind
from infctl.view.state.snapshot import Snapshot

_SERVING_PREFIXES = ("nodes", "pools", "groups", "endpoints", "faults", "suspicions")
_PREFIXES: dict[Kind, tuple[str, ...]] = {
    Kind.NODE: ("nodes", "groups", "endpoints"),
    Kind.GPU: ("nodes",),
    Kind.POOL: ("pools", "groups", "endpoints", "gateways"),
    Kind.GROUP: _SERVING_PREFIXES,
    Kind.ENDPOINT: _SERVING_PREFIXES,
    Kind.STREAM: ("streams",),
    Kind.GATEWAY: ("gateways",),
    Kind.EVENT: ("events",),
    Kind.VERDICT: ("verdicts",),
    Kind.MODEL: ("nodes",),
}


async def wait_for(
    store: Store,
    keys: Keys,
    conditions: Mapping[tuple[Kind, str], WaitCondition],
    timeout: float,
    on_progress: Callable[[str], None],
) -> None:
    """Wait until all objects meet their conditions at once; `on_progress` receives each new reason why one does not.

    Raises NotFound, DeadlineExceeded after `timeout` seconds, or InfctlError if a condition can no longer be met.
    """
    reported: dict[tuple[Kind, str], str] = {}
    prefixes = tuple(dict.fromkeys(prefix for kind, _ in conditions for prefix in _PREFIXES[kind]))
    async with following(store, keys, prefixes) as live:
        for (kind, name), condition in conditions.items():
            if condition.what != "deleted" and not exists(live.snapshot, kind, name):
                raise NotFound(f"{kind.value}/{name} not found", hint=f"infctl get {kind.plural}")
        deadline = asyncio.get_running_loop().time() + timeout
        while unmet := _find_unmet(live.snapshot, conditions):
            if live.outage:
                unmet = dict.fromkeys(unmet, f"etcd is unreachable: {live.outage}")
            for (kind, name), reason in unmet.items():
                if reason != reported.get((kind, name)):
                    on_progress(f"{kind.value}/{name} is not yet {conditions[kind, name]}: {reason}")
            reported = unmet
            try:
                async with asyncio.timeout_at(deadline):
                    await live.next_changes()
            except TimeoutError:
                lines = [
                    f"{kind.value}/{name} is not {conditions[kind, name]} after {duration(timeout)}: {reason}"
                    for (kind, name), reason in unmet.items()
                ]
                raise DeadlineExceeded("\n".join(lines), hint=_hint(*next(iter(unmet)))) from None


def _find_unmet(
    snapshot: Snapshot, conditions: Mapping[tuple[Kind, str], WaitCondition]
) -> dict[tuple[Kind, str], str]:
    """Return the reason for each unmet condition. Raises InfctlError if one can no longer be met."""
    reasons = {}
    for (kind, name), condition in conditions.items():
        if condition.what != "deleted" and not exists(snapshot, kind, name):
            raise InfctlError(f"{kind.value}/{name} was deleted and will not become {condition}", reason="Gone")
        state = evaluate(snapshot, kind, name, condition)
        if state.never:
            raise InfctlError(
                f"{kind.value}/{name} will not become {condition} without intervention: {state.why}",
                reason="WillNotHappen",
                hint=_hint(kind, name),
            )
        if not state.met:
            reasons[kind, name] = state.why
    return reasons


def _hint(kind: Kind, name: str) -> str:
    return f"infctl {'explain' if kind in (Kind.GROUP, Kind.ENDPOINT, Kind.NODE) else 'describe'} {kind.value}/{name}"
