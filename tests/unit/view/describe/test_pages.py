"""`describe` pages give each state's meaning, cause and next step, and tolerate incomplete data."""

from dataclasses import replace

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from infctl.domain.group.machine import Phase as GroupPhase
from infctl.domain.request.events import ErrorType
from infctl.domain.request.machine import TERMINAL as TERMINAL_PHASES
from infctl.domain.request.machine import Phase as RequestPhase
from infctl.store.records.cluster import (
    Condition,
    EventRecord,
    FaultNotice,
    Generation,
    Host,
    KnownAnswer,
    NodeSpec,
    Suspicion,
    Voice,
)
from infctl.view.describe import context as look
from infctl.view.describe import group, stream
from infctl.view.describe.context import MAX_EVENTS, PageContext, count
from infctl.view.describe.registry import DESCRIBE
from infctl.view.documents.build import documents
from infctl.view.kinds import Kind
from infctl.view.tones import Tone
from tests.unit.view.describe.healthy_group import AT, LAUNCH, NOW, healthy_snapshot, page, page_text


def test_a_healthy_cluster_needs_nothing() -> None:
    for kind, name in (
        (Kind.NODE, "n"), (Kind.GROUP, "a"), (Kind.ENDPOINT, "a"), (Kind.GATEWAY, "g"), (Kind.STREAM, "r"),
    ):  # fmt: skip
        description = page(healthy_snapshot(), kind, name)
        assert (description.tone, description.next) == (Tone.GOOD, []), kind
    pool = page(healthy_snapshot(), Kind.POOL, "p")
    assert [step.text[:17] for step in pool.next] == ["There is no spare"]


def test_pages_cover_every_machine_phase() -> None:
    assert set(group.MEANS) == {*(str(p) for p in GroupPhase), "draining", "drained", "suspect", "unfit", "unpublished"}
    assert set(stream.MEANS) == {str(p) for p in RequestPhase}
    assert {str(p) for p in TERMINAL_PHASES} == look.TERMINAL
    assert set(stream.ERROR_MEANINGS) <= {str(e) for e in ErrorType}


@pytest.mark.parametrize("phase", [p for p in GroupPhase if p is not GroupPhase.READY])
def test_unready_phase_has_meaning_and_next_step(phase: GroupPhase) -> None:
    snapshot = healthy_snapshot()
    status = msgspec.structs.replace(
        snapshot.group_status["a"], phase=str(phase), reason="process-exited", message="signal 9"
    )
    snapshot.group_status["a"] = status
    del snapshot.endpoints["a"]
    description = page(snapshot, Kind.GROUP, "a")
    assert description.state == str(phase).capitalize()
    assert description.tone is not Tone.GOOD
    assert description.why == f"{group.MEANS[str(phase)]}; process-exited: signal 9"
    assert description.next


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({"phase": "failed", "reason": "canary-failed"}, "It starts again only after a spec change"),
        ({"phase": "failed", "reason": "canary-failed"}, "revision and engine. $ infctl describe pool/p"),
        ({"phase": "backoff"}, "It restarts automatically"),
        ({"phase": "backoff"}, f"logs/{LAUNCH}.log under the daemon's stateDir on n"),
        ({"phase": "loading"}, "Starting: loading for 1m00s, timeout 15m00s without progress. $ infctl get events"),
        ({"phase": "canary"}, "Starting: canary for 1m00s, timeout 1m00s."),
    ],
)  # fmt: skip
def test_a_group_that_does_not_serve_says_what_to_do(change: dict[str, str], expected: str) -> None:
    snapshot = healthy_snapshot()
    snapshot.group_status["a"] = msgspec.structs.replace(snapshot.group_status["a"], **change)
    del snapshot.endpoints["a"]
    assert expected in page_text(page(snapshot, Kind.GROUP, "a"))


def test_unfit_group_explains_routing() -> None:
    snapshot = healthy_snapshot()
    condition = Condition(type="Ready", status="False", reason="WrongAnswer", message="7 for 9", since=AT)
    snapshot.group_status["a"] = msgspec.structs.replace(
        snapshot.group_status["a"], reason="WrongAnswer", message="7 for 9", conditions=[condition]
    )
    snapshot.endpoints["a"] = msgspec.structs.replace(snapshot.endpoints["a"], state="unfit")
    description = page(snapshot, Kind.GROUP, "a")
    assert (description.state, description.tone) == ("Unfit", Tone.WARN)
    assert "new ones go elsewhere; WrongAnswer: 7 for 9" in description.why
    assert "returns it to routing" in page_text(description)
    endpoint = page(snapshot, Kind.ENDPOINT, "a")
    assert (endpoint.state, endpoint.tone) == ("Unfit", Tone.WARN)
    assert endpoint.why.startswith("not accepting new requests")
    snapshot.endpoints["a"] = msgspec.structs.replace(snapshot.endpoints["a"], state="suspect")
    assert page(snapshot, Kind.ENDPOINT, "a").why.startswith("accepts new requests only as a last resort")


def test_the_hint_of_a_status_is_a_sentence_of_the_page() -> None:
    snapshot = healthy_snapshot()
    hint = "`infctl restart group/a` or a changed specification starts it again"
    snapshot.group_status["a"] = msgspec.structs.replace(snapshot.group_status["a"], phase="failed", hint=hint)
    assert f"{hint}." in page_text(page(snapshot, Kind.GROUP, "a"))


def test_lost_node_marks_pages_stale() -> None:
    snapshot = healthy_snapshot()
    del snapshot.node_leases["n"]
    node = page(snapshot, Kind.NODE, "n")
    description = page(snapshot, Kind.GROUP, "a")
    pool = page(snapshot, Kind.POOL, "p")
    assert "expires with its lease. $ infctl describe node/n" in page_text(page(snapshot, Kind.ENDPOINT, "a"))
    assert (node.state, node.tone) == ("NotResponding", Tone.BAD)
    assert "systemctl status infctl-noded" in page_text(node)
    assert (description.state, description.tone) == ("Ready?", Tone.BAD)
    assert description.why == "last known state; node/n is not responding"
    assert "$ infctl describe node/n" in page_text(description)
    assert "a Ready? node not responding" in page_text(pool)
    del snapshot.endpoints["a"]
    assert [x.command for x in page(snapshot, Kind.POOL, "p").next] == ["infctl describe node/n"]


def test_missing_endpoint_is_bad() -> None:
    snapshot = healthy_snapshot()
    del snapshot.endpoints["a"]
    description = page(snapshot, Kind.GROUP, "a")
    assert (description.tone, description.why) == (Tone.BAD, "its endpoint is not in etcd, so no request reaches it")
    assert page(snapshot, Kind.POOL, "p").state == "NotReady"
    assert "pool/p has fewer ready groups than it needs" in page_text(description)


def test_ignored_endpoint_gives_reason() -> None:
    snapshot = healthy_snapshot()
    snapshot.generations["a"] = Generation(generation=3, launch="a-newer", owner="n", at=AT)
    description = page(snapshot, Kind.ENDPOINT, "a")
    assert (description.tone, description.why) == (
        Tone.BAD,
        "but its generation 2 is superseded by 3; gateways ignore it",
    )
    snapshot = healthy_snapshot()
    snapshot.faults[("a", LAUNCH)] = FaultNotice(
        fault_id="f", group="a", launch=LAUNCH, generation=2, reason="hang", at=AT
    )
    assert f"but launch {LAUNCH} has ended (hang); gateways ignore it" in page_text(page(snapshot, Kind.ENDPOINT, "a"))
    snapshot = healthy_snapshot()
    snapshot.endpoints["a"] = msgspec.structs.replace(snapshot.endpoints["a"], state="draining")
    assert page(snapshot, Kind.ENDPOINT, "a").tone is Tone.WARN


def test_suspicion_appears_on_related_pages() -> None:
    snapshot = healthy_snapshot()
    snapshot.suspicions[("a", LAUNCH, "g")] = Suspicion(
        group="a", launch=LAUNCH, gateway="g", kind="eof", why="cut", at=AT
    )
    assert "Check the network between them." in page_text(page(snapshot, Kind.GROUP, "a"))
    assert "g eof 1m00s ago cut" in page_text(page(snapshot, Kind.ENDPOINT, "a"))
    assert f"Its requests to {LAUNCH} failed. $ infctl describe group/a" in page_text(page(snapshot, Kind.GATEWAY, "g"))
    snapshot.generations["a"] = Generation(generation=3, launch="a-newer", owner="n", at=AT)
    assert page(snapshot, Kind.GATEWAY, "g").next == []


def test_gateways_that_are_silent_or_behind() -> None:
    snapshot = healthy_snapshot()
    snapshot.gateways["g"] = msgspec.structs.replace(snapshot.gateways["g"], updated_at=AT, stats={"admin": "http://x"})
    description = page(snapshot, Kind.GATEWAY, "g")
    assert (description.state, description.tone) == ("Silent", Tone.WARN)
    assert "$ curl http://x/v1/status" in page_text(description)
    snapshot = healthy_snapshot()
    snapshot.gateways["g"] = msgspec.structs.replace(snapshot.gateways["g"], snapshot_age_ms=61_000.0)
    assert "but its routing table is 1m01s old" in page_text(page(snapshot, Kind.GATEWAY, "g"))


@pytest.mark.parametrize("error", list(stream.ERROR_MEANINGS))
def test_a_stream_that_failed_says_what_its_error_means(error: str) -> None:
    snapshot = healthy_snapshot()
    snapshot.streams["r"] = msgspec.structs.replace(
        snapshot.streams["r"], state="FAILED", error=f"{error}: because", updated_at=AT
    )
    description = page(snapshot, Kind.STREAM, "r")
    assert (description.tone, description.why) == (Tone.BAD, f"{error}: because")
    assert stream.ERROR_MEANINGS[error] in page_text(description)
    assert "ended 1m00s ago" in page_text(description)
    assert "$ infctl describe group/a" in page_text(description)


def test_a_stream_without_its_gateway_or_a_worker() -> None:
    snapshot = healthy_snapshot()
    snapshot.gateways.clear()
    snapshot.streams["r"] = msgspec.structs.replace(snapshot.streams["r"], state="MIGRATING")
    text = page_text(page(snapshot, Kind.STREAM, "r"))
    assert "Owner: gateway/g, not responding" in text
    assert "only if its client reconnects" in text
    assert "It needs a ready group in pool/p. $ infctl describe pool/p" in text
    assert "deadline in 5m00s" in text


def test_a_stream_shows_the_fault_that_moved_it() -> None:
    snapshot = healthy_snapshot()
    snapshot.streams["r"] = msgspec.structs.replace(snapshot.streams["r"], migrations=1)
    snapshot.events["e2"] = EventRecord(
        at=AT, kind="stream.migrating", subject="stream/r", actor="gateway/g", fault_id="f"
    )
    snapshot.events["e1"] = EventRecord(
        at=AT,
        kind="fault.written",
        subject="group/b",
        actor="node/n",
        reason="process-exited",
        fault_id="f",
        message="x",
    )
    snapshot.events["e3"] = EventRecord(
        at=AT, kind="fault.written", subject="group/c", actor="node/n", fault_id="other"
    )
    assert [(e.kind, e.text) for e in page(snapshot, Kind.STREAM, "r").events] == [
        ("fault.written", "group/b: process-exited: x (node/n)"),
        ("stream.migrating", "(gateway/g)"),
    ]


def test_stream_shows_notice_written_after_migration() -> None:
    snapshot = healthy_snapshot()
    for n, (kind, subject, launch) in enumerate((
        ("launch.claimed", "group/b", "b-old"), ("worker.suspected", "group/b", "b-old"),
        ("stream.migrating", "stream/r", "b-old"), ("fault.written", "group/b", "b-old"),
        ("fault.written", "group/b", "b-older"), ("stream.resumed", "stream/r", LAUNCH),
        ("worker.suspected", "group/a", LAUNCH),
    )):  # fmt: skip
        snapshot.events[f"e{n}"] = EventRecord(
            at=AT, kind=kind, subject=subject, actor="node/n", fields={"launch": launch}
        )
    assert [e.kind for e in page(snapshot, Kind.STREAM, "r").events] == [
        "worker.suspected", "stream.migrating", "fault.written", "stream.resumed",
    ]  # fmt: skip


def test_only_the_last_events_are_shown_oldest_first() -> None:
    snapshot = healthy_snapshot()
    for i in reversed(range(MAX_EVENTS + 5)):
        snapshot.events[f"e{i:02}"] = EventRecord(
            at=f"2026-01-02T03:00:{i:02}.000Z", kind="k", subject="group/a", actor="node/n"
        )
    description = page(snapshot, Kind.GROUP, "a")
    assert [e.at for e in description.events] == [f"03:00:{i:02}.000" for i in range(5, MAX_EVENTS + 5)]
    assert description.earlier == 5


def test_mixed_revisions_and_tokenizers_are_reported() -> None:
    snapshot = healthy_snapshot()
    snapshot.groups["b"] = msgspec.structs.replace(snapshot.groups["a"], name="b")
    snapshot.endpoints["b"] = msgspec.structs.replace(
        snapshot.endpoints["a"], group="b", revision="r2", tokenizer_digest="d2"
    )
    text = page_text(page(snapshot, Kind.POOL, "p"))
    assert "streams migrate only within a revision" in text
    assert "only between groups with the same tokenizer" in text


def test_suggested_commands_are_quoted() -> None:
    snapshot = healthy_snapshot()
    name = "x; rm -rf ~"
    snapshot.groups[name] = msgspec.structs.replace(snapshot.groups["a"], name=name)
    assert [step.command for step in page(snapshot, Kind.POOL, "p").next if step.command] == [
        f"infctl describe 'group/{name}'"
    ]


def test_pool_shows_source_of_known_answer() -> None:
    snapshot = healthy_snapshot()
    snapshot.answers["p"] = KnownAnswer(revision="r", input_ids=[1], output_ids=[2], recorded_by="node/n")

    def answer_source() -> str:
        page = DESCRIBE[Kind.POOL](PageContext(snapshot, NOW), "p")
        return next(text for label, text in page.facts if label == "Known answer").split(", of revision")[0]

    assert answer_source() == "provisional"
    a, b = (Voice(group=g, output_ids=[2]) for g in "ab")
    snapshot.answers["p"] = msgspec.structs.replace(snapshot.answers["p"], voices=[a])
    assert answer_source() == "provisional, from a only"
    snapshot.answers["p"] = msgspec.structs.replace(snapshot.answers["p"], voices=[b, a], confirmed=True)
    assert answer_source() == "confirmed by a and b"
    snapshot.answers["p"] = msgspec.structs.replace(snapshot.answers["p"], by_operator=True, refused=[a])
    assert answer_source() == "set by an operator"
    page = DESCRIBE[Kind.POOL](PageContext(snapshot, NOW), "p")
    assert any(step.text.startswith("a returned a different canary answer.") for step in page.next)


def test_a_group_says_its_sizes_role_and_gpus() -> None:
    snapshot = healthy_snapshot()
    hosts = [Host(node="n", gpus=["0", "1"]), Host(node="m", gpus=["2", "3"])]
    snapshot.groups["a"] = msgspec.structs.replace(snapshot.groups["a"], pp=2, ep=2, role="decode", hosts=hosts)
    facts = dict(DESCRIBE[Kind.GROUP](PageContext(snapshot, NOW), "a").facts)
    assert "TP 2 PP 2 EP 2 decode" in facts["Engine"]
    assert facts["Ranks"].startswith("4 expected")
    (table,) = (table for table in page(snapshot, Kind.GROUP, "a").tables if table.title == "Hosts")
    assert [(row[0], row[5]) for row in table.rows] == [("n", "0, 1"), ("m", "2, 3")]
    single_host = replace(snapshot, groups={"a": msgspec.structs.replace(snapshot.groups["a"], hosts=hosts[:1])})
    assert dict(page(single_host, Kind.GROUP, "a").facts)["GPUs"] == "n: 0, 1"
    snapshot.node_specs["m"] = NodeSpec()
    node_page = DESCRIBE[Kind.NODE](PageContext(snapshot, NOW), "m")
    assert any(row[0] == "a" for table in node_page.tables for row in table.rows)


def test_counts() -> None:
    assert [count(n, "stream") for n in range(3)] == ["no streams", "1 stream", "2 streams"]
    assert count(2, "process", "processes") == "2 processes"


PARTS = ("node_leases", "node_status", "node_specs", "pools", "answers", "groups", "spec_revisions", "group_status",
         "generations", "launches", "endpoints", "faults", "suspicions", "streams", "gateways", "events")  # fmt: skip


@given(st.sets(st.sampled_from(PARTS)), st.sampled_from(list(GroupPhase)), st.sampled_from(list(RequestPhase)))
def test_pages_tolerate_missing_records(missing: set[str], phase: GroupPhase, state: RequestPhase) -> None:
    snapshot = healthy_snapshot()
    snapshot.node_specs["n"] = NodeSpec(cordoned=True, reason="fan", actor="amy")
    snapshot.answers["p"] = KnownAnswer(revision="r", input_ids=[1], output_ids=[2])
    snapshot.faults[("a", "a-old")] = FaultNotice(fault_id="f", group="a", launch="a-old", generation=1, reason="hang")
    snapshot.suspicions[("a", LAUNCH, "g")] = Suspicion(group="a", launch=LAUNCH, gateway="g", kind="eof")
    snapshot.events["e"] = EventRecord(at="then", kind="k", subject="s", actor="", fields={"a": [1, None]})
    snapshot.group_status["a"] = msgspec.structs.replace(snapshot.group_status["a"], phase=str(phase), updated_at="")
    snapshot.streams["r"] = msgspec.structs.replace(
        snapshot.streams["r"], state=str(state), deadline_at="", started_at=""
    )
    snapshot = replace(snapshot, **{name: {} for name in missing})
    for kind in Kind:
        for document in documents(snapshot, kind):
            description = DESCRIBE[kind](PageContext(snapshot, NOW), document["metadata"]["name"])
            assert description.address.startswith(f"{kind}/")
            assert description.tone is not Tone.BAD or description.why
