"""Quarantine after connection failures, unless half of the groups fail at once."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from infctl.domain.request.events import Break
from infctl.domain.routing.partition import APART, AT_ONCE, HOLD, PartitionDetector
from infctl_daemon.gateway.health import quarantine as module
from infctl_daemon.gateway.health.quarantine import Quarantine
from tests.unit.gateway.delivery.test_readers import context

HOSTS = {"a": "n1", "b": "n1", "c": "n2", "d": "n2"}


def after(hosts: dict[str, str], *broke: tuple[str, float]) -> PartitionDetector:
    state = PartitionDetector()
    for group, at in broke:
        state = state.broke(group, at, hosts)
    return state


def test_half_of_four_groups_at_once_are_our_own_network() -> None:
    assert after(HOSTS, ("a", 1.0), ("c", 1.1)).holds(1.1)


@pytest.mark.parametrize(
    ("hosts", "broke", "why"),
    [
        (HOSTS, [("a", 1.0), ("a", 1.0), ("a", 1.1)], "one group with many connections"),
        (HOSTS, [("a", 1.0), ("c", 1.1 + AT_ONCE)], "one after the other"),
        (HOSTS, [("a", 1.0), ("b", 1.0)], "one host was lost"),
        ({"a": "n1", "b": "n2", "c": "n3"}, [("a", 1.0), ("b", 1.0), ("c", 1.0)], "too few to tell"),
        ({**HOSTS, "e": "n3"}, [("a", 1.0), ("c", 1.0)], "less than half"),
    ],
)
def test_what_the_workers_have_to_answer_for(hosts: dict[str, str], broke: list[tuple[str, float]], why: str) -> None:
    assert not after(hosts, *broke).holds(broke[-1][1]), why


def test_groups_on_one_host_alone_can_be_behind_a_broken_network_too() -> None:
    assert after(dict.fromkeys(HOSTS, "n1"), ("a", 1.0), ("b", 1.0)).holds(1.0)


def test_who_stays_out_of_reach_is_not_excused_for_ever() -> None:
    state = after(HOSTS, ("a", 1.0), ("c", 1.0))
    for at in (1.0 + HOLD, 1.0 + HOLD + APART / 2):
        state = state.broke("a", at, HOSTS).broke("c", at, HOSTS)
        assert not state.holds(at)
    at = 1.0 + HOLD + APART
    assert state.broke("a", at, HOSTS).broke("c", at, HOSTS).holds(at)


class Scene:
    """Four groups, each with the launch `<group>-1`, and a clock that stands still."""

    def __init__(self) -> None:
        self.kept_out: set[str] = set()
        self.closed: list[str] = []
        self.written: list[str] = []
        table = SimpleNamespace(
            faulted=lambda launch: None,
            record=lambda launch: SimpleNamespace(group=launch[0], launch=launch, node=HOSTS[launch[0]]),
            hosts=lambda: HOSTS,
            quarantine=lambda launch, why: launch not in self.kept_out and not self.kept_out.add(launch),
            release=self.kept_out.discard,
            quarantined=dict,
        )
        breakers = SimpleNamespace(succeeded=self.closed.append)
        records = SimpleNamespace(suspicion=lambda launch, kind, why, at_ms: self.written.append(launch))
        self.suspects = Quarantine(context(now=lambda: 1.0), table, breakers, records, None)


async def test_one_that_breaks_alone_is_kept_out_at_once_and_its_daemon_is_told_a_moment_later(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(module, "AT_ONCE", 0.01)
    scene = Scene()
    assert not scene.suspects.on_failure("a-1", Break.EOF, "closed")
    assert scene.kept_out == {"a-1"} and scene.written == []
    await asyncio.sleep(0.05)
    assert scene.written == ["a-1"]


async def test_where_half_break_together_nobody_is_kept_out_nor_suspected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "AT_ONCE", 0.01)
    scene = Scene()
    excused = [scene.suspects.on_failure(launch, Break.RESET, "reset") for launch in ("a-1", "c-1", "d-1", "b-1")]
    assert excused == [False, True, True, True]
    assert scene.kept_out == set() and scene.closed == ["a-1"]
    await asyncio.sleep(0.05)
    assert scene.written == []
