"""Keeps a request from being generated again from before a tool call that an executor has claimed.

New output could repeat the call under another key, and its effect with it. Only requests with tools are checked.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from infctl.domain.errors import LeaseLost, StoreDenied
from infctl.domain.ids import is_stream_id, request_of
from infctl.domain.parsing.output import OutputParser, ParserOptions
from infctl.domain.request.events import ErrorType
from infctl.domain.request.machine import TERMINAL
from infctl.domain.tools.key import ToolKey
from infctl.ports.store import Compare, Put, Relation, Store, Target
from infctl.store.codec import Record, encode
from infctl.store.keys import Keys
from infctl.store.records.tools import calls_in
from infctl_daemon.gateway.errors import ClientError, invalid
from infctl_daemon.gateway.journal.budget import KEY_BYTES, BudgetExceeded
from infctl_daemon.gateway.request.generation import RequestBatch
from infctl_daemon.gateway.streams.request_registry import ClientRequest
from infctl_daemon.gateway.tools.errors import LedgerFull, ledger_errors
from infctl_daemon.gateway.tools.ledger import is_older_than_loss
from infctl_daemon.gateway.tools.space import LedgerSpace

REPLACES = "x-infctl-replaces"


@dataclass(eq=False)
class RewindGuard:
    """Its checks raise ClientError, also if etcd is unavailable. `confirm_history` is as for the ledger."""

    store: Store
    keys: Keys
    space: LedgerSpace
    confirm_history: Callable[[], Awaitable[None]]

    async def check_rewind(self, request: ClientRequest) -> None:
        """Refuse to replace output that a client has received."""
        if _tools_of(request.batch) and (claimed := await self._list_claimed(request.id, request.principal.name)):
            raise _refusal(claimed[0], "rewound")

    async def check_takeover(self, request: ClientRequest) -> None:
        """Refuse to continue a restored request whose journal ends before a claimed call does."""
        if not (parsing := _tools_of(request.batch)):
            return
        claimed = await self._list_claimed(request.id, request.principal.name)
        for stream in request.streams:
            numbers = [key.number for key in claimed if key.stream == stream.id]
            if numbers and stream.state.phase not in TERMINAL:
                parser = OutputParser(parsing)
                if stream.job.request.parser_state:
                    await asyncio.to_thread(parser.take, stream.job.deltas_between(0, None))
                else:
                    await asyncio.to_thread(parser.feed, stream.text)
                if max(numbers) >= parser.complete_calls:
                    raise _refusal(ToolKey(stream.id, max(numbers)), "continued from its journal, which ends earlier")

    async def restart(self, batch: RequestBatch, principal: str, earlier: str) -> None:
        """Let `batch` replace the request `earlier`. Either this or a claim of that request's calls succeeds."""
        if not is_stream_id(earlier):
            raise invalid(f"{REPLACES} must be a request id, not {earlier[:40]!r}", REPLACES)
        if not _tools_of(batch):
            return
        earlier = request_of(earlier) or earlier
        if not self.space.budget.has_room(principal, 2 * KEY_BYTES, started=True):
            raise LedgerFull(BudgetExceeded(principal).message)
        self.space.charge(principal, 2 * KEY_BYTES)
        with ledger_errors(), contextlib.suppress(StoreDenied, LedgerFull):  # claims then fail anyway
            await self.confirm_history()
            if is_older_than_loss(earlier, (await self.store.range(self.keys.lost_history)).kvs):
                raise _claimed_error(
                    f"etcd has lost history, so the tool calls of request {earlier} may have been claimed, and it "
                    "cannot be restarted; send a new request with the calls that you have run and their results"
                )
            counts = (await self.store.range(self.keys.tool_counts(principal))).kvs
            reservation = await self.space.reserve(principal, counts)
            calls = self.keys.tool_calls_of(earlier, principal)
            unclaimed = Compare(calls, Target.CREATE, Relation.EQUAL, 0, prefix=True)
            mark = Put(self.keys.tool_restart(earlier, principal), encode(Record()), reservation.increment.lease)
            try:
                await self.store.txn([unclaimed], [mark, reservation.increment])
            except LeaseLost:
                self.space.lease_lost()
                raise
        if claimed := await self._list_claimed(earlier, principal):
            raise _refusal(claimed[0], "restarted")

    async def _list_claimed(self, request: str, principal: str) -> list[ToolKey]:
        with ledger_errors(), contextlib.suppress(StoreDenied):  # with the roles of 0.1.0, nothing can be claimed
            calls = await self.store.range(self.keys.tool_calls_of(request, principal), keys_only=True, timeout=5.0)
            return [key for key, *_ in calls_in(self.keys, calls.kvs)]
        return []


def _tools_of(batch: RequestBatch) -> ParserOptions | None:
    return batch.parsing if batch.parsing is not None and batch.parsing.tools else None


def _refusal(key: ToolKey, action: str) -> ClientError:
    return _claimed_error(
        f"the tool call {key} was claimed, so request {key.request} cannot be {action}; "
        "send a new request with that call and its result"
    )


def _claimed_error(message: str) -> ClientError:
    error = ClientError(ErrorType.CONFLICT, message, code="tool_call_claimed")
    error.headers = {"x-should-retry": "false"}  # OpenAI's and Anthropic's clients would retry a 409
    return error
