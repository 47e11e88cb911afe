"""The ledger of tool executions in etcd. `domain.tools.execution` has its rules.

Invariant: a claim is granted only after etcd has confirmed it, and every write is conditional on the record that was
read. A gateway keeps no state about a call, so any gateway serves any step. After etcd has lost history, no call
from before that counts as unclaimed (ADR 45).
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from infctl.domain.errors import LeaseLost, StoreError
from infctl.domain.ids import made_at
from infctl.domain.request.events import ErrorType
from infctl.domain.tools.execution import Claim, Refusal, State, assume_unknown, finish, grant
from infctl.domain.tools.key import ToolKey
from infctl.ports.store import Compare, Delete, Get, KeyValue, Op, Put, Store
from infctl.store.codec import Record, Stored, decode, encode
from infctl.store.keys import Keys
from infctl.store.lost_history import LostHistory
from infctl.store.records.tools import (
    LEASE,
    RECORD,
    ToolData,
    ToolEntry,
    ToolRecord,
    ToolRun,
    calls_in,
    decode_data,
    decode_entry,
)
from infctl.store.stamp import now_text
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.journal.budget import KEY_BYTES, BudgetExceeded
from infctl_daemon.gateway.journal.wait import wait_for_change
from infctl_daemon.gateway.tools.errors import LedgerFull
from infctl_daemon.gateway.tools.space import LedgerSpace

MAX_TRIES = 5  # of a write that loses a race
RECORD_BYTES = 400 + 2 * KEY_BYTES  # of a call, without its data
LOST_CLAIM = "etcd has lost history since the call was made, so the ledger cannot tell whether it has run"


@dataclass(frozen=True, slots=True)
class Reading:
    """All that etcd holds about a call at `revision`.

    `restarted`: its request was replaced by another one. `may_lack_claim`: etcd has lost history since the call's last
    write, or since its request was made if it has no record.
    """

    entry: ToolEntry | None
    data: ToolData
    restarted: bool
    may_lack_claim: bool
    counts: Sequence[KeyValue]
    revision: int


@dataclass(eq=False)
class ToolLedger:
    """Its methods raise ClientError, StoreError and BadRecord. `checks_runs`: idempotency keys may get lost.

    `confirm_history` returns once etcd knows of any loss that this gateway has noticed.
    """

    store: Store
    keys: Keys
    space: LedgerSpace
    confirm_history: Callable[[], Awaitable[None]]
    checks_runs: bool = False

    async def claim(
        self, key: ToolKey, principal: str, claim: Claim, arguments: str, lease_seconds: float
    ) -> tuple[ToolEntry, ToolData]:
        """Return the call after the claim. The claim was granted if the execution is `held_by` it."""
        for _ in range(MAX_TRIES):
            await self.confirm_history()
            reading = await self._read(key, principal)
            current = reading.entry
            recorded = current.record.execution if current else None
            assumed = assume_unknown(recorded, claim) if reading.may_lack_claim else recorded
            execution = grant(assumed, claim, leased=bool(current and current.lease))
            if isinstance(execution, Refusal):
                message = f"{key} was claimed for another tool or with other arguments"
                raise ClientError(ErrorType.CONFLICT, message, code="tool_call_mismatch")
            is_granted = execution.held_by(claim.id)
            if current and execution == recorded and not is_granted:
                return current, reading.data
            compares, ops = ([], []) if current else await self._admit(key, principal, reading)
            if not self.space.budget.has_room(principal, RECORD_BYTES + len(arguments), started=bool(current)):
                raise LedgerFull(BudgetExceeded(principal).message)
            now = now_text()
            data = ToolData(arguments=arguments, error="" if is_granted else LOST_CLAIM)
            record = ToolRecord(
                execution=execution,
                lease_seconds=lease_seconds,
                created_at=current.record.created_at if current else now,
                updated_at=now,
            )
            if written := await self._write(key, principal, current, record, data, compares, ops):
                return written, data
        raise _contention_error()

    async def renew(self, key: ToolKey, principal: str, claim: str) -> tuple[ToolEntry, ToolData]:
        """Extend a claim's lease, or replace an expired one if the call was not granted to another claim since."""
        for _ in range(MAX_TRIES):
            current, reading = await self._read_existing(key, principal)
            if not current.record.execution.held_by(claim):
                raise _claim_lost_error(current)
            if current.lease:
                with contextlib.suppress(LeaseLost):
                    await self.store.keep_alive(current.lease, timeout=5.0)
                    return current, reading.data
            if written := await self._write(key, principal, current, current.record, reading.data):
                return written, reading.data
        raise _contention_error()

    async def record(
        self, key: ToolKey, principal: str, claim: str, outcome: State, data: ToolData
    ) -> tuple[ToolEntry, ToolData]:
        """Record the outcome of a claim."""
        for _ in range(MAX_TRIES):
            current, reading = await self._read_existing(key, principal)
            execution = finish(current.record.execution, claim, outcome)
            if isinstance(execution, Refusal):
                raise _claim_lost_error(current)
            if execution == current.record.execution:
                return current, reading.data
            record = replace(current.record, execution=execution, updated_at=now_text())
            data = replace(data, arguments=reading.data.arguments)
            if data.result is not None and not self.space.budget.has_room(principal, len(encode(data)), started=True):
                message = f"{BudgetExceeded(principal).message}; record the outcome with result_omitted"
                raise ClientError(ErrorType.INVALID_REQUEST, message, code="tool_ledger_full", param="result")
            if written := await self._write(key, principal, current, record, data):
                return written, data
        raise _contention_error()

    async def get(self, key: ToolKey, principal: str, wait: float) -> tuple[ToolEntry, ToolData]:
        """Return a call once it is not running, or after `wait` seconds."""
        now = asyncio.get_running_loop().time
        deadline = now() + wait
        while True:
            current, reading = await self._read_existing(key, principal)
            if current.state is not State.RUNNING or now() >= deadline:
                return current, reading.data
            await wait_for_change(self.store, [self.keys.tool_call(key, principal)], reading.revision, deadline - now())

    async def _read(self, key: ToolKey, principal: str) -> Reading:
        reads = [
            Get(self.keys.tool_call(key, principal), prefix=True),
            Get(self.keys.tool_data(key, principal)),
            Get(self.keys.tool_restart(key.request, principal)),
            Get(self.keys.tool_counts(principal), prefix=True),
            Get(self.keys.lost_history),
        ]
        reply = await self.store.txn([], reads)
        call_kvs, data, restarted, counts, losses = reply.gets
        entry = next((decode_entry(*call) for call in calls_in(self.keys, call_kvs)), None)
        if entry:
            may_lack_claim = any(entry.stored.mod_revision < loss.mod_revision for loss in losses)
        else:
            may_lack_claim = is_older_than_loss(key.request, losses)
        tool_data = decode_data(entry, data[0] if data else None)
        return Reading(entry, tool_data, bool(restarted), may_lack_claim, counts, reply.revision)

    async def _read_existing(self, key: ToolKey, principal: str) -> tuple[ToolEntry, Reading]:
        reading = await self._read(key, principal)
        if reading.entry is None:
            message = f"{key} was never claimed by {principal}, or its record has expired"
            raise ClientError(ErrorType.INVALID_REQUEST, message, code="not_found", status=404)
        return reading.entry, reading

    async def _admit(self, key: ToolKey, principal: str, reading: Reading) -> tuple[list[Compare], list[Op]]:
        """Return the further conditions and writes of a call's first claim."""
        if not self.space.covers(key.request):
            message = (
                f"{key} was not issued in the last {self.space.settings.retention:g} s (tools.retentionSeconds), "
                "so the ledger cannot tell whether it has run"
            )
            raise ClientError(ErrorType.INVALID_REQUEST, message, code="tool_key_expired", status=410)
        if reading.restarted:
            message = f"the request of {key} was restarted; run the calls of the new response instead"
            raise ClientError(ErrorType.CONFLICT, message, code="tool_call_superseded")
        reservation = await self.space.reserve(principal, reading.counts)
        compares = [reservation.has_room, Compare.absent(self.keys.tool_restart(key.request, principal))]
        ops: list[Op] = [reservation.increment]
        if self.checks_runs:
            run_key = self.keys.tool_run(key.request, principal)
            value = encode(ToolRun(request=key.request))
            if (run := await self.store.get(run_key)) is None:
                compares.append(Compare.absent(run_key))
                self.space.charge(principal, KEY_BYTES + len(value))
            elif (claimed := decode(ToolRun, run.value).request) != key.request:
                message = f"request {claimed} had the same idempotency key, and its tool calls were claimed"
                raise ClientError(ErrorType.CONFLICT, message, code="tool_call_superseded")
            ops.append(Put(run_key, value, reservation.increment.lease))
        return compares, ops

    async def _write(
        self,
        key: ToolKey,
        principal: str,
        current: ToolEntry | None,
        record: ToolRecord,
        data: ToolData,
        compares: Sequence[Compare] = (),
        ops: Sequence[Op] = (),
    ) -> ToolEntry | None:
        """Replace `current`, with a new lease for the executor of a running call. Return None after a lost race."""
        value = encode(data)
        self.space.charge(principal, RECORD_BYTES + len(value))  # before any wait, so that concurrent calls see it
        call_key = self.keys.tool_call(key, principal)
        retention_lease = await self.space.lease()
        stored = current.stored if current else Stored(record, {})
        lease = (await self.store.grant(record.lease_seconds)).id if record.execution.state is State.RUNNING else 0
        writes = [
            Put(call_key + RECORD, stored.encode(record), retention_lease),
            Put(self.keys.tool_data(key, principal), value, retention_lease),
            Put(call_key + LEASE, encode(Record()), lease) if lease else Delete(call_key + LEASE),
            Put(self.keys.tool_history, encode(Record())),
        ]
        try:
            unchanged = Compare.unchanged(call_key + RECORD, stored.mod_revision)
            reply = await self.store.txn([unchanged, *compares], [*writes, *ops, Get(self.keys.tool_history)])
        except LeaseLost:
            self.space.lease_lost()
            return None
        if reply.succeeded:  # so that we notice the loss of this write, even if nothing else has changed
            self.store.require(self.keys.tool_history, reply.gets[0][0].version)
        previous_lease = current.lease if current else 0
        unused_lease = previous_lease if reply.succeeded else lease
        if unused_lease:
            with contextlib.suppress(StoreError):  # it also expires
                await self.store.revoke(unused_lease, timeout=1.0)
        written = ToolEntry(key, principal, Stored(record, stored.unknown, reply.revision), lease)
        return written if reply.succeeded else None


def is_older_than_loss(request: str, losses: Sequence[KeyValue]) -> bool:
    """`losses` has the key `Keys.lost_history`, if it exists. Raises BadRecord."""
    return any(made_at(request) <= decode(LostHistory, loss.value).at_ms for loss in losses)


def _claim_lost_error(current: ToolEntry) -> ClientError:
    message = f"this claim does not hold {current.key}, which is {current.state}"
    return ClientError(ErrorType.CONFLICT, message, code="tool_claim_lost", param="claim_id")


def _contention_error() -> ClientError:
    return ClientError(ErrorType.UNAVAILABLE, "the call's record keeps changing; try again")
