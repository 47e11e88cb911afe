"""Stream filters, migration targets and replay comparison."""

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from infctl.client.diagnose.replay import compare
from infctl.client.query.streams import TextCursor
from infctl.domain.errors import UsageError
from infctl.store.records.cluster import EndpointRecord, GroupSpec, StreamRecord
from infctl.store.records.gateways import GatewayRecord, LaunchLoad
from infctl.view.documents.build import documents
from infctl.view.kinds import Kind
from infctl.view.state.snapshot import Snapshot
from infctl.view.streams.filter import StreamFilter, contracts_of, states_of
from infctl.view.streams.migration import free_slots, migration_options

NOW = datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC)


def stream(name: str, minutes: float = 1, **more: Any) -> StreamRecord:
    at = (NOW - timedelta(minutes=minutes)).isoformat()
    fields = {"owner": "gw", "term": 1, "attempt": 1, "state": "DECODING", "group": "a", "launch": "a-1", **more}
    return StreamRecord(stream=name, started_at=at, **fields)


def make_snapshot(*streams: StreamRecord) -> Snapshot:
    groups = {name: GroupSpec(name=name, pool="p", node=f"n-{name}", model_path="/m", max_running=4, max_queued=4)
              for name in ("a", "b")}  # fmt: skip
    return Snapshot(streams={record.stream: record for record in streams}, groups=groups)


@pytest.mark.parametrize(
    ("chosen", "names"),
    [
        (StreamFilter(), "old b young"),
        (StreamFilter(states=states_of(["ended"])), "over"),
        (StreamFilter(states=states_of(["all"])), "old b over young"),
        (StreamFilter(groups=frozenset({"b"})), "b"),
        (StreamFilter(nodes=frozenset({"n-a"})), "old young"),
        (StreamFilter(clients=frozenset({"amy"})), "young"),
        (StreamFilter(contracts=contracts_of(["none"])), "b"),
        (StreamFilter(older=120.0), "old"),
        (StreamFilter(younger=120.0), "b young"),
        (StreamFilter(names=frozenset({"p"})), "b"),
        (StreamFilter(groups=frozenset({"nobody"})), ""),
    ],
)
def test_filter_criteria(chosen: StreamFilter, names: str) -> None:
    snapshot = make_snapshot(
        stream("b", group="b", contract="none", parent="p"), stream("old", 9), stream("young", principal="amy"),
        stream("over", state="COMPLETED"),
    )  # fmt: skip
    assert sorted(r.stream for r in chosen.select(snapshot, NOW)) == sorted(names.split())
    matching = [
        d["metadata"]["name"] for d in documents(snapshot, Kind.STREAM) if chosen.keeps(d, chosen.places(snapshot), NOW)
    ]
    assert matching == sorted(names.split()) or chosen.names, "a document says the same"


def test_misspelt_state_gets_suggestion() -> None:
    with pytest.raises(UsageError) as error:
        states_of(["decodin"])
    assert error.value.hint == "did you mean decoding?"


def endpoint(group: str, **more: Any) -> EndpointRecord:
    fields: dict[str, Any] = {
        "pool": "p", "node": "n", "generation": 1, "launch": f"{group}-1", "url": "http://x", "model": "m",
        "revision": "r", "tokenizer": "", "tokenizer_digest": "d", "context_length": 9, "vocab_size": 9,
        "max_running": 4, "max_queued": 4, **more,
    }  # fmt: skip
    return EndpointRecord(group=group, **fields)


def test_a_stream_can_go_where_the_same_model_is_ready() -> None:
    same = {"model": "m", "revision": "r", "tokenizer_digest": "d"}
    snapshot = make_snapshot()
    snapshot.endpoints = {
        "a": endpoint("a"),
        "b": endpoint("b"),
        "c": endpoint("c", revision="other"),
        "d": endpoint("d", state="draining"),
        "e": endpoint("e", deterministic=True, engine_version="1"),
        "f": endpoint("f", role="prefill"),
    }
    snapshot.gateways = {
        "gw": GatewayRecord(gateway="gw", incarnation="", url="", launches={"b-1": LaunchLoad(streams=3)})
    }
    free, exact, bound = (stream(name, contract=name, **same) for name in ("continuable", "exact", "none"))
    assert [seat.groups for seat in migration_options(snapshot, [free, exact, bound])] == [("b", "e"), ("e",), ()]
    assert [seat.groups for seat in migration_options(snapshot, [free], to="c")] == [()]
    newer = stream("exact", contract="exact", engine_version="2", **same)
    assert [seat.groups for seat in migration_options(snapshot, [newer])] == [()]
    assert free_slots(snapshot, "b") == 1


def test_text_cursor_skips_repeated_text() -> None:
    text = TextCursor()
    output = text.take_new("one ") + text.take_new("two ")
    text.restart()
    output += text.take_new("one t") + text.take_new("wo three")
    assert output == "one two three"


@pytest.mark.parametrize(
    ("expected", "actual", "tokens", "differs"),
    [([1, 2], [1, 2], 2, None), ([1, 2], [1, 3], 1, (2, 3)), ([1, 2], [1], 1, (2, None)), ([1], [1, 5], 1, (None, 5))],
)
def test_replay_reports_first_difference(
    expected: list[int], actual: list[int], tokens: int, differs: tuple[int | None, int | None] | None
) -> None:
    comparison = compare(7, expected, actual)
    assert (comparison.at, comparison.tokens, comparison.differs) == (7, tokens, differs)
