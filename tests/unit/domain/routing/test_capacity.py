"""Whether the surviving groups can absorb a loss: slots, KV cache, prefill rates and unrecoverable streams."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from infctl.domain.errors import NotFound
from infctl.domain.routing.moves.capacity import LostStream, Survivor, absorb
from infctl.domain.routing.moves.headroom import GroupUsage, Headroom, headroom
from infctl.store.keys import Keys
from infctl.store.records.cluster import NodeStatus
from infctl.store.records.gateways import GatewayRecord, LaunchLoad
from infctl.view.reports.capacity import Loss, each_loss, plan, worst_first
from infctl.view.state.snapshot import Snapshot
from tests.unit.view.snapshots import put, serving_snapshot, stream

K = Keys()


def lost_stream(stream: str, tokens: int, *able: str) -> LostStream:
    return LostStream(stream, tokens, frozenset(able))


def test_slowest_group_determines_time() -> None:
    estimate = absorb(
        [lost_stream("1", 1000, "a"), lost_stream("2", 3000, "b")],
        [Survivor("a", 9, rate=100.0), Survivor("b", 9, rate=1000.0)],
    )
    assert (estimate.seconds, estimate.streams, estimate.tokens) == (12.5, 2, 4000)


def test_constrained_streams_go_first() -> None:
    estimate = absorb(
        [lost_stream("1", 10, "a", "b"), lost_stream("2", 10, "a")],
        [Survivor("a", 1, rate=9.0), Survivor("b", 1, rate=1.0)],
    )
    assert (estimate.left, estimate.streams) == ({}, 2)


def test_unplaced_streams_have_reasons() -> None:
    estimate = absorb(
        [
            lost_stream("1", 50, "a"),
            lost_stream("2", 60, "a"),
            lost_stream("3", 10, "a"),
            lost_stream("4", 1),
            LostStream("5", 1, bound="grammar"),
        ],
        [Survivor("a", places=1, room=55)],
    )
    assert estimate.bound == {"grammar": 1}
    assert sum(estimate.left.values()) == 3
    assert (estimate.streams, estimate.seconds) == (1, None)


@given(
    st.lists(st.tuples(st.integers(0, 500), st.frozensets(st.sampled_from("abc")))),
    st.lists(
        st.tuples(st.integers(0, 5), st.integers(0, 900), st.sampled_from([None, 10.0, 99.0])), min_size=3, max_size=3
    ),
)
def test_shares_respect_capacity_and_add_up(
    streams: list[tuple[int, frozenset[str]]], groups: list[tuple[int, int, float | None]]
) -> None:
    survivors = [Survivor(name, places, room, rate) for name, (places, room, rate) in zip("abc", groups, strict=True)]
    estimate = absorb([LostStream(str(n), tokens, able) for n, (tokens, able) in enumerate(streams)], survivors)
    assert estimate.streams + sum(estimate.left.values()) == len(streams)
    by_group = {survivor.group: survivor for survivor in survivors}
    for share in estimate.shares:
        assert share.streams <= by_group[share.group].places
        assert share.tokens <= (by_group[share.group].room or 0)


def serving(snapshot: Snapshot, rate: float = 1000.0) -> None:
    """Three streams on `a`, whose engine prefills so many tokens a second."""
    load = LaunchLoad(streams=3, tokens=3000, prefill_tokens_per_s=rate, kv_tokens=100_000)
    put(snapshot, K.gateway("gw"), GatewayRecord(gateway="gw", incarnation="i", url="u", launches={"a-1": load}))
    for n, contract in enumerate(("continuable", "restart-only", "none")):
        record = stream(f"r{n}", 10, contract=contract, contract_reason="grammar", model="m", revision="r",
                        tokenizer_digest="d", prompt_tokens=500)  # fmt: skip
        put(snapshot, K.stream(f"r{n}"), record)


def test_group_loss_report() -> None:
    snapshot = serving_snapshot()
    serving(snapshot)
    (report,) = plan(snapshot, [Loss("group/a", frozenset({"a"}))], within=10.0)
    status = report["status"]
    assert (status["survives"], status["streams"], status["moving"]) == (True, 3, 2)
    assert (status["tokens"], status["seconds"]) == (3000, 3.75)  # two prompts, and a thousand tokens each
    assert sum(status["bound"].values()) == 1
    (late,) = plan(snapshot, [Loss("group/a", frozenset({"a"}))], within=1.0)
    assert (late["status"]["survives"], late["status"]["why"]) == (
        False, "recomputation would take 3.8 s; the limit is 1 s",
    )  # fmt: skip


def test_worst_loss_is_listed_first() -> None:
    snapshot = serving_snapshot()
    serving(snapshot)
    reports = worst_first(plan(snapshot, each_loss(snapshot)))
    assert [report["metadata"]["name"] for report in reports] == ["node/n", "group/a", "group/b"]
    assert reports[0]["status"]["why"] == "no other group serves m"


def test_unknown_rate_gives_no_estimate() -> None:
    snapshot = serving_snapshot()
    serving(snapshot, rate=0.0)
    (report,) = plan(snapshot, [Loss("group/a", frozenset({"a"}))])
    assert (report["status"]["survives"], report["status"]["seconds"]) == (None, None)


def test_nodes_that_share_a_label_are_lost_together() -> None:
    snapshot = serving_snapshot()
    put(snapshot, K.node_status("n"), NodeStatus(node="n", labels={"rack": "r7"}))
    assert [loss.what for loss in each_loss(snapshot, "rack")][-1] == "rack=r7"
    assert list(each_loss(snapshot, "rack"))[-1].groups == snapshot.endpoints.keys()
    with pytest.raises(NotFound):
        list(each_loss(snapshot, "row"))


@pytest.mark.parametrize(
    ("what", "usages", "expected"),
    [
        ("nothing serves", [], Headroom()),
        ("there is no other group", [GroupUsage("m", 0, 0, 8)], Headroom(survives=False)),
        ("room and time", [GroupUsage("m", 4, 4000, 8, 500.0), GroupUsage("m", 4, 100, 8)], Headroom(True, 10.0)),
        ("no room", [GroupUsage("m", 5, 4000, 8, 500.0), GroupUsage("m", 4, 100, 8, 9000.0)], Headroom(False, 0.556)),
        ("no time", [GroupUsage("m", 4, 9000, 8, 500.0), GroupUsage("m", 0, 0, 8)], Headroom(False, 22.5)),
        ("nobody has measured it", [GroupUsage("m", 4, 9000, 8), GroupUsage("m", 0, 0, 8)], Headroom()),
        ("another model is no help", [GroupUsage("m", 1, 9, 8), GroupUsage("n", 0, 0, 8)], Headroom(survives=False)),
    ],
)
def test_headroom(what: str, usages: list[GroupUsage], expected: Headroom) -> None:
    estimate = headroom(usages)
    assert (estimate.survives, round(estimate.seconds, 3)) == (expected.survives, expected.seconds), what
