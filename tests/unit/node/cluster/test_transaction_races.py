"""A late write neither reuses a generation nor brings back an ended launch."""

import pytest

from infctl.domain.errors import StoreUnavailable
from infctl.ports.store import Delete
from infctl.store.codec import decode, encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import EndpointRecord, FaultNotice, Generation, GroupSpec, NodeLease, Secret
from infctl_daemon.node.cluster.leases import SpareLease
from infctl_daemon.node.cluster.transactions import ClaimRejected, GroupTransactions
from tests.support.store.racing_store import RacingStore

KEYS = Keys()
SPEC = GroupSpec(name="a", pool="p", node="n1", model_path="/m", max_running=1, max_queued=1)


async def join(store, node):
    lease = (await store.grant(600)).id
    await store.put(KEYS.node_lease(node), encode(NodeLease(node=node, boot_id="b", incarnation="i")), lease=lease)
    return GroupTransactions(store, KEYS, node, SpareLease(store)), lease


async def publish(owner, claim, lease):
    endpoint = EndpointRecord(
        group="a", pool="p", node="n1", generation=claim.generation, launch=claim.launch, url="", model="m",
        revision="r", tokenizer="", tokenizer_digest="", context_length=1, vocab_size=1, max_running=1, max_queued=1,
    )  # fmt: skip
    return await owner.publish(endpoint, Secret(launch=claim.launch, api_key="k"), lease)


async def launch(owner, lease):
    claim = await owner.claim_launch(SPEC, 0, lease)
    assert await publish(owner, claim, lease) is None
    return claim


async def test_concurrent_claims_have_one_winner():
    store = RacingStore()
    owner, lease = await join(store, "n1")
    rival, rival_lease = await join(store, "n2")
    store.before_next_write = lambda: rival.claim_launch(SPEC, 0, rival_lease)
    assert isinstance(await owner.claim_launch(SPEC, 0, lease), ClaimRejected)
    assert decode(Generation, (await store.get(KEYS.group_generation("a"))).value).owner == "n2"


async def test_launch_stays_ended_after_its_notice_expires():
    store = RacingStore()
    owner, lease = await join(store, "n1")
    claim = await launch(owner, lease)
    notice = FaultNotice(fault_id="f1", group="a", launch=claim.launch, generation=1, reason="process-exited", at_ms=1)
    assert await owner.write_fault(notice)
    await store.txn([], [Delete(KEYS.fault("a", claim.launch))])
    assert isinstance(await publish(owner, claim, lease), ClaimRejected)
    assert await store.get(KEYS.endpoint("a")) is None


async def test_late_state_change_keeps_the_next_endpoint():
    store = RacingStore()
    owner, lease = await join(store, "n1")
    claim = await launch(owner, lease)
    store.before_next_write = lambda: launch(owner, lease)
    with pytest.raises(StoreUnavailable):
        await owner.restate("a", claim.launch, "draining")
    endpoint = decode(EndpointRecord, (await store.get(KEYS.endpoint("a"))).value)
    assert (endpoint.generation, endpoint.state) == (2, "ready")
