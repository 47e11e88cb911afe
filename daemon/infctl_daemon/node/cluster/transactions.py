"""The etcd transactions that register, publish and end a launch.

Invariants:
* the generation only rises, by compare-and-swap, and is never deleted (R1);
* an endpoint is written only while its launch is registered, has not ended and has no fault notice, and while the
  endpoint's lease holds the node's lease key;
* a failed compare is a rejection only if the read-back shows another writer or a fault (R5); otherwise it raises
  `StoreUnavailable` and the caller retries;
* a fault is one idempotent transaction. The first notice of a launch stays, except that a known cause replaces an
  unexplained one, and an exit replaces one that only followed it.
"""

import contextlib
import os
from collections.abc import Callable
from dataclasses import dataclass

import msgspec

from infctl.domain.causes import explains, traits
from infctl.domain.errors import LeaseLost, StoreFull, StoreUnavailable
from infctl.domain.ids import launch_id
from infctl.ports.store import Compare, Delete, Get, KeyValue, Op, Put, Relation, Store, Target, TxnResult
from infctl.store.codec import BadRecord, Record, decode, decode_stored, encode
from infctl.store.fault_notice import event_of, launch_end_ops, with_cause, withdrawal_ops
from infctl.store.keys import Keys
from infctl.store.notifications import notify_hosts
from infctl.store.records.cluster import (
    EndpointRecord,
    EventRecord,
    FaultNotice,
    Generation,
    GroupSpec,
    LaunchPlan,
    LaunchRecord,
    Secret,
)
from infctl.store.stamp import now_text
from infctl_daemon.node.cluster.assignments import spec_in
from infctl_daemon.node.cluster.leases import SpareLease

TXN_TIMEOUT = 5.0
_MAX_TRIES = 4


@dataclass(frozen=True, slots=True)
class Registration:
    """The last known generation key. `mod_revision` guards the next write."""

    launch: str
    generation: int
    mod_revision: int


@dataclass(frozen=True, slots=True)
class ClaimRejected:
    """A definite rejection; retrying will not help."""

    why: str


def _first_kv(txn: TxnResult, index: int) -> KeyValue | None:
    return txn.gets[index][0] if index < len(txn.gets) and txn.gets[index] else None


def _count_launch(last: Generation | None, spec: GroupSpec, ended: LaunchRecord | None) -> Generation:
    """Count one more launch of the group. The count starts again for a new group of the same name."""
    if last is None or spec.created_at not in ("", last.created_at):
        return Generation(generation=0, launch="", created_at=spec.created_at or now_text())
    return msgspec.structs.replace(
        last,
        created_at=last.created_at or last.at,
        restarts=last.restarts + 1,
        external_restarts=last.external_restarts + (ended is not None and ended.is_external),
    )


class _Launched(Record, frozen=True, kw_only=True):
    """The field that an endpoint and its secret share."""

    launch: str


class GroupTransactions:
    """The owner's writes for the groups of one node."""

    def __init__(
        self,
        store: Store,
        keys: Keys,
        node: str,
        spare_lease: SpareLease,
        entropy: Callable[[int], bytes] = os.urandom,
    ) -> None:
        self._store = store
        self._keys = keys
        self._node = node
        self._spare_lease = spare_lease
        self._entropy = entropy
        self._registrations: dict[str, Registration] = {}
        self._launches: dict[str, LaunchRecord] = {}

    def _compare_lease(self, lease: int) -> Compare:
        return Compare.held_by(self._keys.node_lease(self._node), lease)

    def _compare_not_ended(self, group: str, launch: str) -> Compare:
        """Compare that the launch has not ended. Ending it writes the second version of its record."""
        return Compare(self._keys.group_launch(group, launch), Target.VERSION, Relation.EQUAL, 1)

    def _encode_generation(self, before: Generation, launch: str, generation: int) -> bytes:
        changed = {"generation": generation, "launch": launch, "owner": self._node, "at": now_text(), "fenced": False}
        return encode(msgspec.structs.replace(before, **changed))

    async def claim_launch(
        self, spec: GroupSpec, above: int, lease: int, standby: str = ""
    ) -> Registration | ClaimRejected:
        """Register a launch under the next generation and delete older launch records. Raises StoreError.

        It gets the id `standby`, unless a claim whose response was lost has used that id up.
        """
        group = spec.name
        keys = self._keys
        key = keys.group_generation(group)
        reads = [Get(key), Get(f"{keys.group(group)}launches/", prefix=True), Get(keys.group_spec(group))]
        read = await self._store.txn([], reads)
        # the watch may lag, and a claim deletes the endpoint of whoever owns the group now
        stored = _first_kv(read, 2)
        latest_spec = spec_in(keys.parts(stored.key), stored.value) if stored else None
        if latest_spec and latest_spec.node != self._node:
            return ClaimRejected(f"the group now belongs to node/{latest_spec.node}")
        kv = _first_kv(read, 0)
        last = decode(Generation, kv.value) if kv else None
        current = last.generation if last else 0
        generation = 1 + max(current, above)
        is_unused = standby and (last is None or last.launch != standby)
        launch = standby if is_unused else launch_id(group, self._entropy(5))
        record = LaunchRecord(launch=launch, group=group, node=self._node, tp=spec.tp, started_at=now_text())
        earlier = {old.key: old.value for old in (read.gets[1] if len(read.gets) > 1 else ())}
        ended = None
        if last is not None and (value := earlier.get(keys.group_launch(group, last.launch))):
            with contextlib.suppress(BadRecord):  # it is deleted here
                ended = decode(LaunchRecord, value)
        ops: list[Op] = [Delete(old_key) for old_key in earlier]
        # an endpoint from a previous run may still be attached to that run's lease
        ops += [Delete(keys.endpoint(group)), Delete(keys.secret(group))]
        registered = self._encode_generation(_count_launch(last, spec, ended), launch, generation)
        ops += [Put(key, registered), Put(keys.group_launch(group, launch), encode(record))]
        compares = [Compare.unchanged(key, kv.mod_revision if kv else 0), self._compare_lease(lease)]
        txn = await self._store.txn(compares, ops, [Get(key)], timeout=TXN_TIMEOUT)
        if txn.succeeded:
            self._registrations[group] = Registration(launch, generation, txn.revision)
            self._launches[group] = record
            return self._registrations[group]
        latest_kv = _first_kv(txn, 0)
        if latest_kv is not None and (kv is None or latest_kv.mod_revision != kv.mod_revision):
            other = decode(Generation, latest_kv.value)
            return ClaimRejected(f"generation {other.generation} was taken by {other.owner} for {other.launch}")
        raise StoreUnavailable("this daemon does not currently hold the node's lease key")

    async def claim_generation(self, group: str, launch: str, above: int, lease: int) -> Registration | ClaimRejected:
        """Claim the next generation for the running launch (R7). Raises StoreError."""
        key = self._keys.group_generation(group)
        kv = await self._store.get(key)
        current = decode(Generation, kv.value) if kv else None
        if kv is None or current is None or current.launch != launch:
            return ClaimRejected(f"the registered launch is {current.launch if current else 'none'}")
        generation = 1 + max(current.generation, above)
        txn = await self._store.txn(
            [Compare.unchanged(key, kv.mod_revision), *self._compare_alive(group, launch), self._compare_lease(lease)],
            [Put(key, self._encode_generation(current, launch, generation))],
            self._read_back_ops(group, launch),
            timeout=TXN_TIMEOUT,
        )
        if txn.succeeded:
            self._registrations[group] = Registration(launch, generation, txn.revision)
            return self._registrations[group]
        return self._prove_rejection(txn, launch, current.generation)

    def _compare_alive(self, group: str, launch: str) -> list[Compare]:
        return [self._compare_not_ended(group, launch), Compare.absent(self._keys.fault(group, launch))]

    def _read_back_ops(self, group: str, launch: str) -> list[Op]:
        keys = self._keys
        return [
            Get(keys.group_generation(group)),
            Get(keys.group_launch(group, launch)),
            Get(keys.fault(group, launch)),
        ]

    def _prove_rejection(self, txn: TxnResult, launch: str, generation: int) -> ClaimRejected:
        """Return the rejection that the read-back proves, or raise StoreUnavailable."""
        registered, record, fault = (_first_kv(txn, i) for i in range(3))
        if fault is not None:
            return ClaimRejected("there is a fault notice for this launch")
        if record is None or record.version != 1:
            return ClaimRejected("the launch has ended or its record was deleted")
        latest = decode(Generation, registered.value) if registered else None
        if latest is None or latest.launch != launch:
            return ClaimRejected(f"the registered launch is {latest.launch if latest else 'none'}")
        if latest.generation > generation:
            # still our launch; the caller must retry with the current generation
            raise StoreUnavailable(f"generation {latest.generation} of {launch} was claimed concurrently")
        raise StoreUnavailable("this daemon does not currently hold the node's lease key")

    async def recall(self, group: str, launch: str) -> Registration | None:
        """Load the registration that a previous run made for this launch. Raises StoreError.

        Returns None if it is already known or does not exist. If another launch is registered, `publish` rejects.
        """
        if (registration := self._registrations.get(group)) is not None and registration.launch == launch:
            return None
        generation_key = self._keys.group_generation(group)
        record_key = self._keys.group_launch(group, launch)
        read = await self._store.txn([], [Get(generation_key), Get(record_key)], timeout=TXN_TIMEOUT)
        kv = _first_kv(read, 0)
        launch_kv = _first_kv(read, 1)
        registered = decode(Generation, kv.value) if kv else None
        if kv is None or registered is None or registered.launch != launch:
            return None
        if launch_kv is not None:
            self._launches[group] = decode(LaunchRecord, launch_kv.value)
        self._registrations[group] = Registration(launch, registered.generation, kv.mod_revision)
        return self._registrations[group]

    async def publish(self, endpoint: EndpointRecord, secret: Secret, lease: int) -> ClaimRejected | None:
        """Write the endpoint and its key under the node's lease. Raises StoreError."""
        group = endpoint.group
        launch = endpoint.launch
        keys = self._keys
        registration = self._registrations.get(group)
        if registration is None or registration.launch != launch:
            return ClaimRejected("this daemon did not claim the launch")
        if registration.generation != endpoint.generation:
            raise StoreUnavailable(f"generation {registration.generation} of {launch} was claimed concurrently")
        txn = await self._store.txn(
            [
                Compare.unchanged(keys.group_generation(group), registration.mod_revision),
                *self._compare_alive(group, launch),
                self._compare_lease(lease),
            ],
            [Put(keys.endpoint(group), encode(endpoint), lease), Put(keys.secret(group), encode(secret), lease)],
            self._read_back_ops(group, launch),
            timeout=TXN_TIMEOUT,
        )
        return None if txn.succeeded else self._prove_rejection(txn, launch, endpoint.generation)

    async def restate(
        self, group: str, launch: str, state: str, hand_over_at: str = "", conversation_seconds: float = 0.0
    ) -> int:
        """Change only the endpoint's state. Return its revision, or 0 if the launch has no endpoint. Raises StoreError.

        `hand_over_at` is when gateways should migrate its streams. It is set once, and cleared by a change of state.
        `conversation_seconds` is set with the state.
        """
        key = self._keys.endpoint(group)
        kv = await self._store.get(key)
        if kv is None:
            return 0
        stored = decode_stored(EndpointRecord, kv.value, kv.mod_revision)
        if stored.record.launch != launch:
            return 0
        if stored.record.state == state and (not hand_over_at or stored.record.hand_over_at):
            return kv.mod_revision
        record = msgspec.structs.replace(stored.record, state=state, hand_over_at=hand_over_at)
        if stored.record.state != state:
            record = msgspec.structs.replace(record, conversation_seconds=conversation_seconds)
        value = stored.encode(record)
        txn = await self._store.txn(
            [Compare.unchanged(key, kv.mod_revision)], [Put(key, value, keep_lease=True)], timeout=TXN_TIMEOUT
        )
        if not txn.succeeded:
            raise StoreUnavailable("the endpoint was modified concurrently")
        return txn.revision

    async def write_fault(self, notice: FaultNotice) -> bool:
        """End a launch: delete its endpoint and key, and write the notice unless one exists. Raises StoreError.

        Returns False if another launch is registered. If the store is full, only the deletes are done.
        """
        group = notice.group
        launch = notice.launch
        keys = self._keys
        registration = self._registrations.get(group)
        for _ in range(_MAX_TRIES):
            if registration is None or registration.launch != launch or not self._has_launch_record(group, launch):
                read = await self._store.txn([], self._read_back_ops(group, launch), timeout=TXN_TIMEOUT)
                kv, launch_kv, notice_kv = (_first_kv(read, i) for i in range(3))
                registered = decode(Generation, kv.value) if kv else None
                if kv is None or registered is None or registered.launch != launch:
                    return False
                if notice_kv is not None:
                    await self._explain(notice_kv, launch_kv, notice)
                    return True
                if launch_kv is not None:
                    self._launches[group] = record = decode(LaunchRecord, launch_kv.value)
                    if record.ended_at:
                        return True  # it ended so long ago that its notice has expired
                registration = Registration(launch, registered.generation, kv.mod_revision)
                notice = msgspec.structs.replace(notice, generation=registration.generation)
            ops = withdrawal_ops(keys, group)
            try:
                ops += await self._notice_ops(notice)
                compares = [
                    Compare.unchanged(keys.group_generation(group), registration.mod_revision),
                    Compare.absent(keys.fault(group, launch)),
                ]
                txn = await self._store.txn(compares, ops, timeout=TXN_TIMEOUT)
            except StoreFull:
                return await self._withdraw_when_full(group, launch)
            except LeaseLost:
                continue  # the spare lease had expired; the next one is fresh
            if txn.succeeded:
                return True
            registration = None  # the generation was raised or the fault was reported: read again
        raise StoreUnavailable("too many concurrent changes to the generation")

    async def _explain(self, notice_kv: KeyValue, launch_kv: KeyValue | None, notice: FaultNotice) -> None:
        """Replace the first notice's cause if `notice` explains it: a secondary failure can be reported first."""
        first_notice = decode(FaultNotice, notice_kv.value)
        keys = self._keys
        died_earlier = traits(first_notice.reason).unexplained and 0 < first_notice.precedence < notice.precedence
        if not (died_earlier or explains(notice.reason, first_notice.reason)) or launch_kv is None:
            return
        evidence = (
            f"{notice.evidence}; first reported by {first_notice.by}: {first_notice.reason}: {first_notice.evidence}"
        )
        has_own_cause = explains(notice.reason, first_notice.reason) and notice.fault_id != first_notice.fault_id
        cause = notice.caused_by or (notice.fault_id if has_own_cause else "")
        explained = msgspec.structs.replace(
            notice,
            fault_id=first_notice.fault_id,
            generation=first_notice.generation,
            at=first_notice.at,
            at_ms=first_notice.at_ms,
            evidence=evidence,
            caused_by=cause,
        )
        event = EventRecord(
            at=now_text(),
            kind="fault.explained",
            subject=f"group/{notice.group}",
            actor=notice.by,
            reason=notice.reason,
            fault_id=first_notice.fault_id,
            message=notice.evidence,
            fields={"launch": notice.launch, "caused_by": cause},
        )
        record = with_cause(decode(LaunchRecord, launch_kv.value), notice)
        key = keys.fault(notice.group, notice.launch)
        launch_key = keys.group_launch(notice.group, notice.launch)
        txn = await self._store.txn(
            [Compare.unchanged(key, notice_kv.mod_revision), Compare.unchanged(launch_key, launch_kv.mod_revision)],
            [
                Put(key, encode(explained), keep_lease=True),
                Put(launch_key, encode(record)),
                Put(keys.event(f"{event_of(first_notice)}-why"), encode(event), await self._spare_lease.take()),
            ],
            timeout=TXN_TIMEOUT,
        )
        if not txn.succeeded:
            raise StoreUnavailable("another host changed the fault notice concurrently")

    def _has_launch_record(self, group: str, launch: str) -> bool:
        """Check whether the launch's record is cached; ending the launch preserves its fields."""
        return group in self._launches and self._launches[group].launch == launch

    async def _withdraw_when_full(self, group: str, launch: str) -> bool:
        """Delete the endpoint from a full database.

        Over its quota, etcd rejects every transaction except a lone delete. Only the owner writes these keys, so a read
        before the delete is guard enough.
        """
        for key in (self._keys.endpoint(group), self._keys.secret(group)):
            kv = await self._store.get(key)
            if kv is not None and decode(_Launched, kv.value).launch == launch:
                await self._store.txn((), (Delete(key),), timeout=TXN_TIMEOUT)
        return True

    async def _notice_ops(self, notice: FaultNotice) -> list[Op]:
        record = self._launches.get(notice.group)
        if record is None or record.launch != notice.launch:
            record = LaunchRecord(launch=notice.launch, group=notice.group, node=self._node)
        return launch_end_ops(self._keys, notice, record, await self._spare_lease.take())


async def write_plan(store: Store, keys: Keys, plan: LaunchPlan) -> ClaimRejected | None:
    """Write the plan of a multi-host launch that is registered and has not ended. Idempotent. Raises StoreError."""
    group = plan.group
    launch = plan.launch
    plan_key = keys.launch_plan(group, launch)
    generation_key = keys.group_generation(group)
    fault_key = keys.fault(group, launch)
    launch_key = keys.group_launch(group, launch)
    unended = Compare(launch_key, Target.VERSION, Relation.EQUAL, 1)  # ending it writes the second version
    for _ in range(_MAX_TRIES):
        kv = await store.get(generation_key)
        registered = decode(Generation, kv.value) if kv else None
        if kv is None or registered is None or registered.launch != launch:
            return ClaimRejected(f"the registered launch is {registered.launch if registered else 'none'}")
        txn = await store.txn(
            [
                Compare.unchanged(generation_key, kv.mod_revision),
                unended,
                Compare.absent(fault_key),
                Compare.absent(plan_key),
            ],
            [Put(plan_key, encode(plan)), *notify_hosts(keys, plan.spec)],
            [Get(plan_key), Get(fault_key), Get(launch_key)],
            timeout=TXN_TIMEOUT,
        )
        if txn.succeeded:
            return None
        plans, notices, launches = txn.gets
        if plans:
            return None  # an earlier attempt wrote it
        if notices:
            return ClaimRejected("there is a fault notice for this launch")
        if not launches or launches[0].version != 1:
            return ClaimRejected("the launch has ended or its record was deleted")
    raise StoreUnavailable("too many concurrent changes to the generation")
