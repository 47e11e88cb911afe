"""The cached routing candidates always equal a fresh computation."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from infctl.domain.routing.peer_load import PeerLoad
from infctl.store.records import EndpointRecord, FaultNotice, Generation, PoolSpec, Secret
from infctl_daemon.gateway.routing.lease_grace import FOREVER, Liveness
from infctl_daemon.gateway.routing.table import RoutingTable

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


def record(group: str, number: int) -> EndpointRecord:
    return EndpointRecord(
        group=group, pool="p", node="n", generation=number, launch=f"{group}-{number}", url="http://h:1", model="m",
        revision="r", tokenizer="/t", tokenizer_digest=group, context_length=100 * number, vocab_size=9, max_running=4,
        max_queued=4,
    )  # fmt: skip


class Cluster:
    def __init__(self) -> None:
        self.clock = 0.0
        self.loaded_digests = {"a", "b"}
        self.open_circuits: set[str] = set()
        tokenizers: Any = SimpleNamespace(get=lambda digest: digest if digest in self.loaded_digests else None, count=2)
        self.tokenizers = tokenizers
        self.table = RoutingTable(tokenizers)
        self.table.unverified._now = lambda: self.clock
        self.table.open_circuits = lambda: frozenset(self.open_circuits)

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
                self.open_circuits ^= {launch}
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
