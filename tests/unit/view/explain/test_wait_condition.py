"""Conditions of `infctl wait` are evaluated from records and name the record that decided them."""

from __future__ import annotations

import msgspec
import pytest

from infctl.domain.errors import UsageError
from infctl.store.intent_records import Hold
from infctl.store.records import Condition, FaultNotice, Generation, GroupStatus, NodeSpec, Suspicion
from infctl.view.explain.endpoint import signals
from infctl.view.explain.wait_condition import WaitCondition, exists, parse, standing
from infctl.view.kinds import Kind
from infctl.view.state.snapshot import Snapshot
from tests.unit.view.describe.test_pages import AT, LAUNCH, snapshot

READY = WaitCondition("Ready")


def names(s: Snapshot) -> list[str]:
    return [one.name for one in signals(s, "a")]


def with_status(s: Snapshot, **fields: object) -> None:
    s.group_status["a"] = msgspec.structs.replace(s.group_status["a"], **fields)


def with_endpoint(s: Snapshot, **fields: object) -> None:
    s.endpoints["a"] = msgspec.structs.replace(s.endpoints["a"], **fields)


def test_nothing_speaks_against_a_healthy_group() -> None:
    s = snapshot()
    assert signals(s, "a") == []
    for kind, name in ((Kind.GROUP, "a"), (Kind.ENDPOINT, "a"), (Kind.POOL, "p"), (Kind.NODE, "n")):
        assert exists(s, kind, name) and standing(s, kind, name, READY).met, kind
        assert not standing(s, kind, name, WaitCondition("Ready", False)).met


def test_a_launch_that_is_over_or_replaced_serves_nobody() -> None:
    s = snapshot()
    s.faults[("a", LAUNCH)] = FaultNotice(
        fault_id="f1", group="a", launch=LAUNCH, generation=2, reason="hang", by="node/n", at=AT
    )
    (fault,) = signals(s, "a")
    assert (fault.name, fault.since, fault.by) == ("Fault", AT, "node/n")
    s = snapshot()
    s.generations["a"] = Generation(generation=3, launch="a-other", owner="n", at=AT)
    assert names(s) == ["Superseded"]


def test_a_raised_generation_is_a_fence_only_where_an_operator_raised_it() -> None:
    s = snapshot()
    s.generations["a"] = Generation(generation=3, launch=LAUNCH, owner="n", at=AT)
    assert names(s) == []
    s.generations["a"] = Generation(generation=3, launch=LAUNCH, owner="@infctl", at=AT, fenced=True)
    assert [(one.name, one.by) for one in signals(s, "a")] == [("Fenced", "infctl")]


def test_halves_of_a_pair_serve_only_together() -> None:
    s = snapshot()
    with_endpoint(s, role="decode")
    assert names(s) == ["HalfMissing"]
    assert not standing(s, Kind.GROUP, "a", READY).met
    assert standing(s, Kind.POOL, "p", READY).why == "0 ready, 1 needed"
    s.endpoints["b"] = msgspec.structs.replace(s.endpoints["a"], group="b", launch="b-1", role="prefill")
    assert names(s) == []
    assert standing(s, Kind.POOL, "p", READY).met
    s.pools["p"] = msgspec.structs.replace(s.pools["p"], min_ready=2)
    assert not standing(s, Kind.POOL, "p", READY).met, "a pair is one worker"


def test_one_gateway_that_lost_it_keeps_only_its_own_requests_away() -> None:
    s = snapshot()
    s.suspicions[("a", LAUNCH, "gw")] = Suspicion(group="a", launch=LAUNCH, gateway="gw", kind="reset", at=AT)
    assert names(s) == ["Suspected"]
    assert standing(s, Kind.GROUP, "a", READY).met


@pytest.mark.parametrize("state", ["unfit", "suspect"])
def test_a_doubt_has_the_words_of_its_daemon_and_the_moment_it_began(state: str) -> None:
    s = snapshot()
    with_endpoint(s, state=state)
    doubt = Condition(type="Ready", status="False", reason="CanarySilent", since=AT)
    with_status(s, reason="CanarySilent", message="no answer for 4 s", conditions=[doubt])
    (one,) = signals(s, "a")
    assert (one.name, one.since, one.clears) == ("CanarySilent", AT, "the engine responds to a canary")
    assert not standing(s, Kind.GROUP, "a", READY).met


def test_without_an_endpoint_its_phase_says_why() -> None:
    s = snapshot()
    del s.endpoints["a"]
    with_status(s, phase="loading")
    assert names(s) == ["PhaseLoading"]
    assert not standing(s, Kind.GROUP, "a", READY).never
    with_status(s, phase="failed", reason="spawn-failed", message="no such file")
    found = standing(s, Kind.GROUP, "a", READY)
    assert found.never and "no such file" in found.why
    del s.node_leases["n"]
    assert names(s)[0] == "OwnerNotHeard"
    assert standing(s, Kind.GROUP, "a", WaitCondition("Live")).why == "its daemon is not responding"


def test_what_nobody_knows_is_neither_true_nor_false() -> None:
    s = snapshot()
    live = WaitCondition("Live")
    dead = WaitCondition("Live", False)
    for status, met in (("True", (True, False)), ("False", (False, True)), ("Unknown", (False, False))):
        with_status(s, conditions=[Condition(type="Live", status=status, reason="Asked", since=AT)])
        assert (standing(s, Kind.GROUP, "a", live).met, standing(s, Kind.GROUP, "a", dead).met) == met
    with_status(s, conditions=[])
    assert not standing(s, Kind.GROUP, "a", dead).met
    del s.node_leases["n"]
    assert not standing(s, Kind.GROUP, "a", dead).met


def test_drained_is_when_nothing_of_it_runs() -> None:
    s = snapshot()
    s.holds["a"] = Hold(group="a", intent="i1", by="group/a", state="draining", actor="amy", at=AT)
    with_endpoint(s, state="draining")
    assert not standing(s, Kind.GROUP, "a", WaitCondition("drained")).met
    assert names(s) == ["Draining"]
    del s.endpoints["a"]
    s.holds["a"] = msgspec.structs.replace(s.holds["a"], state="drained")
    with_status(s, phase="idle")
    assert standing(s, Kind.GROUP, "a", WaitCondition("drained")).met
    assert names(s) == ["Drained"]
    s.node_specs["n"] = NodeSpec(cordoned=True, drain="i1")
    assert standing(s, Kind.NODE, "n", WaitCondition("drained")).met
    assert not standing(s, Kind.NODE, "n", READY).met


def test_a_group_is_deleted_when_it_is_neither_wanted_nor_there() -> None:
    s = snapshot()
    deleted = WaitCondition("deleted")
    assert not standing(s, Kind.GROUP, "a", deleted).met
    del s.groups["a"]
    assert standing(s, Kind.GROUP, "a", deleted).why == "its spec is deleted, but it is still ready"
    s.group_status["a"] = GroupStatus(group="a", node="n", phase="idle")
    assert standing(s, Kind.GROUP, "a", deleted).met
    assert standing(s, Kind.NODE, "nobody", deleted).met


def test_a_later_generation_can_be_asked_for() -> None:
    s = snapshot()
    have = s.endpoints["a"].generation
    assert standing(s, Kind.GROUP, "a", WaitCondition("Ready", generation=have)).met
    assert not standing(s, Kind.GROUP, "a", WaitCondition("Ready", generation=have + 1)).met


def test_only_what_the_kind_has_can_be_waited_for() -> None:
    assert parse("condition=Ready", Kind.POOL) == READY
    assert parse("condition=Ready=False", Kind.GROUP) == WaitCondition("Ready", False)
    assert parse("condition=Live=true", Kind.GROUP) == WaitCondition("Live")
    assert parse("drained", Kind.NODE) == WaitCondition("drained")
    for text, kind in (
        ("condition=Redy", Kind.GROUP), ("condition=Live", Kind.NODE), ("drained", Kind.POOL), ("condition", Kind.NODE),
        ("condition=Ready=maybe", Kind.NODE), ("condition=Ready", Kind.STREAM), ("gone", Kind.GROUP),
    ):  # fmt: skip
        with pytest.raises(UsageError):
            parse(text, kind)
