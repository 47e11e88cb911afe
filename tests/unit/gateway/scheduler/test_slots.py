"""A burst that reaches two gateways at once does not fill the pool twice."""

import asyncio

import pytest

from infctl.domain.routing.queues.admission import RANK, Priority
from infctl.domain.routing.queues.peer_load import PeerLoad
from infctl.domain.routing.queues.slots import Demand
from infctl.store.records.cluster import EndpointRecord, Secret
from tests.support.clusters.in_process import in_process

BATCH = RANK[Priority.BATCH]
IDLE_PEER = PeerLoad(gateways=2)
FLOODED_PEER = PeerLoad(gateways=2, busy=1, load={"a": 4}, demands={"m": [Demand(BATCH, 20)]})
RECORD = EndpointRecord(
    group="a", pool="p", node="n", generation=1, launch="a", url="http://127.0.0.1:1", model="m", revision="r",
    tokenizer="", tokenizer_digest="t", context_length=4096, vocab_size=100, max_running=8, max_queued=64,
)  # fmt: skip


@pytest.mark.parametrize(("peer", "expected_slots"), [(IDLE_PEER, 8), (FLOODED_PEER, 4)])
async def test_burst_waits_for_peer_reports(peer, expected_slots):
    async with in_process() as gateway:
        table = gateway.table
        table.put_secret("a", Secret(launch="a", api_key="k"))
        table.put_endpoint(RECORD)
        table.update_peers(IDLE_PEER)
        slots = gateway.admission.slot_queue.slots
        reports_due = asyncio.Event()
        slots.on_reports_due = reports_due.set

        def is_busy(rank):
            return slots.busy_check("m", rank)(table.endpoints()[0])

        def fill():
            while not is_busy(BATCH):
                table.set_load("a", table.load.get("a", 0) + 1)
            return table.load["a"]

        assert fill() == 4
        assert not is_busy(RANK[Priority.INTERACTIVE])
        table.update_peers(peer)
        await asyncio.wait_for(reports_due.wait(), 30)
        assert fill() == expected_slots
