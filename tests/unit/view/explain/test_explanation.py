"""`infctl explain` states only what stored records show, each with its time."""

from __future__ import annotations

import msgspec
import pytest

from infctl.store.gpu_records import FindingRecord, GpuRecord
from infctl.store.intent_records import Intent
from infctl.store.records import EndpointRecord, EventRecord, FaultNotice, NodeSpec, Suspicion
from infctl.view.describe.context import PageContext
from infctl.view.explain import pages
from infctl.view.explain.explanation import Explanation
from infctl.view.explain.stream import stream
from infctl.view.state.snapshot import Snapshot
from infctl.view.tones import Tone
from tests.unit.view.describe.test_pages import AT, LAUNCH, NOW, snapshot, told

LATER = "2026-01-02T03:04:30.000Z"


def of_stream(s: Snapshot, **fields: object) -> Explanation:
    s.streams["r"] = msgspec.structs.replace(s.streams["r"], **fields)
    return stream(PageContext(s, NOW), "r")


def event(kind: str, at: str, launch: str, message: str = "", fault: str = "", **fields: object) -> EventRecord:
    return EventRecord(at=at, kind=kind, subject="stream/r", actor="gateway/g", fault_id=fault, message=message,
                       fields={"launch": launch, **fields})  # fmt: skip


def other(s: Snapshot, group: str, **fields: object) -> None:
    """One more group of the pool, ready but for what is given."""
    s.groups[group] = msgspec.structs.replace(s.groups["a"], name=group)
    s.endpoints[group] = msgspec.structs.replace(
        s.endpoints["a"], group=group, launch=f"{group}-1", context_length=4096, **fields
    )


def test_a_healthy_cluster_has_nothing_to_explain() -> None:
    for found in (pages.endpoint(PageContext(snapshot(), NOW), "a"), pages.node(PageContext(snapshot(), NOW), "n")):
        assert (found.page.tone, found.page.next, found.signals) == (Tone.GOOD, [], [])


def test_an_endpoint_that_is_out_names_the_fact_its_time_and_what_clears_it() -> None:
    s = snapshot()
    s.faults[("a", LAUNCH)] = FaultNotice(fault_id="f1", group="a", launch=LAUNCH, generation=2, reason="hang",
                                          evidence="no token for 2 s", by="node/n", at=AT)  # fmt: skip
    found = pages.endpoint(PageContext(s, NOW), "a")
    assert (found.page.state, found.page.tone) == ("NotRoutable", Tone.BAD)
    (row,) = found.page.tables[0].rows
    assert row == ("Fault", "03:04:00 (1m00s ago)", "node/n", "the next launch passes its canary",
                   f"launch {LAUNCH} has ended: hang: no token for 2 s")  # fmt: skip
    assert [step.command for step in found.page.next] == ["infctl events --fault f1"]
    assert [one.since for one in found.document().status.signals] == [AT]


def test_a_node_names_who_closed_it_and_what_its_gpus_are_held_for() -> None:
    s = snapshot()
    s.node_specs["n"] = NodeSpec(cordoned=True, reason="fan", actor="amy@ops")
    s.intents["i"] = Intent(intent="i", kind="cordon", target="node/n", actor="amy@ops", at=AT)
    gpu = GpuRecord(
        name="gpu-1", pci="0", index=3, state="lost", reason="xid-79", held=True, since=LATER, action="Reboot."
    )
    finding = FindingRecord(id="f", key="fabric", fault_class="reboot", evidence="no fabric", first_at=AT)
    s.node_status["n"] = msgspec.structs.replace(s.node_status["n"], gpus=[gpu], gpu_findings=[finding])
    found = pages.node(PageContext(s, NOW), "n")
    assert [(one.name, one.since, one.clears) for one in found.signals] == [
        ("Cordoned", AT, "it is uncordoned"), ("GpuHeld", LATER, "Reboot."), ("fabric", AT, "the finding is cleared"),
    ]  # fmt: skip
    del s.node_leases["n"], s.endpoints["a"]
    found = pages.node(PageContext(s, NOW), "n")
    assert (found.page.state, found.signals[0].name) == ("NotResponding", "NotHeard")
    assert "a OwnerNotHeard" in told(found.page)


def test_a_stream_that_moved_says_from_where_why_and_how_long_it_stood_still() -> None:
    s = snapshot()
    s.events |= {
        "e1": event("stream.migrating", AT, "b-1", "fault at token 40: hang (f1)", "f1", committed=40),
        "e2": event("stream.resumed", LATER, LAUNCH, frozen_ms=812.0, prefill_ms=200.0),
        "e3": event("stream.moving", LATER, LAUNCH, "by a drain at token 60", committed=60),
    }
    found = of_stream(s, migrations=1)
    first, second = found.moves
    assert (first.left, first.to, first.at_token, first.fault_id) == ("b-1", LAUNCH, 40, "f1")
    assert (first.stood_still_seconds, first.prefill_seconds) == (0.812, 0.2)
    assert (second.left, second.to) == (LAUNCH, None)
    assert found.page.why.startswith("migrating since 03:04:30 (30s ago): planned migration by a drain")
    assert "infctl events --fault f1" in [step.command for step in found.page.next]


def test_a_stream_that_stayed_says_which_record_is_missing_for_a_move() -> None:
    assert of_stream(snapshot()).page.why == "never migrated: its launch has no fault notice"
    s = snapshot()
    s.suspicions[("a", LAUNCH, "g")] = Suspicion(group="a", launch=LAUNCH, gateway="g", kind="reset")
    assert of_stream(s).page.why == "not migrated: g suspects its launch, but there is no fault notice"
    s.faults[("a", LAUNCH)] = FaultNotice(fault_id="f", group="a", launch=LAUNCH, generation=2, reason="hang")
    assert of_stream(s).page.why == "its launch ended (hang), and it has not migrated"
    assert of_stream(s, state="COMPLETED").page.why == "it ended before its launch did"
    assert of_stream(s, state="FAILED", error="not_recoverable: x").page.why == "not_recoverable: x"
    assert "have expired" in of_stream(snapshot(), migrations=2).page.why


@pytest.mark.parametrize(
    ("fields", "why"),
    [
        ({}, "-"),
        ({"revision": "r2"}, "different weights: revision r2, not r"),
        ({"tokenizer_digest": "x"}, "different tokenizer"),
        ({"state": "unfit"}, "Unfit: its endpoint is unfit"),
        ({"role": "prefill"}, "HalfMissing: disaggregated serving needs a ready decode group for this model"),
    ],
)
def test_where_it_could_go_on_follows_the_rules_of_routing(fields: dict[str, object], why: str) -> None:
    s = snapshot()
    other(s, "b", **fields)
    found = of_stream(s, revision="r", tokenizer_digest="d")
    (table,) = [table for table in found.page.tables if table.title == "Candidate groups"]
    assert table.rows == (("a", "no", "the stream is already there"), ("b", "no" if fields else "yes", why))


def test_an_exact_stream_goes_only_where_the_same_tokens_follow() -> None:
    s = snapshot()
    other(s, "b")
    assert isinstance(s.endpoints["b"], EndpointRecord)
    assert "not declared deterministic" in told(of_stream(s, contract="exact").page)
    s.endpoints["b"] = msgspec.structs.replace(s.endpoints["b"], deterministic=True, engine_version="2")
    assert "different engine: version 2, not 1" in told(of_stream(s, contract="exact", engine_version="1").page)
    assert "too short" in told(of_stream(s, contract="continuable", prompt_tokens=5000).page)
