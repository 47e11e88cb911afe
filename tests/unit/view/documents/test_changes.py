"""For every kind, the reported changes equal the difference between two full listings."""

from itertools import chain
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from infctl.store.codec import Record, encode
from infctl.store.records.cluster import Host, LaunchPlan, NodeLease, NodeSpec, NodeStatus, RankPart, StreamRecord
from infctl.store.records.controller import Leader, PoolStatus, RoleStatus
from infctl.store.records.gateways import LaunchLoad
from infctl.store.records.gpus import GpuRecord
from infctl.store.records.intents import Hold
from infctl.store.spec_hash import launch_hash
from infctl.view.documents.build import documents
from infctl.view.documents.changes import Change, ChangeType, DocumentTracker
from infctl.view.kinds import Kind
from infctl.view.state.reducer import change
from infctl.view.state.snapshot import Snapshot
from tests.cli.conftest import AT, LAUNCH, K, cluster


def record_variants() -> dict[str, list[Record]]:
    """Every key with some values that it may have."""
    variants: dict[str, list[Record]] = {key: [record] for key, record in cluster().items()}
    spec = variants[K.group_spec("a")][0]
    status = variants[K.group_status("a")][0]
    endpoint = variants[K.endpoint("a")][0]
    variants[K.group_spec("a")] += [msgspec.structs.replace(spec, node="n2"), msgspec.structs.replace(spec, pool="q")]
    variants[K.group_status("a")] += [
        msgspec.structs.replace(status, phase="idle"),
        msgspec.structs.replace(status, node="n2"),
    ]
    # a group over two hosts, as it is wanted, as it runs by its plan, and what each host says of its part
    wide = msgspec.structs.replace(spec, hosts=[Host(node="n1"), Host(node="n2")])
    variants[K.group_spec("a")] += [wide]
    plan = LaunchPlan(launch=LAUNCH, group="a", owner="n1", spec=wide, served_model="m", revision="r",
                      leader="", url="", rendezvous=1)  # fmt: skip
    variants[K.launch_plan("a", LAUNCH)] = [plan, msgspec.structs.replace(plan, spec=spec)]
    for node in ("n1", "n2"):
        part = RankPart(launch=LAUNCH, group="a", node=node, node_rank=0, state="loading")
        variants[K.group_rank("a", LAUNCH, node)] = [part, msgspec.structs.replace(part, state="loaded")]
    variants[K.endpoint("a")] += [msgspec.structs.replace(endpoint, state="draining")]
    variants[K.group_hold("a")] = [Hold(group="a", intent="i", by="node/n1", state=s) for s in ("draining", "drained")]
    variants[K.node_lease("n2")] = [NodeLease(node="n2", boot_id="b", incarnation="i", started_at=AT)]
    variants[K.node_spec("n1")] = [NodeSpec(cordoned=True, drain="i")]
    # a card that was moved stands in the record of its old node, too
    moved = GpuRecord(name="gpu-1", pci="00000000:18:00")
    variants[K.node_status("n1")] += [NodeStatus(node="n1", gpus=[moved])]
    variants[K.node_status("n2")] = [NodeStatus(node="n2", gpus=[moved, GpuRecord(name="gpu-2", pci="00000000:19:00")])]
    variants[K.stream("r3")] = [
        StreamRecord(stream="r3", owner="gw", term=1, attempt=a, state="DECODING") for a in (1, 2)
    ]
    # outdated groups and spares depend on the records of their pool
    pool = variants[K.pool_spec("p")][0]
    variants[K.pool_spec("p")] += [msgspec.structs.replace(pool, model="other")]
    variants[K.group_status("a")][0] = msgspec.structs.replace(status, launch_hash=launch_hash(spec, pool.model))
    roles = {"unified": RoleStatus(spares=["a"])}
    variants[K.pool_status("p")] = [PoolStatus(pool="p", state="complete", roles=r) for r in (roles, {})]
    variants[K.controller_leader] = [Leader(node="n1")]
    return variants


VARIANTS = record_variants()


def list_documents(snapshot: Snapshot, kind: Kind) -> list[Any]:
    return sorted(documents(snapshot, kind), key=str)


@pytest.mark.parametrize("kind", Kind)
@given(
    steps=st.lists(st.tuples(st.sampled_from(sorted(VARIANTS)), st.integers(0, 3)), max_size=40),
    pause=st.integers(1, 4),
    anew=st.integers(1, 5),
    most=st.integers(0, 2),
)
def test_the_changes_lead_from_one_listing_to_the_next(
    kind: Kind, steps: list[tuple[str, int]], pause: int, anew: int, most: int
) -> None:
    """Also where some prefixes are listed anew, and where it is told a little at a time."""
    snapshot = Snapshot()
    tracker = DocumentTracker(kind, snapshot)
    mirror: list[Any] = []
    changed: set[tuple[str, ...]] = set()
    for n, (key, pick) in enumerate([*steps, (K.event("e1"), 0)]):
        values = VARIANTS[key]
        change(snapshot, K.parts(key), encode(values[pick]) if pick < len(values) else None, n + 1)
        changed.add(K.parts(key)[:1] if n % anew == 4 else K.parts(key))
        if n % pause == 0 or n == len(steps):
            for update in chain.from_iterable(tracker.take_in_batches(snapshot, changed, most)):
                if update.before is not None:
                    mirror.remove(update.before)
                if update.type is not ChangeType.DELETED:
                    mirror.append(update.document)
            changed.clear()
            assert sorted(mirror, key=str) == list_documents(snapshot, kind) == sorted(tracker.reported, key=str)


@pytest.mark.parametrize("kind", [Kind.GROUP, Kind.POOL])
def test_outdated_follows_the_pool_and_the_launch(kind: Kind) -> None:
    snapshot = Snapshot()
    for key, values in VARIANTS.items():
        change(snapshot, K.parts(key), encode(values[0]), 1)
    tracker = DocumentTracker(kind, snapshot)
    for key, outdated in ((K.pool_spec("p"), True), (K.group_status("a"), False)):
        change(snapshot, K.parts(key), encode(VARIANTS[key][1]), 2)
        (update,) = tracker.take(snapshot, {K.parts(key)})
        assert update.document["status"]["outdated"] == outdated


def test_relisted_prefix_is_compared_whole() -> None:
    snapshot = Snapshot()
    change(snapshot, ("streams", "r3"), encode(VARIANTS[K.stream("r3")][0]), 1)
    tracker = DocumentTracker(Kind.STREAM, snapshot)
    snapshot.streams.clear()
    assert [(update.type, update.kind) for update in tracker.take(snapshot, {("streams",)})] == [
        (ChangeType.DELETED, Kind.STREAM)
    ]
    assert tracker.take(snapshot, {("streams",)}) == []


def test_filtered_documents_are_added_and_deleted() -> None:
    snapshot = Snapshot()
    tracker = DocumentTracker(Kind.STREAM, snapshot, lambda d: d["status"]["attempt"] == 2)
    updates: list[Change] = []
    for record in (*VARIANTS[K.stream("r3")], VARIANTS[K.stream("r3")][0]):
        change(snapshot, ("streams", "r3"), encode(record), 1)
        updates += tracker.take(snapshot, {("streams", "r3")})
    assert [update.type for update in updates] == [ChangeType.ADDED, ChangeType.DELETED]


def test_node_updates_when_its_group_stops() -> None:
    snapshot = Snapshot()
    for key in (K.node_lease("n1"), K.group_spec("a"), K.group_status("a")):
        change(snapshot, K.parts(key), encode(VARIANTS[key][0]), 1)
    change(snapshot, ("nodes", "n1", "spec"), encode(NodeSpec(cordoned=True, drain="i")), 1)
    tracker = DocumentTracker(Kind.NODE, snapshot)
    change(snapshot, ("groups", "a", "status"), encode(VARIANTS[K.group_status("a")][1]), 2)
    (node,) = tracker.take(snapshot, {("groups", "a", "status")})
    assert node.before is not None
    assert (node.before["status"]["phase"], node.document["status"]["phase"]) == ("Draining", "Drained")


def test_slow_follows_gateway_reports() -> None:
    snapshot = Snapshot()
    for key, values in VARIANTS.items():
        change(snapshot, K.parts(key), encode(values[0]), 1)
    tracker = DocumentTracker(Kind.GROUP, snapshot)
    name, gateway = next(iter(snapshot.gateways.items()))
    for slowdown in (5.0, None):
        report = msgspec.structs.replace(gateway, launches={LAUNCH: LaunchLoad(slowdown=slowdown)})
        change(snapshot, ("gateways", name), encode(report), 2)
        (modified,) = tracker.take(snapshot, {("gateways", name)})
        assert modified.document["status"]["slow"] == bool(slowdown)
