"""Store writes of a multi-host launch: its plan is written once, and the first host's fault notice wins."""

from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass

import msgspec
import pytest

from infctl.domain.errors import StoreUnavailable
from infctl.ports.store import Compare, Delete, Op, Put, TxnResult
from infctl.store.codec import decode, encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import (
    EndpointRecord,
    FaultNotice,
    GroupSpec,
    Host,
    LaunchPlan,
    LaunchRecord,
    NodeLease,
    Secret,
)
from infctl_daemon.node.cluster.leases import SpareLease
from infctl_daemon.node.cluster.transactions import ClaimRejected, GroupTransactions, Registration, write_plan
from tests.support.store.memory_store import MemoryStore

KEYS = Keys("default")
SPEC = GroupSpec(
    name="g", pool="p", node="a", hosts=[Host(node="a"), Host(node="b")], model_path="/m", max_running=1,
    max_queued=1, tp=2,
)  # fmt: skip


class MeddledStore(MemoryStore):
    """Lets something happen between what is read and the write of a plan."""

    meddle: list[tuple[str, bytes]]

    async def txn(
        self, compares: Sequence[Compare], then: Sequence[Op], orelse: Sequence[Op] = (), *, timeout: float = 5.0
    ) -> TxnResult:
        if any(isinstance(op, Put) and op.key.endswith("/plan") for op in then) and getattr(self, "meddle", None):
            key, value = self.meddle.pop(0)
            await super().txn([], [Put(key, value)])
        return await super().txn(compares, then, orelse, timeout=timeout)


@dataclass
class Launched:
    """A launch that node `a` claimed, with a member on `b`."""

    store: MeddledStore
    owner: GroupTransactions
    member: GroupTransactions
    registration: Registration
    lease: int

    @property
    def launch(self) -> str:
        return self.registration.launch

    def plan(self, launch: str = "", at: str = "") -> LaunchPlan:
        return LaunchPlan(
            launch=launch or self.launch, group="g", owner="a", spec=SPEC, served_model="m", revision="r",
            leader="10.0.0.1", rendezvous=1, url="http://10.0.0.1:1", at=at,
        )  # fmt: skip

    def notice(self, fault_id: str, by: str, reason: str = "process-exited") -> FaultNotice:
        return FaultNotice(
            fault_id=fault_id, group="g", launch=self.launch, generation=0, reason=reason, evidence=by, by=by,
            at="2030-01-01T00:00:00Z", at_ms=1.0,
        )  # fmt: skip

    async def read_plan(self) -> LaunchPlan | None:
        kv = await self.store.get(KEYS.launch_plan("g", self.launch))
        return decode(LaunchPlan, kv.value) if kv else None

    async def read_notice(self) -> FaultNotice | None:
        kv = await self.store.get(KEYS.fault("g", self.launch))
        return decode(FaultNotice, kv.value) if kv else None

    async def record(self) -> LaunchRecord:
        kv = await self.store.get(KEYS.group_launch("g", self.launch))
        assert kv is not None
        return decode(LaunchRecord, kv.value)

    async def publish(self) -> None:
        endpoint = EndpointRecord(
            group="g", pool="p", node="a", generation=self.registration.generation, launch=self.launch, url="http://10.0.0.1:1",
            model="m", revision="r", tokenizer="", tokenizer_digest="", context_length=1, vocab_size=1, max_running=1,
            max_queued=1,
        )  # fmt: skip
        assert await self.owner.publish(endpoint, Secret(launch=self.launch, api_key="k"), self.lease) is None

    async def events(self) -> int:
        return len((await self.store.range(f"{KEYS.root}events/")).kvs)


@pytest.fixture
async def launched() -> AsyncIterator[Launched]:
    store = MeddledStore()
    lease = (await store.grant(60)).id
    await store.put(KEYS.node_lease("a"), encode(NodeLease(node="a", boot_id="b", incarnation="i")), lease=lease)
    owner, member = (GroupTransactions(store, KEYS, node, SpareLease(store)) for node in ("a", "b"))
    registration = await owner.claim_launch(SPEC, 0, lease)
    assert isinstance(registration, Registration)
    yield Launched(store, owner, member, registration, lease)
    await store.close()


async def write(launched: Launched, plan: LaunchPlan) -> ClaimRejected | None:
    return await write_plan(launched.store, KEYS, plan)


async def test_plan_is_written_once(launched: Launched) -> None:
    assert await write(launched, launched.plan(at="first")) is None
    assert await write(launched, launched.plan(at="second")) is None
    assert await launched.read_plan() == launched.plan(at="first")


async def test_plan_write_survives_lost_response(launched: Launched) -> None:
    launched.store.unclear_writes = 1
    with pytest.raises(StoreUnavailable):
        await write(launched, launched.plan(at="first"))
    assert await write(launched, launched.plan(at="second")) is None
    assert await launched.read_plan() == launched.plan(at="first")


async def test_unregistered_launch_gets_no_plan(launched: Launched) -> None:
    rejection = await write(launched, launched.plan("g-bbbbbbbb"))
    assert rejection is not None and launched.launch in rejection.why
    assert await launched.store.get(KEYS.launch_plan("g", "g-bbbbbbbb")) is None


async def test_ended_launch_gets_no_plan(launched: Launched) -> None:
    assert await launched.member.write_fault(launched.notice("f1", "node/b"))
    rejection = await write(launched, launched.plan())
    assert rejection is not None and "fault notice" in rejection.why
    assert await launched.read_plan() is None


async def test_concurrent_notice_rejects_plan(launched: Launched) -> None:
    launched.store.meddle = [(KEYS.fault("g", launched.launch), encode(launched.notice("f1", "node/b")))]
    rejection = await write(launched, launched.plan())
    assert rejection is not None and "fault notice" in rejection.why
    assert await launched.read_plan() is None


async def test_no_plan_after_notice_expired(launched: Launched) -> None:
    assert await launched.member.write_fault(launched.notice("f1", "node/b"))
    await launched.store.txn([], [Delete(KEYS.fault("g", launched.launch))])
    assert await write(launched, launched.plan()) is not None
    assert await launched.read_plan() is None


async def test_plan_retries_after_generation_change(launched: Launched) -> None:
    key = KEYS.group_generation("g")
    kv = await launched.store.get(key)
    assert kv is not None
    launched.store.meddle = [(key, kv.value)]
    assert await write(launched, launched.plan()) is None
    assert await launched.read_plan() is not None


async def test_first_notice_wins_for_member(launched: Launched) -> None:
    await launched.publish()
    assert await launched.member.write_fault(launched.notice("f1", "node/b", "host-lost"))
    assert await launched.owner.write_fault(launched.notice("f2", "node/a"))
    stored = await launched.read_notice()
    assert stored is not None and (stored.fault_id, stored.by, stored.generation) == (
        "f1",
        "node/b",
        launched.registration.generation,
    )
    for key in (KEYS.endpoint("g"), KEYS.secret("g")):
        assert await launched.store.get(key) is None
    assert await launched.events() == 1


async def test_first_notice_wins_for_owner(launched: Launched) -> None:
    await launched.publish()
    assert await launched.owner.write_fault(launched.notice("f1", "node/a"))
    assert await launched.member.write_fault(launched.notice("f2", "node/b", "host-lost"))
    stored = await launched.read_notice()
    assert stored is not None and stored.fault_id == "f1"
    assert (await launched.record()).ended_why == "process-exited"
    assert await launched.events() == 1


async def test_member_fault_preserves_launch_record(launched: Launched) -> None:
    original = await launched.record()
    assert await launched.member.write_fault(launched.notice("f1", "node/b"))
    ended = await launched.record()
    assert (ended.node, ended.started_at, ended.tp) == ("a", original.started_at, 2) and original.started_at
    assert (ended.ended_by, ended.ended_why) == ("node/b", "process-exited")


async def test_restarted_owner_preserves_launch_record(
    launched: Launched,
) -> None:
    original = await launched.record()
    restarted = GroupTransactions(launched.store, KEYS, "a", SpareLease(launched.store))
    raised = await restarted.claim_generation("g", launched.launch, launched.registration.generation, launched.lease)
    assert isinstance(raised, Registration)
    assert await restarted.write_fault(launched.notice("f1", "node/a"))
    ended = await launched.record()
    assert (ended.started_at, ended.tp) == (original.started_at, 2)


async def test_expired_notice_is_not_rewritten(launched: Launched) -> None:
    """A host that was cut off for longer than notices last comes back with its own word for an old end."""
    assert await launched.owner.write_fault(launched.notice("f1", "node/a"))
    await launched.store.txn([], [Delete(KEYS.fault("g", launched.launch))])
    assert await launched.member.write_fault(launched.notice("f2", "node/b", "host-lost"))
    assert await launched.read_notice() is None
    record = await launched.record()
    assert (record.ended_by, record.ended_why) == ("node/a", "process-exited")
    assert await launched.events() == 1


async def test_replaced_launch_gets_no_notice(launched: Launched) -> None:
    assert isinstance(await launched.owner.claim_launch(SPEC, 0, launched.lease), Registration)
    assert not await launched.member.write_fault(launched.notice("f1", "node/b"))
    assert await launched.read_notice() is None


async def test_member_notice_gets_raised_generation(launched: Launched) -> None:
    raised = await launched.owner.claim_generation("g", launched.launch, 1, launched.lease)
    assert isinstance(raised, Registration)
    assert await launched.member.write_fault(launched.notice("f1", "node/b"))
    stored = await launched.read_notice()
    assert stored is not None and stored.generation == raised.generation


async def test_member_notice_retry_is_idempotent(launched: Launched) -> None:
    notice = launched.notice("f1", "node/b")
    reads_first = 1
    launched.store.unclear_writes = 0
    real = launched.store.txn
    results = []

    async def lose_response(*args: object, **kwargs: object) -> TxnResult:
        result = await real(*args, **kwargs)  # type: ignore[arg-type]
        results.append(result)
        if len(results) == reads_first + 1:
            raise StoreUnavailable("applied, but the answer was lost")
        return result

    launched.store.txn = lose_response  # type: ignore[method-assign]
    with pytest.raises(StoreUnavailable):
        await launched.member.write_fault(notice)
    assert await launched.member.write_fault(msgspec.structs.replace(notice, at_ms=2.0))
    stored = await launched.read_notice()
    assert stored is not None and stored.at_ms == 1.0
    assert await launched.events() == 1
