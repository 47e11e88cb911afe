"""Moves the keys of long-running requests to a newer lease, so that they can be taken over at any age.

Prompts, tokens, ended choices and idempotency keys are written once, on a lease that is never renewed.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Callable
from dataclasses import dataclass, field

import structlog

from infctl.domain.errors import StoreError
from infctl.ports.request_store import RequestStore
from infctl.ports.store import Compare, Get, Put
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.journal.budget import KEY_BYTES, BudgetExceeded
from infctl_daemon.gateway.journal.token_log import TokenLog
from infctl_daemon.gateway.journal.txn_batch import batches
from infctl_daemon.gateway.streams.request_registry import ClientRequest, RequestRegistry

RENEW_AFTER = 420.0  # seconds
CHECK_INTERVAL = 20.0
log = structlog.get_logger()


def idempotency_key(context: GatewayContext, principal: str, key: str) -> str:
    """Return where a client's idempotency key is stored."""
    return context.keys.idem(principal, hashlib.sha256(key.encode()).hexdigest())


@dataclass(eq=False)
class JournalRenewal:
    """`lease` returns the newest lease, or 0."""

    context: GatewayContext
    store: RequestStore
    requests: RequestRegistry
    lease: Callable[[], int]
    token_log: TokenLog
    _renewed_at: dict[str, float] = field(default_factory=dict)  # by request; at first, when it was seen

    async def run(self) -> None:
        while True:
            await asyncio.sleep(CHECK_INTERVAL)
            await self.renew_due(self.context.now())

    async def renew_due(self, now: float) -> None:
        """Renew the requests whose keys are RENEW_AFTER old. After a failure, the next call tries again."""
        running = self.requests.resumable()
        self._renewed_at = {request.id: self._renewed_at.get(request.id, now) for request in running}
        for request in running:
            try:
                if now - self._renewed_at[request.id] >= RENEW_AFTER and self.lease():
                    await self._renew(request)
                    self._renewed_at[request.id] = now
            except StoreError as error:
                log.warning("journal.not_renewed", request_id=request.id, why=error.message)
                if not isinstance(error, BudgetExceeded):
                    return

    async def _renew(self, request: ClientRequest) -> None:
        """Write the request's keys again as they are. Raises StoreError."""
        keys = self.context.keys
        lead = request.streams[0]
        reads = [
            Get(prefix_of(request.id), prefix=True) for prefix_of in (keys.stream, keys.prompt, keys.request_tokens)
        ]
        if key := lead.caller.options.key:
            reads.append(Get(idempotency_key(self.context, request.principal.name, key)))
        running = {stream.fence.key for stream in request.streams if not stream.ended.is_set()}  # on a held lease
        stored = {kv.key: kv for kvs in (await self.store.txn([], reads)).gets for kv in kvs if kv.key not in running}
        size = sum(len(kv.value) + KEY_BYTES for kv in stored.values())
        if not self.token_log.budget.has_room(request.principal.name, size, started=True):
            raise BudgetExceeded(request.principal.name)
        if prompt := stored.get(keys.prompt(lead.id)):
            await self.token_log.renew_prompt(prompt)
        self.token_log.charge(request.principal.name, size)
        for puts in batches([Put(kv.key, kv.value, self.lease()) for kv in stored.values()], []):
            while puts:
                unchanged = [Compare.unchanged(put.key, stored[put.key].mod_revision) for put in puts]
                reply = await self.store.txn(unchanged, puts, [Get(put.key) for put in puts])
                # a key that changed meanwhile is on a new lease already
                unchanged_keys = {
                    kv.key for kvs in reply.gets for kv in kvs if kv.mod_revision == stored[kv.key].mod_revision
                }
                puts = [put for put in puts if put.key in unchanged_keys]
