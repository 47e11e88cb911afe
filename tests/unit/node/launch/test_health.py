"""How the daemon judges a canary response."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from infctl.domain.group import health_events as ev
from infctl.domain.group.health import HealthPolicy, begin, step, suspicion
from infctl.domain.group.health_events import HealthEvent, Reason
from infctl.domain.model import Role
from infctl_daemon.node.launch.health import HealthWatch


async def answered(role: Role) -> HealthEvent:
    """By an engine of which no right answer is known."""

    async def recheck(timeout: float) -> None:
        return None

    watch: Any = SimpleNamespace(
        _launch=SimpleNamespace(canary=SimpleNamespace(recheck=recheck, expected=(), role=role))
    )
    return await HealthWatch._canary(watch, 1.0)


async def test_a_decode_worker_that_was_silent_is_trusted_again_when_it_speaks() -> None:
    health = begin("d-1", HealthPolicy())
    for now in (1.0, 2.0):
        health, _ = step(health, ev.Polled((now,)), now)
        health, _ = step(health, ev.CanarySilent("no answer"), now)
    assert (found := suspicion(health, 2.0)) and found[0] is Reason.CANARY_SILENT
    health, effects = step(health, await answered(Role.DECODE), 3.0)
    assert suspicion(health, 3.0) is None and ev.Trust() in effects


async def test_while_nobody_knows_the_right_answer_there_is_no_verdict() -> None:
    assert await answered(Role.UNIFIED) == ev.CanaryShed()
