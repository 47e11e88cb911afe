"""How the daemon judges a canary response."""

from types import SimpleNamespace
from typing import Any

from infctl.domain.group import health_events as ev
from infctl.domain.group.health import HealthPolicy, begin, step, suspicion
from infctl.domain.group.health_events import HealthEvent, Reason
from infctl.domain.model import Role
from infctl_daemon.node.launch.health import HealthWatch


async def run_canary(role: Role) -> HealthEvent:
    """By an engine of which no right answer is known."""

    async def recheck(timeout: float) -> None:
        return None

    watch: Any = SimpleNamespace(
        _launch=SimpleNamespace(canary=SimpleNamespace(recheck=recheck, expected=(), role=role))
    )
    return await HealthWatch._check_canary(watch, 1.0)


async def test_silent_decode_worker_recovers() -> None:
    health = begin("d-1", HealthPolicy())
    for now in (1.0, 2.0):
        health, _ = step(health, ev.Polled((now,)), now)
        health, _ = step(health, ev.CanarySilent("no answer"), now)
    assert (doubt := suspicion(health, 2.0)) and doubt[0] is Reason.CANARY_SILENT
    health, effects = step(health, await run_canary(Role.DECODE), 3.0)
    assert suspicion(health, 3.0) is None and ev.Trust() in effects


async def test_no_verdict_without_known_answer() -> None:
    assert await run_canary(Role.UNIFIED) == ev.CanaryShed()
