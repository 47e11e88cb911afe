"""Conditions of `infctl wait` are evaluated from records and name the record that decided them."""

import msgspec
import pytest

from infctl.domain.errors import UsageError
from infctl.store.records.cluster import Condition, FaultNotice, Generation, GroupStatus, NodeSpec, Suspicion
from infctl.store.records.intents import Hold
from infctl.view.explain.endpoint import signals
from infctl.view.explain.wait_condition import WaitCondition, evaluate, exists, parse
from infctl.view.kinds import Kind
from infctl.view.state.snapshot import Snapshot
from tests.unit.view.describe.healthy_group import AT, LAUNCH, healthy_snapshot

READY = WaitCondition("Ready")


def names(snapshot: Snapshot) -> list[str]:
    return [signal.name for signal in signals(snapshot, "a")]


def with_status(snapshot: Snapshot, **fields: object) -> None:
    snapshot.group_status["a"] = msgspec.structs.replace(snapshot.group_status["a"], **fields)


def with_endpoint(snapshot: Snapshot, **fields: object) -> None:
    snapshot.endpoints["a"] = msgspec.structs.replace(snapshot.endpoints["a"], **fields)


def test_healthy_group_has_no_signals() -> None:
    snapshot = healthy_snapshot()
    assert signals(snapshot, "a") == []
    for kind, name in ((Kind.GROUP, "a"), (Kind.ENDPOINT, "a"), (Kind.POOL, "p"), (Kind.NODE, "n")):
        assert exists(snapshot, kind, name) and evaluate(snapshot, kind, name, READY).met, kind
        assert not evaluate(snapshot, kind, name, WaitCondition("Ready", False)).met


def test_a_launch_that_is_over_or_replaced_serves_nobody() -> None:
    snapshot = healthy_snapshot()
    snapshot.faults[("a", LAUNCH)] = FaultNotice(
        fault_id="f1", group="a", launch=LAUNCH, generation=2, reason="hang", by="node/n", at=AT
    )
    (fault,) = signals(snapshot, "a")
    assert (fault.name, fault.since, fault.by) == ("Fault", AT, "node/n")
    snapshot = healthy_snapshot()
    snapshot.generations["a"] = Generation(generation=3, launch="a-other", owner="n", at=AT)
    assert names(snapshot) == ["Superseded"]


def test_only_operator_generation_is_fenced() -> None:
    snapshot = healthy_snapshot()
    snapshot.generations["a"] = Generation(generation=3, launch=LAUNCH, owner="n", at=AT)
    assert names(snapshot) == []
    snapshot.generations["a"] = Generation(generation=3, launch=LAUNCH, owner="@infctl", at=AT, fenced=True)
    assert [(signal.name, signal.by) for signal in signals(snapshot, "a")] == [("Fenced", "infctl")]


def test_halves_of_a_pair_serve_only_together() -> None:
    snapshot = healthy_snapshot()
    with_endpoint(snapshot, role="decode")
    assert names(snapshot) == ["HalfMissing"]
    assert not evaluate(snapshot, Kind.GROUP, "a", READY).met
    assert evaluate(snapshot, Kind.POOL, "p", READY).why == "0 ready, 1 needed"
    snapshot.endpoints["b"] = msgspec.structs.replace(snapshot.endpoints["a"], group="b", launch="b-1", role="prefill")
    assert names(snapshot) == []
    assert evaluate(snapshot, Kind.POOL, "p", READY).met
    snapshot.pools["p"] = msgspec.structs.replace(snapshot.pools["p"], min_ready=2)
    assert not evaluate(snapshot, Kind.POOL, "p", READY).met, "a pair is one worker"


def test_suspicion_does_not_block_ready() -> None:
    snapshot = healthy_snapshot()
    snapshot.suspicions[("a", LAUNCH, "gw")] = Suspicion(group="a", launch=LAUNCH, gateway="gw", kind="reset", at=AT)
    assert names(snapshot) == ["Suspected"]
    assert evaluate(snapshot, Kind.GROUP, "a", READY).met


@pytest.mark.parametrize("state", ["unfit", "suspect"])
def test_unhealthy_signal_has_reason_and_time(state: str) -> None:
    snapshot = healthy_snapshot()
    with_endpoint(snapshot, state=state)
    condition = Condition(type="Ready", status="False", reason="CanarySilent", since=AT)
    with_status(snapshot, reason="CanarySilent", message="no answer for 4 s", conditions=[condition])
    (signal,) = signals(snapshot, "a")
    assert (signal.name, signal.since, signal.clears) == ("CanarySilent", AT, "the engine responds to a canary")
    assert not evaluate(snapshot, Kind.GROUP, "a", READY).met


def test_without_an_endpoint_its_phase_says_why() -> None:
    snapshot = healthy_snapshot()
    del snapshot.endpoints["a"]
    with_status(snapshot, phase="loading")
    assert names(snapshot) == ["PhaseLoading"]
    assert evaluate(snapshot, Kind.GROUP, "a", READY).why == "its engine is loading the model"
    assert not evaluate(snapshot, Kind.GROUP, "a", READY).never
    with_status(snapshot, phase="failed", reason="spawn-failed", message="no such file")
    result = evaluate(snapshot, Kind.GROUP, "a", READY)
    assert result.never and "no such file" in result.why
    del snapshot.node_leases["n"]
    assert names(snapshot)[0] == "OwnerNotHeard"
    assert evaluate(snapshot, Kind.GROUP, "a", WaitCondition("Live")).why == "its daemon is not responding"


def test_unknown_condition_is_never_met() -> None:
    snapshot = healthy_snapshot()
    live = WaitCondition("Live")
    dead = WaitCondition("Live", False)
    for status, met in (("True", (True, False)), ("False", (False, True)), ("Unknown", (False, False))):
        with_status(snapshot, conditions=[Condition(type="Live", status=status, reason="Asked", since=AT)])
        assert (evaluate(snapshot, Kind.GROUP, "a", live).met, evaluate(snapshot, Kind.GROUP, "a", dead).met) == met
    with_status(snapshot, conditions=[])
    assert not evaluate(snapshot, Kind.GROUP, "a", dead).met
    del snapshot.node_leases["n"]
    assert not evaluate(snapshot, Kind.GROUP, "a", dead).met


def test_drained_is_when_nothing_of_it_runs() -> None:
    snapshot = healthy_snapshot()
    snapshot.holds["a"] = Hold(group="a", intent="i1", by="group/a", state="draining", actor="amy", at=AT)
    with_endpoint(snapshot, state="draining")
    assert not evaluate(snapshot, Kind.GROUP, "a", WaitCondition("drained")).met
    assert names(snapshot) == ["Draining"]
    del snapshot.endpoints["a"]
    snapshot.holds["a"] = msgspec.structs.replace(snapshot.holds["a"], state="drained")
    with_status(snapshot, phase="idle")
    assert evaluate(snapshot, Kind.GROUP, "a", WaitCondition("drained")).met
    assert names(snapshot) == ["Drained"]
    snapshot.node_specs["n"] = NodeSpec(cordoned=True, drain="i1")
    assert evaluate(snapshot, Kind.NODE, "n", WaitCondition("drained")).met
    assert not evaluate(snapshot, Kind.NODE, "n", READY).met


def test_deleted_waits_until_group_stops() -> None:
    snapshot = healthy_snapshot()
    deleted = WaitCondition("deleted")
    assert not evaluate(snapshot, Kind.GROUP, "a", deleted).met
    del snapshot.groups["a"]
    assert evaluate(snapshot, Kind.GROUP, "a", deleted).why == "its spec is deleted, but it is still ready"
    snapshot.group_status["a"] = GroupStatus(group="a", node="n", phase="idle")
    assert evaluate(snapshot, Kind.GROUP, "a", deleted).met
    assert evaluate(snapshot, Kind.NODE, "nobody", deleted).met


def test_a_later_generation_can_be_asked_for() -> None:
    snapshot = healthy_snapshot()
    generation = snapshot.endpoints["a"].generation
    assert evaluate(snapshot, Kind.GROUP, "a", WaitCondition("Ready", generation=generation)).met
    assert not evaluate(snapshot, Kind.GROUP, "a", WaitCondition("Ready", generation=generation + 1)).met


def test_conditions_depend_on_kind() -> None:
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
