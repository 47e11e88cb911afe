"""`infctl wait`: waits for conditions using watches, without polling."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping

from infctl.client.state.watch import following
from infctl.domain.errors import DeadlineExceeded, InfctlError, NotFound
from infctl.ports.store import Store
from infctl.store.keys import Keys
from infctl.view.explain.wait_condition import WaitCondition, exists, standing
from infctl.view.humanize import duration
from infctl.view.kinds import Kind
from infctl.view.state.snapshot import Snapshot

_SERVES = ("nodes", "pools", "groups", "endpoints", "faults", "suspicions")
_PREFIXES: dict[Kind, tuple[str, ...]] = {
    Kind.NODE: ("nodes", "groups", "endpoints"),
    Kind.GPU: ("nodes",),
    Kind.POOL: ("pools", "groups", "endpoints", "gateways"),
    Kind.GROUP: _SERVES,
    Kind.ENDPOINT: _SERVES,
    Kind.STREAM: ("streams",),
    Kind.GATEWAY: ("gateways",),
    Kind.EVENT: ("events",),
}


async def wait_for(
    store: Store,
    keys: Keys,
    wanted: Mapping[tuple[Kind, str], WaitCondition],
    timeout: float,
    on_progress: Callable[[str], None],
) -> None:
    """Wait until all objects meet their conditions at once; `on_progress` receives each new reason why one does not.

    Raises NotFound, DeadlineExceeded after `timeout` seconds, or InfctlError if a condition can no longer be met.
    """
    said: dict[tuple[Kind, str], str] = {}
    prefixes = tuple(dict.fromkeys(prefix for kind, _ in wanted for prefix in _PREFIXES[kind]))
    async with following(store, keys, prefixes) as live:
        for (kind, name), want in wanted.items():
            if want.what != "deleted" and not exists(live.snapshot, kind, name):
                raise NotFound(f"{kind.value}/{name} not found", hint=f"infctl get {kind.plural}")
        until = asyncio.get_running_loop().time() + timeout
        while unmet := _unmet(live.snapshot, wanted):
            if live.away:
                unmet = dict.fromkeys(unmet, f"etcd is unreachable: {live.away}")
            for (kind, name), why in unmet.items():
                if why != said.get((kind, name)):
                    on_progress(f"{kind.value}/{name} is not yet {wanted[kind, name]}: {why}")
            said = unmet
            try:
                async with asyncio.timeout_at(until):
                    await live.next_changes()
            except TimeoutError:
                lines = [
                    f"{kind.value}/{name} is not {wanted[kind, name]} after {duration(timeout)}: {why}"
                    for (kind, name), why in unmet.items()
                ]
                raise DeadlineExceeded("\n".join(lines), hint=_hint(*next(iter(unmet)))) from None


def _unmet(s: Snapshot, wanted: Mapping[tuple[Kind, str], WaitCondition]) -> dict[tuple[Kind, str], str]:
    """Return the reason for each unmet condition. Raises InfctlError if one can no longer be met."""
    found = {}
    for (kind, name), want in wanted.items():
        if want.what != "deleted" and not exists(s, kind, name):
            raise InfctlError(f"{kind.value}/{name} was deleted and will not become {want}", reason="Gone")
        now = standing(s, kind, name, want)
        if now.never:
            raise InfctlError(
                f"{kind.value}/{name} will not become {want} without intervention: {now.why}",
                reason="WillNotHappen",
                hint=_hint(kind, name),
            )
        if not now.met:
            found[kind, name] = now.why
    return found


def _hint(kind: Kind, name: str) -> str:
    return f"infctl {'explain' if kind in (Kind.GROUP, Kind.ENDPOINT, Kind.NODE) else 'describe'} {kind.value}/{name}"
