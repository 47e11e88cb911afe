"""The owner's transactions on the in-memory store, including late, uncertain and rejected writes."""

from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from typing import Any

import pytest
from msgspec.structs import replace

from infctl.domain.errors import StoreFull, StoreUnavailable
from infctl.ports.store import Compare, Delete, Get, Op, TxnResult
from infctl.store.codec import decode, encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import (
    EndpointRecord,
    FaultNotice,
    Generation,
    GroupSpec,
    LaunchRecord,
    NodeLease,
    Secret,
)
from infctl_daemon.node.cluster.leases import SpareLease
from infctl_daemon.node.cluster.transactions import ClaimRejected, GroupTransactions, Registration
from tests.support.store.memory_store import MemoryStore

KEYS = Keys("default")
SPEC = GroupSpec(name="a", pool="p", node="n1", model_path="/m", max_running=1, max_queued=1, tp=2)


class FullStore(MemoryStore):
    """Refuses what etcd 3.5 does under NOSPACE, once `full` is set: leases, and all but a lone delete or reads."""

    full = False

    async def grant(self, ttl_s: float, *, timeout: float = 5.0) -> Any:
        if self.full:
            raise StoreFull("no space")
        return await super().grant(ttl_s, timeout=timeout)

    async def txn(
        self, compares: Sequence[Compare], then: Sequence[Op], orelse: Sequence[Op] = (), *, timeout: float = 5.0
    ) -> TxnResult:
        lone_delete = len(then) == 1 and isinstance(then[0], Delete) and not compares and not orelse
        if self.full and not lone_delete and any(not isinstance(op, Get) for op in (*then, *orelse)):
            raise StoreFull("no space")
        return await super().txn(compares, then, orelse, timeout=timeout)


@dataclass
class Owner:
    store: FullStore
    transactions: GroupTransactions
    lease: int

    async def claim(self, above: int = 0) -> Registration:
        claim = await self.transactions.claim_launch(SPEC, above, self.lease)
        assert isinstance(claim, Registration)
        return claim

    async def publish(self, claim: Registration) -> ClaimRejected | None:
        endpoint = EndpointRecord(
            group="a",
            pool="p",
            node="n1",
            generation=claim.generation,
            launch=claim.launch,
            url="http://127.0.0.1:1",
            model="m",
            revision="r",
            tokenizer="",
            tokenizer_digest="",
            context_length=1,
            vocab_size=1,
            max_running=1,
            max_queued=1,
        )
        return await self.transactions.publish(endpoint, Secret(launch=claim.launch, api_key="k"), self.lease)

    async def fault(self, launch: str, reason: str = "process-exited") -> bool:
        notice = FaultNotice(fault_id="f1234", group="a", launch=launch, generation=0, reason=reason, at_ms=1.0)
        return await self.transactions.write_fault(notice)

    async def present(self, *keys: str) -> list[bool]:
        return [await self.store.get(key) is not None for key in keys]


@pytest.fixture
async def owner() -> AsyncIterator[Owner]:
    store = FullStore()
    lease = (await store.grant(60)).id
    node = NodeLease(node="n1", boot_id="b", incarnation="i")
    await store.put(KEYS.node_lease("n1"), encode(node), lease=lease)
    yield Owner(store, GroupTransactions(store, KEYS, "n1", SpareLease(store)), lease)
    await store.close()


async def test_generation_exceeds_store_and_state_file(owner: Owner) -> None:
    assert (await owner.claim()).generation == 1
    assert (await owner.claim(above=7)).generation == 8
    assert (await owner.claim()).generation == 9


async def test_claim_removes_old_launch(owner: Owner) -> None:
    first = await owner.claim()
    assert await owner.publish(first) is None
    second = await owner.claim()
    launches = (await owner.store.range(f"{KEYS.group('a')}launches/")).kvs
    assert [decode(LaunchRecord, kv.value).launch for kv in launches] == [second.launch]
    assert await owner.present(KEYS.endpoint("a"), KEYS.secret("a")) == [False, False]


async def test_a_late_publish_after_the_fault_is_refused(owner: Owner) -> None:
    claim = await owner.claim()
    owner.store.unclear_writes = 1
    with pytest.raises(StoreUnavailable):
        await owner.publish(claim)
    assert await owner.fault(claim.launch)
    assert await owner.present(KEYS.endpoint("a"), KEYS.secret("a")) == [False, False]
    rejection = await owner.publish(claim)
    assert rejection is not None and "fault notice" in rejection.why
    assert await owner.present(KEYS.endpoint("a")) == [False]


async def test_publish_without_lease_key_is_inconclusive(owner: Owner) -> None:
    claim = await owner.claim()
    owner.store.expire(owner.lease)
    owner.lease = (await owner.store.grant(60)).id
    with pytest.raises(StoreUnavailable, match="lease key"):
        await owner.publish(claim)


async def test_an_older_launch_can_neither_publish_nor_write_a_fault(owner: Owner) -> None:
    old = await owner.claim()
    new = await owner.claim()
    rejection = await owner.publish(old)
    assert rejection is not None
    assert not await owner.fault(old.launch)
    assert await owner.publish(new) is None


async def test_claim_generation_needs_live_launch(owner: Owner) -> None:
    claim = await owner.claim()
    raised = await owner.transactions.claim_generation("a", claim.launch, claim.generation, owner.lease)
    assert isinstance(raised, Registration)
    assert (raised.launch, raised.generation) == (claim.launch, claim.generation + 1)
    assert await owner.publish(raised) is None
    assert await owner.fault(claim.launch)
    again = await owner.transactions.claim_generation("a", claim.launch, raised.generation, owner.lease)
    assert isinstance(again, ClaimRejected)


async def test_unconfirmed_claim_can_be_retried(owner: Owner) -> None:
    claim = await owner.claim()
    owner.store.unclear_writes = 1
    with pytest.raises(StoreUnavailable):
        await owner.transactions.claim_generation("a", claim.launch, claim.generation, owner.lease)
    raised = await owner.transactions.claim_generation("a", claim.launch, claim.generation, owner.lease)
    assert isinstance(raised, Registration)
    assert raised.generation == claim.generation + 2
    assert await owner.publish(raised) is None


async def test_raised_generation_is_inconclusive(owner: Owner) -> None:
    """A refusal would kill a launch that is healthy and still registered (R5)."""
    first = await owner.claim()
    raised = await owner.transactions.claim_generation("a", first.launch, first.generation, owner.lease)
    assert isinstance(raised, Registration) and raised.generation > first.generation
    with pytest.raises(StoreUnavailable):
        await owner.publish(first)
    assert await owner.publish(raised) is None


async def test_fault_write_is_idempotent(owner: Owner) -> None:
    claim = await owner.claim()
    assert await owner.publish(claim) is None
    owner.store.unclear_writes = 1
    with pytest.raises(StoreUnavailable):
        await owner.fault(claim.launch)
    before = (await owner.store.range(KEYS.root)).kvs
    assert await owner.fault(claim.launch)
    after = (await owner.store.range(KEYS.root)).kvs
    assert [kv.key for kv in after] == [kv.key for kv in before], "one event, one notice, however often it is tried"
    kv = await owner.store.get(KEYS.fault("a", claim.launch))
    assert kv is not None and kv.lease != 0
    record = await owner.store.get(KEYS.group_launch("a", claim.launch))
    assert record is not None and decode(LaunchRecord, record.value).ended_why == "process-exited"


async def test_full_store_still_withdraws_endpoint(owner: Owner) -> None:
    claim = await owner.claim()
    assert await owner.publish(claim) is None
    owner.store.full = True
    assert await owner.fault(claim.launch)
    assert await owner.present(KEYS.endpoint("a"), KEYS.secret("a")) == [False, False]
    kv = await owner.store.get(KEYS.group_generation("a"))
    assert kv is not None and decode(Generation, kv.value).launch == claim.launch


async def test_a_former_owner_claims_nothing(owner: Owner) -> None:
    await owner.store.put(KEYS.group_spec("a"), encode(replace(SPEC, node="n2")))
    await owner.store.put(KEYS.endpoint("a"), b"the new owner's")
    assert isinstance(await owner.transactions.claim_launch(SPEC, 0, owner.lease), ClaimRejected)
    assert await owner.present(KEYS.endpoint("a"), KEYS.group_generation("a")) == [True, False]


async def test_another_writer_of_the_generation_is_a_refusal(owner: Owner) -> None:
    claim = await owner.claim()
    other = GroupTransactions(owner.store, KEYS, "n1", SpareLease(owner.store))
    assert isinstance(await other.claim_launch(SPEC, 0, owner.lease), Registration)
    rejection = await owner.publish(claim)
    assert rejection is not None
    assert "deleted" in rejection.why, "the other claim removed the record of our launch"


async def test_known_cause_replaces_secondary_failure(owner: Owner) -> None:
    """A rank on another host dies of the kill, and its daemon is faster than the one that knows why."""
    claim = await owner.claim()
    member = GroupTransactions(owner.store, KEYS, "n2", SpareLease(owner.store))
    crash = FaultNotice(
        fault_id="f1", group="a", launch=claim.launch, generation=0, reason="process-exited", by="node/n2"
    )
    assert await member.write_fault(crash)
    hang = FaultNotice(fault_id="f2", group="a", launch=claim.launch, generation=1, reason="hang", evidence="silent")
    assert await owner.transactions.write_fault(hang)
    kv = await owner.store.get(KEYS.fault("a", claim.launch))
    assert kv is not None
    stored = decode(FaultNotice, kv.value)
    assert (stored.fault_id, stored.reason) == ("f1", "hang") and "process-exited" in stored.evidence
    record = await owner.store.get(KEYS.group_launch("a", claim.launch))
    assert record is not None and decode(LaunchRecord, record.value).ended_why == "hang"
    again = FaultNotice(fault_id="f3", group="a", launch=claim.launch, generation=1, reason="process-exited")
    assert await member.write_fault(again)
    kv = await owner.store.get(KEYS.fault("a", claim.launch))
    assert kv is not None and decode(FaultNotice, kv.value) == stored
