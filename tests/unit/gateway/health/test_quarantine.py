"""Quarantine after connection failures, unless half of the groups fail at once."""

import asyncio
from types import SimpleNamespace

import pytest

from infctl.domain.request.events import Break
from infctl.domain.routing.health.partition import (
    COOLDOWN_SECONDS,
    HOLD_SECONDS,
    SIMULTANEOUS_SECONDS,
    PartitionDetector,
)
from infctl_daemon.gateway.health import quarantine as module
from infctl_daemon.gateway.health.quarantine import Quarantine
from infctl_daemon.gateway.routing.launch_health import HEALTHY
from tests.unit.gateway.fake_streams import context

HOSTS = {"a": "n1", "b": "n1", "c": "n2", "d": "n2"}


def detector_after(hosts: dict[str, str], *broke: tuple[str, float]) -> PartitionDetector:
    state = PartitionDetector()
    for group, at in broke:
        state = state.record_failure(group, at, hosts)
    return state


def test_half_failing_at_once_blames_the_network() -> None:
    assert detector_after(HOSTS, ("a", 1.0), ("c", 1.1)).holds(1.1)


@pytest.mark.parametrize(
    ("hosts", "broke", "why"),
    [
        (HOSTS, [("a", 1.0), ("a", 1.0), ("a", 1.1)], "one group with many connections"),
        (HOSTS, [("a", 1.0), ("c", 1.1 + SIMULTANEOUS_SECONDS)], "one after the other"),
        (HOSTS, [("a", 1.0), ("b", 1.0)], "one host was lost"),
        ({"a": "n1", "b": "n2", "c": "n3"}, [("a", 1.0), ("b", 1.0), ("c", 1.0)], "too few to tell"),
        ({**HOSTS, "e": "n3"}, [("a", 1.0), ("c", 1.0)], "less than half"),
    ],
)
def test_worker_failures_do_not_blame_the_network(
    hosts: dict[str, str], broke: list[tuple[str, float]], why: str
) -> None:
    assert not detector_after(hosts, *broke).holds(broke[-1][1]), why


def test_network_is_suspected_with_a_single_host() -> None:
    assert detector_after(dict.fromkeys(HOSTS, "n1"), ("a", 1.0), ("b", 1.0)).holds(1.0)


def test_network_suspicion_expires() -> None:
    state = detector_after(HOSTS, ("a", 1.0), ("c", 1.0))
    for at in (1.0 + HOLD_SECONDS, 1.0 + HOLD_SECONDS + COOLDOWN_SECONDS / 2):
        state = state.record_failure("a", at, HOSTS).record_failure("c", at, HOSTS)
        assert not state.holds(at)
    at = 1.0 + HOLD_SECONDS + COOLDOWN_SECONDS
    assert state.record_failure("a", at, HOSTS).record_failure("c", at, HOSTS).holds(at)


class Gateway:
    """Four groups, each with the launch `<group>-1`, and a clock that stands still."""

    def __init__(self) -> None:
        self.quarantined: set[str] = set()
        self.last_resorts: set[str] = set()
        self.closed: list[str] = []
        self.reported: list[str] = []
        table = SimpleNamespace(
            fault_of=lambda launch: None,
            record=lambda launch: SimpleNamespace(group=launch[0], launch=launch, node=HOSTS[launch[0]]),
            hosts=lambda: HOSTS,
            quarantine=lambda launch, why: launch not in self.quarantined and not self.quarantined.add(launch),
            set_unreachable=lambda launch, value: self.last_resorts.add(launch),
            release=self.quarantined.discard,
            health_of=lambda launch: HEALTHY,
        )
        breakers = SimpleNamespace(succeeded=self.closed.append)
        records = SimpleNamespace(suspicion=lambda launch, kind, why, at_ms: self.reported.append(launch))
        self.quarantine = Quarantine(context(now=lambda: 1.0), table, breakers, records, None)


async def test_failed_worker_is_quarantined_then_reported(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(module, "SIMULTANEOUS_SECONDS", 0.01)
    gateway = Gateway()
    assert not gateway.quarantine.on_failure("a-1", Break.EOF, "closed")
    assert gateway.quarantined == {"a-1"} and gateway.reported == []
    await asyncio.sleep(0.05)
    assert gateway.reported == ["a-1"]


async def test_network_fault_quarantines_no_worker(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "SIMULTANEOUS_SECONDS", 0.01)
    gateway = Gateway()
    excused = [gateway.quarantine.on_failure(launch, Break.RESET, "reset") for launch in ("a-1", "c-1", "d-1", "b-1")]
    assert excused == [False, True, True, True]
    assert gateway.quarantined == set() and gateway.closed == ["a-1"]
    assert len(gateway.last_resorts) == 4
    await asyncio.sleep(0.05)
    assert gateway.reported == []
