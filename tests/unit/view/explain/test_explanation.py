"""`infctl explain` states only what stored records show, each with its time."""

import msgspec
import pytest

from infctl.store.records.cluster import EndpointRecord, EventRecord, FaultNotice, NodeSpec, Suspicion
from infctl.store.records.gpus import FindingRecord, GpuRecord
from infctl.store.records.intents import Intent
from infctl.view.describe.context import PageContext
from infctl.view.explain import pages
from infctl.view.explain.explanation import Explanation
from infctl.view.explain.stream import stream
from infctl.view.state.snapshot import Snapshot
from infctl.view.tones import Tone
from tests.unit.view.describe.healthy_group import AT, LAUNCH, NOW, healthy_snapshot, page_text

LATER = "2026-01-02T03:04:30.000Z"


def explain_stream(snapshot: Snapshot, **fields: object) -> Explanation:
    snapshot.streams["r"] = msgspec.structs.replace(snapshot.streams["r"], **fields)
    return stream(PageContext(snapshot, NOW), "r")


def event(kind: str, at: str, launch: str, message: str = "", fault: str = "", **fields: object) -> EventRecord:
    return EventRecord(at=at, kind=kind, subject="stream/r", actor="gateway/g", fault_id=fault, message=message,
                       fields={"launch": launch, **fields})  # fmt: skip


def add_group(snapshot: Snapshot, group: str, **fields: object) -> None:
    """One more group of the pool, ready but for what is given."""
    snapshot.groups[group] = msgspec.structs.replace(snapshot.groups["a"], name=group)
    snapshot.endpoints[group] = msgspec.structs.replace(
        snapshot.endpoints["a"], group=group, launch=f"{group}-1", context_length=4096, **fields
    )


def test_a_healthy_cluster_has_nothing_to_explain() -> None:
    for explanation in (
        pages.endpoint(PageContext(healthy_snapshot(), NOW), "a"),
        pages.node(PageContext(healthy_snapshot(), NOW), "n"),
    ):
        assert (explanation.page.tone, explanation.page.next, explanation.signals) == (Tone.GOOD, [], [])


def test_unroutable_endpoint_lists_signal() -> None:
    snapshot = healthy_snapshot()
    snapshot.faults[("a", LAUNCH)] = FaultNotice(
        fault_id="f1",
        group="a",
        launch=LAUNCH,
        generation=2,
        reason="hang",
        evidence="no token for 2 s",
        by="node/n",
        at=AT,
    )
    explanation = pages.endpoint(PageContext(snapshot, NOW), "a")
    assert (explanation.page.state, explanation.page.tone) == ("NotRoutable", Tone.BAD)
    (row,) = explanation.page.tables[0].rows
    assert row == ("Fault", "03:04:00 (1m00s ago)", "node/n", "the next launch passes its canary",
                   f"launch {LAUNCH} has ended: hang: no token for 2 s")  # fmt: skip
    assert [step.command for step in explanation.page.next] == ["infctl events --fault f1"]
    assert [signal.since for signal in explanation.document().status.signals] == [AT]


def test_node_lists_cordon_and_held_gpus() -> None:
    snapshot = healthy_snapshot()
    snapshot.node_specs["n"] = NodeSpec(cordoned=True, reason="fan", actor="amy@ops")
    snapshot.intents["i"] = Intent(intent="i", kind="cordon", target="node/n", actor="amy@ops", at=AT)
    gpu = GpuRecord(
        name="gpu-1", pci="0", index=3, state="lost", reason="xid-79", held=True, since=LATER, action="Reboot."
    )
    finding = FindingRecord(id="f", key="fabric", fault_class="reboot", evidence="no fabric", first_at=AT)
    snapshot.node_status["n"] = msgspec.structs.replace(snapshot.node_status["n"], gpus=[gpu], gpu_findings=[finding])
    explanation = pages.node(PageContext(snapshot, NOW), "n")
    assert [(signal.name, signal.since, signal.clears) for signal in explanation.signals] == [
        ("Cordoned", AT, "it is uncordoned"), ("GpuHeld", LATER, "Reboot."), ("fabric", AT, "the finding is cleared"),
    ]  # fmt: skip
    del snapshot.node_leases["n"], snapshot.endpoints["a"]
    explanation = pages.node(PageContext(snapshot, NOW), "n")
    assert (explanation.page.state, explanation.signals[0].name) == ("NotResponding", "NotHeard")
    assert "a OwnerNotHeard" in page_text(explanation.page)


def test_migration_shows_source_reason_and_stall() -> None:
    snapshot = healthy_snapshot()
    snapshot.events |= {
        "e1": event("stream.migrating", AT, "b-1", "fault at token 40: hang (f1)", "f1", committed=40),
        "e2": event("stream.resumed", LATER, LAUNCH, frozen_ms=812.0, prefill_ms=200.0),
        "e3": event("stream.moving", LATER, LAUNCH, "by a drain at token 60", committed=60),
    }
    explanation = explain_stream(snapshot, migrations=1)
    first, second = explanation.moves
    assert (first.left, first.to, first.at_token, first.fault_id) == ("b-1", LAUNCH, 40, "f1")
    assert (first.stood_still_seconds, first.prefill_seconds) == (0.812, 0.2)
    assert (second.left, second.to) == (LAUNCH, None)
    assert explanation.page.why.startswith("migrating since 03:04:30 (30s ago): planned migration by a drain")
    assert "infctl events --fault f1" in [step.command for step in explanation.page.next]


def test_unmigrated_stream_gives_reason() -> None:
    assert explain_stream(healthy_snapshot()).page.why == "never migrated: its launch has no fault notice"
    snapshot = healthy_snapshot()
    snapshot.suspicions[("a", LAUNCH, "g")] = Suspicion(group="a", launch=LAUNCH, gateway="g", kind="reset")
    assert explain_stream(snapshot).page.why == "not migrated: g suspects its launch, but there is no fault notice"
    snapshot.faults[("a", LAUNCH)] = FaultNotice(fault_id="f", group="a", launch=LAUNCH, generation=2, reason="hang")
    assert explain_stream(snapshot).page.why == "its launch ended (hang), and it has not migrated"
    assert explain_stream(snapshot, state="COMPLETED").page.why == "it ended before its launch did"
    assert explain_stream(snapshot, state="FAILED", error="not_recoverable: x").page.why == "not_recoverable: x"
    assert "have expired" in explain_stream(healthy_snapshot(), migrations=2).page.why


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
def test_candidates_follow_routing_rules(fields: dict[str, object], why: str) -> None:
    snapshot = healthy_snapshot()
    add_group(snapshot, "b", **fields)
    explanation = explain_stream(snapshot, revision="r", tokenizer_digest="d")
    (table,) = [table for table in explanation.page.tables if table.title == "Candidate groups"]
    assert table.rows == (("a", "no", "the stream is already there"), ("b", "no" if fields else "yes", why))


def test_exact_stream_needs_same_deterministic_engine() -> None:
    snapshot = healthy_snapshot()
    add_group(snapshot, "b")
    assert isinstance(snapshot.endpoints["b"], EndpointRecord)
    assert "not declared deterministic" in page_text(explain_stream(snapshot, contract="exact").page)
    snapshot.endpoints["b"] = msgspec.structs.replace(snapshot.endpoints["b"], deterministic=True, engine_version="2")
    assert "different engine: version 2, not 1" in page_text(
        explain_stream(snapshot, contract="exact", engine_version="1").page
    )
    assert "too short" in page_text(explain_stream(snapshot, contract="continuable", prompt_tokens=5000).page)
