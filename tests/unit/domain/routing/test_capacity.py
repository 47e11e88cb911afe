"""Whether the surviving groups can absorb a loss: slots, KV cache, prefill rates and unrecoverable streams."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from infctl.domain.errors import NotFound
from infctl.domain.routing.capacity import LostStream, Survivor, absorb
from infctl.domain.routing.headroom import GroupUsage, Headroom, headroom
from infctl.store.gateway_records import GatewayRecord, LaunchLoad
from infctl.store.keys import Keys
from infctl.store.records import NodeStatus
from infctl.view.reports.capacity import Loss, each_loss, plan, worst_first
from infctl.view.state.snapshot import Snapshot
from tests.unit.view.dashboard.test_board import put, stream, world

K = Keys()


def cargo(stream: str, tokens: int, *able: str) -> LostStream:
    return LostStream(stream, tokens, frozenset(able))


def test_the_slowest_group_says_how_long_it_takes() -> None:
    found = absorb(
        [cargo("1", 1000, "a"), cargo("2", 3000, "b")], [Survivor("a", 9, rate=100.0), Survivor("b", 9, rate=1000.0)]
    )
    assert (found.seconds, found.streams, found.tokens) == (10.0, 2, 4000)


def test_who_has_no_choice_goes_first() -> None:
    found = absorb(
        [cargo("1", 10, "a", "b"), cargo("2", 10, "a")], [Survivor("a", 1, rate=9.0), Survivor("b", 1, rate=1.0)]
    )
    assert (found.left, found.streams) == ({}, 2)


def test_each_stream_that_stays_behind_has_its_reason() -> None:
    found = absorb(
        [
            cargo("1", 50, "a"),
            cargo("2", 60, "a"),
            cargo("3", 10, "a"),
            cargo("4", 1),
            LostStream("5", 1, bound="grammar"),
        ],
        [Survivor("a", places=1, room=55)],
    )
    assert found.bound == {"grammar": 1}
    assert sum(found.left.values()) == 3
    assert (found.streams, found.seconds) == (1, None)


@given(
    st.lists(st.tuples(st.integers(0, 500), st.frozensets(st.sampled_from("abc")))),
    st.lists(
        st.tuples(st.integers(0, 5), st.integers(0, 900), st.sampled_from([None, 10.0, 99.0])), min_size=3, max_size=3
    ),
)
def test_nobody_gets_more_than_he_has_room_for_and_nobody_is_forgotten(
    streams: list[tuple[int, frozenset[str]]], groups: list[tuple[int, int, float | None]]
) -> None:
    survivors = [Survivor(name, places, room, rate) for name, (places, room, rate) in zip("abc", groups, strict=True)]
    found = absorb([LostStream(str(n), tokens, able) for n, (tokens, able) in enumerate(streams)], survivors)
    assert found.streams + sum(found.left.values()) == len(streams)
    known = {one.group: one for one in survivors}
    for share in found.shares:
        assert share.streams <= known[share.group].places
        assert share.tokens <= (known[share.group].room or 0)


def serving(s: Snapshot, rate: float = 1000.0) -> None:
    """Three streams on `a`, whose engine prefills so many tokens a second."""
    load = LaunchLoad(streams=3, tokens=3000, prefill_tokens_per_s=rate, kv_tokens=100_000)
    put(s, K.gateway("gw"), GatewayRecord(gateway="gw", incarnation="i", url="u", launches={"a-1": load}))
    for n, contract in enumerate(("continuable", "restart-only", "none")):
        record = stream(f"r{n}", 10, contract=contract, contract_reason="grammar", model="m", revision="r",
                        tokenizer_digest="d", prompt_tokens=500)  # fmt: skip
        put(s, K.stream(f"r{n}"), record)


def test_the_loss_of_a_group_is_told_with_its_numbers() -> None:
    s = world()
    serving(s)
    (found,) = plan(s, [Loss("group/a", frozenset({"a"}))], within=10.0)
    status = found["status"]
    assert (status["survives"], status["streams"], status["moving"]) == (True, 3, 2)
    assert (status["tokens"], status["seconds"]) == (3000, 3.0)  # two prompts, and a thousand tokens each
    assert sum(status["bound"].values()) == 1
    (late,) = plan(s, [Loss("group/a", frozenset({"a"}))], within=1.0)
    assert (late["status"]["survives"], late["status"]["why"]) == (
        False, "recomputation would take 3.0 s; the limit is 1 s",
    )  # fmt: skip


def test_the_loss_of_everything_is_the_worst_and_stands_first() -> None:
    s = world()
    serving(s)
    found = worst_first(plan(s, each_loss(s)))
    assert [one["metadata"]["name"] for one in found] == ["node/n", "group/a", "group/b"]
    assert found[0]["status"]["why"] == "no other group serves m"


def test_a_rate_that_nobody_measured_is_no_answer() -> None:
    s = world()
    serving(s, rate=0.0)
    (found,) = plan(s, [Loss("group/a", frozenset({"a"}))])
    assert (found["status"]["survives"], found["status"]["seconds"]) == (None, None)


def test_nodes_that_share_a_label_are_lost_together() -> None:
    s = world()
    put(s, K.node_status("n"), NodeStatus(node="n", labels={"rack": "r7"}))
    assert [loss.what for loss in each_loss(s, "rack")][-1] == "rack=r7"
    assert list(each_loss(s, "rack"))[-1].groups == s.endpoints.keys()
    with pytest.raises(NotFound):
        list(each_loss(s, "row"))


@pytest.mark.parametrize(
    ("what", "carriers", "expected"),
    [
        ("nothing serves", [], Headroom()),
        ("there is no other group", [GroupUsage("m", 0, 0, 8)], Headroom(survives=False)),
        ("room and time", [GroupUsage("m", 4, 4000, 8, 500.0), GroupUsage("m", 4, 100, 8)], Headroom(True, 8.0)),
        ("no room", [GroupUsage("m", 5, 4000, 8, 500.0), GroupUsage("m", 4, 100, 8, 9000.0)], Headroom(False, 0.444)),
        ("no time", [GroupUsage("m", 4, 9000, 8, 500.0), GroupUsage("m", 0, 0, 8)], Headroom(False, 18.0)),
        ("nobody has measured it", [GroupUsage("m", 4, 9000, 8), GroupUsage("m", 0, 0, 8)], Headroom()),
        ("another model is no help", [GroupUsage("m", 1, 9, 8), GroupUsage("n", 0, 0, 8)], Headroom(survives=False)),
    ],
)
def test_a_gateway_can_tell_whether_there_is_a_group_to_spare(
    what: str, carriers: list[GroupUsage], expected: Headroom
) -> None:
    found = headroom(carriers)
    assert (found.survives, round(found.seconds, 3)) == (expected.survives, expected.seconds), what
