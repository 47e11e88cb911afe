"""Each failover is counted once under the right labels, and logged without the stream's text."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest
from structlog.testing import capture_logs

from infctl.domain.ids import Epoch
from infctl.domain.operations.slo import Bystanders
from infctl.domain.request import events as ev
from infctl.domain.request.events import Break, ErrorType
from infctl.domain.request.fault_cause import cause_of
from infctl.domain.request.replay import FinishHere
from infctl.store.fault_impact import impact_of
from infctl.store.records.cluster import EventRecord
from infctl_daemon.gateway.metrics import ENDED, MIGRATIONS
from infctl_daemon.gateway.telemetry.fault_impact import FaultImpactTracker
from infctl_daemon.gateway.telemetry.stream_metrics import StreamMetrics
from tests.unit.gateway.fake_streams import context, feed_tokens, observe, stream_of


@pytest.mark.parametrize(
    ("seen", "noticed", "word"),
    [
        (Break.EOF, "", "connection-cut"),
        (Break.FROZEN, "", "hang"),
        (Break.EOF, "xid", "xid"),
        (Break.FAULT, "made up by a later version", "other"),
        (None, "", "other"),
    ],
)
def test_fault_cause_prefers_the_notice(seen: Break, noticed: str, word: str) -> None:
    assert cause_of(seen, noticed) == word


@pytest.mark.parametrize(
    ("then", "ended", "moved", "cost"),
    [
        (ev.CancelRequested("client"), "cancelled", "cancelled", []),
        (ev.TermSeen(2), "handed-over", "handed-over", []),
        (ev.Blamed("it ends engines"), "poison", "failed", [(0, 0, 0, 1)]),
        (ev.TimerFired("deadline", Epoch(1, 1)), "deadline", "failed", [(0, 1, 1, 0)]),
        (ev.NothingLeft, "completed", "resumed", [(1, 0, 0, 0)]),
    ],
)
async def test_migration_outcome_follows_the_streams_end(
    then: Any, ended: str, moved: str, cost: list[tuple[int, ...]]
) -> None:
    """`cost`: of one fault, how many went on and how many did not, with how many tokens, and who could not have."""
    stream = stream_of()
    table = SimpleNamespace(fault_of=lambda launch: None, record=lambda launch: None, dispatched={})
    stream._dispatcher.dispatch = lambda stream, order: (
        FinishHere("stop") if then is ev.NothingLeft else ev.NoWorker(order.epoch, ErrorType.UNAVAILABLE, "none")
    )
    metrics = StreamMetrics(stream.context, table)
    observe(stream, metrics)
    feed_tokens(stream, [5])
    with capture_logs() as lines:
        stream.feed(ev.LaunchLost("a-1", Break.ENGINE_FAILED, "the engine quotes: open sesame"))
        if then is not ev.NothingLeft:
            stream.feed(then)
        stream.feed(ev.AbortSettled(stream.state.epoch))
        await asyncio.sleep(0)
    metric_store = stream.context.metrics
    assert {labels: value for labels, value in metric_store.rows(ENDED).items() if value} == {(ended,): 1}
    assert {labels: value for labels, value in metric_store.rows(MIGRATIONS).items() if value} == {
        ("process", moved): 1
    }
    assert lines[0]["event"] == "stream.migrating" and lines[0]["failure_reason"] == "abort-500"
    assert "sesame" not in str(lines)
    costs = [impact_of(event) for _, event in metrics.impacts.events()]
    assert [(impact.resumed, impact.ended, impact.lost, impact.bound) for impact in costs if impact] == cost


async def test_fault_impact_is_rewritten_on_change(monkeypatch) -> None:
    monkeypatch.setattr("infctl_daemon.gateway.telemetry.fault_impact.POLL_INTERVAL", 0.05)
    table = SimpleNamespace(record=lambda launch: None, dispatched={})
    impacts = FaultImpactTracker(context(now=asyncio.get_running_loop().time), table)
    writes = asyncio.Queue[tuple[str, EventRecord]]()
    writer = asyncio.create_task(impacts.run(lambda event, record: writes.put_nowait((event, record))))
    events = []
    for _ in range(2):
        impacts.resumed("a-1", "process-exited", 0.02, 7)
        events.append(await asyncio.wait_for(writes.get(), 60))
    impacts.noticed("a-1", "process-exited", 1000.0, "f1")
    events.append(await asyncio.wait_for(writes.get(), 60))
    table.dispatched["a-1"] = 1, 4000.0  # a request went there, and nobody says so
    events.append(await asyncio.wait_for(writes.get(), 60))
    writer.cancel()
    assert len({event for event, _ in events}) == 1, "one event for a fault"
    costs = [damage for _, event in events if (damage := impact_of(event))]
    assert [impact.resumed for impact in costs] == [1, 2, 2, 2]
    assert [impact.late for impact in costs] == [None, None, 0.0, 3.0]


async def test_stall_counts_a_bystander_once_and_is_not_rewritten_for_new_requests() -> None:
    table = SimpleNamespace(record=lambda launch: None, dispatched={}, longest_launch_wait=lambda: 0.0)
    impacts = FaultImpactTracker(context(now=asyncio.get_running_loop().time), table)
    impacts.slowed("a-1", "hang", ["r1", "r2"], 0.3, 1.0)
    impacts.slowed("a-1", "hang", ["r2"], 0.1, 0.5)
    assert [impact_of(event).bystanders for _, event in impacts.events()] == [Bystanders(2, 0.3, 1.5)]
    table.dispatched["a-1"] = 1, 4000.0
    assert not list(impacts.events())
