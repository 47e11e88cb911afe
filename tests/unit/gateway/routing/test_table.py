"""The cached routing candidates always equal a fresh computation."""

from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from infctl.domain.routing.health.circuit_breaker import CircuitBreaker
from infctl.domain.routing.queues.peer_load import PeerLoad
from infctl.store.records.cluster import FaultNotice, Generation, PoolSpec, Secret
from infctl_daemon.gateway.routing.lease_grace import FOREVER, Liveness
from infctl_daemon.gateway.routing.table import MAX_FAULTS, RoutingTable
from tests.unit.gateway.endpoint_records import record

groups = st.sampled_from(["a", "b", "c"])
numbers = st.integers(1, 2)
switch = st.booleans()
update_lists = st.lists(
    st.one_of(
        st.tuples(st.just("endpoint"), groups, numbers, switch),
        st.tuples(st.just("endpoint"), groups, numbers, switch),
        st.tuples(st.just("secret"), groups, numbers),
        st.tuples(st.just("secret"), groups, numbers),
        st.tuples(st.just("generation"), groups, numbers, switch),
        st.tuples(st.just("fault"), groups, numbers),
        st.tuples(st.sampled_from(["gone endpoint", "gone secret"]), groups),
        st.tuples(st.sampled_from(["quarantine", "release", "over", "forget", "rests", "alive", "refused"]),
                  groups, numbers),
        st.tuples(st.sampled_from(["quarantine", "release"]), groups, numbers),
        st.tuples(st.just("busy"), groups, numbers, switch),
        st.tuples(st.just("company"), numbers),
        st.tuples(st.just("vocabulary")),
        st.tuples(st.sampled_from(["pool", "gone pool"]), groups),
        st.tuples(st.just("later"), numbers),
    ),
    max_size=25,
)  # fmt: skip


class Cluster:
    def __init__(self) -> None:
        self.clock = 0.0
        self.loaded_digests = {"a", "b"}
        tokenizers: Any = SimpleNamespace(get=lambda digest: digest if digest in self.loaded_digests else None, count=2)
        self.tokenizers = tokenizers
        self.table = RoutingTable(tokenizers)
        self.table.unverified._now = lambda: self.clock
        self.table.now = lambda: self.clock

    def apply(self, kind: str, group: str = "", number: Any = 1, flag: bool = False) -> None:
        table = self.table
        launch = f"{group}-{number}"
        match kind:
            case "endpoint":
                table.put_endpoint(record(group, number), until=self.clock + 9 if flag else FOREVER)
            case "secret":
                table.put_secret(group, Secret(launch=launch, api_key="k"))
            case "generation":
                table.put_generation(group, Generation(generation=number, launch=launch, fenced=flag))
            case "fault":
                notice = FaultNotice(fault_id="f", group=group, launch=launch, generation=number, reason="x")
                table.put_fault(notice)
            case "gone endpoint":
                table.delete_endpoint(group)
            case "gone secret":
                table.delete_secret(group)
            case "quarantine":
                table.quarantine(launch, "why", silent=number == 1)
            case "release" | "over" | "forget":
                getattr(table, kind)(launch)
            case "rests":
                table.set_breaker(launch, CircuitBreaker(closed_until=self.clock + 1))
            case "alive" | "refused":
                table.unverified.probed(launch, Liveness(kind))
            case "busy":
                table.set_load(launch, 3)
                table.observe_load(launch, kv_pressure=flag)
            case "company":
                table.update_peers(PeerLoad(gateways=int(group)))
            case "pool":
                table.put_pool(group, PoolSpec(name=group, model=f"of-{group}"))
            case "gone pool":
                table.delete_pool(group)
            case "vocabulary":
                self.loaded_digests.add("c")
                self.tokenizers.count = 3
            case "later":
                self.clock += 2.0


@pytest.mark.parametrize("settled", [True, False], ids=["with two groups", "from nothing"])
@settings(max_examples=700)
@given(updates=update_lists)
def test_cached_candidates_equal_fresh_ones(settled: bool, updates: list[tuple[Any, ...]]) -> None:
    cluster = Cluster()
    cluster.table.put_pool("p", PoolSpec(name="p", model="m"))
    for group in ("a", "b") if settled else ():
        cluster.apply("generation", group)
        cluster.apply("secret", group)
        cluster.apply("endpoint", group)
    assert len(cluster.table.endpoints()) == (2 if settled else 0)
    for kind, *args in updates:
        cluster.apply(kind, *args)
        cached = list(cluster.table.endpoints())
        models = cluster.table.models()
        cluster.table._invalidate_caches()
        assert cached == list(cluster.table.endpoints()), kind
        assert models == cluster.table.models(), kind


def test_withdrawn_capabilities_return_with_a_capped_backoff() -> None:
    cluster = Cluster()
    table = cluster.table
    cluster.apply("secret", "a")
    table.put_endpoint(replace(record("a", 1), capabilities=["grammar"]))
    for seconds in (60, 120, 240, 480, 600, 600):
        for _ in range(3):  # the replays of one fault count once
            table.withdraw_capabilities("a-1", "no receipt")
        cluster.clock += seconds - 1
        assert not table.endpoints()[0].capabilities
        cluster.clock += 1
        assert table.endpoints()[0].capabilities == {"grammar"}


def test_only_a_bounded_number_of_faults_outlive_their_launches() -> None:
    cluster = Cluster()
    cluster.apply("endpoint", "a", 1)
    for step in ("quarantine", "rests", "forget", "quarantine", "rests", "over"):
        cluster.apply(step, "a", 1)
    assert not cluster.table._health
    for number in range(MAX_FAULTS + 1):
        cluster.apply("fault", "a", number)
    assert len(cluster.table.faults()) == MAX_FAULTS
    assert cluster.table.fault_of("a-0") is None
