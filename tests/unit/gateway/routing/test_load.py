"""A group's load when several gateways send to it."""

import pytest

from infctl.domain.model import Endpoint
from infctl.domain.routing.queues.admission import AdmissionLimits, Priority, count_free
from infctl.domain.routing.queues.peer_load import ALONE, PeerLoad
from infctl.store.records.cluster import EndpointRecord
from infctl_daemon.gateway.routing.load import ClusterLoad
from infctl_daemon.gateway.routing.table import RoutingTable
from infctl_daemon.gateway.tokenizer.cache import TokenizerCache


def test_load_without_peers() -> None:
    cluster_load = ClusterLoad()
    cluster_load.set_own_count("a-1", 3)
    assert cluster_load.load == cluster_load.soon == {"a-1": 3}
    cluster_load.set_own_count("a-1", 0)
    assert cluster_load.load == cluster_load.soon == {}


def test_peer_load_leaves_our_share() -> None:
    cluster_load = ClusterLoad()
    cluster_load.set_own_count("a-1", 1)
    cluster_load.update_peers(PeerLoad(2, busy=1, load={"a-1": 5, "b-1": 16, "gone-1": 9}), {"a-1": 16, "b-1": 16})
    assert cluster_load.load == {"a-1": 6, "b-1": 8}
    assert cluster_load.soon == {"a-1": 6, "b-1": 16}
    cluster_load.set_own_count("a-1", 3)
    assert (cluster_load.load["a-1"], cluster_load.soon["a-1"]) == (8, 10), "the other one sends there as well"
    cluster_load.update_peers(ALONE, {"a-1": 16, "b-1": 16})
    assert cluster_load.load == cluster_load.soon == {"a-1": 3}


@pytest.mark.parametrize("gateways", [1, 2, 9, 10, 11, 16, 50, 200])
def test_each_gateway_may_fill_its_share(
    gateways: int,
) -> None:
    cluster_load = ClusterLoad()
    group = Endpoint("a", "p", 1, "a-1", "", "m", "", "", 9, 9, 100, 0, gateways=gateways)
    cluster_load.update_peers(
        PeerLoad(gateways, busy=gateways - 1, load={"a-1": 100 if gateways > 1 else 0}), {"a-1": 100}
    )
    own_load = 0
    while count_free([group], cluster_load.load, Priority.STANDARD, AdmissionLimits(), own_load={"a-1": own_load}) > 0:
        own_load += 1
        cluster_load.set_own_count("a-1", own_load)
    assert 0.9 * (100 // gateways) <= own_load <= max(1, 100 // gateways)


def test_kv_pressure_limits_admission() -> None:
    """A pair with room for a hundred requests, whose decode worker has memory for sixteen of these."""
    table = RoutingTable(TokenizerCache())
    table._is_routable = lambda record, now: True  # type: ignore[method-assign]
    for role in ("prefill", "decode"):
        table.put_endpoint(
            EndpointRecord(
                group=role, pool="p", node="n", generation=1, launch=f"{role}-1", url="http://h:1", model="m",
                revision="r", tokenizer="t", tokenizer_digest="d", context_length=9, vocab_size=9, max_running=100,
                max_queued=0, role=role,
            )
        )  # fmt: skip

    def room() -> int:
        return count_free(
            table.endpoints(),
            table.cluster_load.load,
            Priority.STANDARD,
            AdmissionLimits(),
            own_load=table.cluster_load.own_load,
        )

    running = 40  # a burst that nobody could foresee
    unplaced: list[int] = []
    for second in range(200):
        table.set_load("decode-1", running)
        table.observe_load("decode-1", kv_pressure=running > 16)
        assert running <= 16 or room() <= 0, "nobody is sent to wait there"
        unplaced.append(running - 16)
        running -= second % 3 == 0
        table.set_load("decode-1", running)
        running += max(0, room())  # all who can
    assert max(unplaced[100:]) <= 3 and min(unplaced[100:]) >= -4
    table.set_load("decode-1", 0)
    assert not table.cluster_load.limits and not table.cluster_load.load and not table.cluster_load.own_load
