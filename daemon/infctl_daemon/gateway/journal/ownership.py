"""Checks that this gateway still owns its streams, after a process pause or an unexpected abort (R3, R5).

After a pause that may have outlasted our lease, output is buffered until etcd names the owners or the query times out;
an etcd outage does not change ownership. An abort that we did not send may come from a successor, so another attempt
follows only if etcd confirms our ownership or our lease is certainly valid.
"""

import asyncio

import structlog

from infctl.domain.errors import StoreError
from infctl.domain.request.events import AttemptBroken
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.journal.leases import HeldLease
from infctl_daemon.gateway.journal.writer import JournalWriter
from infctl_daemon.gateway.streams.registry import StreamRegistry
from infctl_daemon.gateway.streams.stream import Stream
from infctl_daemon.gateway.upstream.last_seen import LastSeen

TICK_SECONDS = 0.5  # well below a lease's TTL, after which streams can be taken over
CHECK_TIMEOUT = 2.0  # streams pause meanwhile, so no longer than an etcd election
log = structlog.get_logger()


class OwnershipCheck:
    """`run` keeps advancing `LastSeen.awake_until`, by which pauses are detected. `own_lease` is our lease."""

    def __init__(
        self,
        context: GatewayContext,
        registry: StreamRegistry,
        last_seen: LastSeen,
        journal: JournalWriter,
        own_lease: HeldLease,
    ) -> None:
        self._context = context
        self._registry = registry
        self._last_seen = last_seen
        self._journal = journal
        self._own_lease = own_lease
        self._check_task: asyncio.Task[None] | None = None
        self._unconfirmed: list[Stream] = []
        self._max_pause = self._context.limits.lease_ttl / 3  # a regularly renewed lease survives a pause this long

    async def run(self) -> None:
        self._last_seen.awake_until = self._context.now() + self._max_pause
        while True:
            await asyncio.sleep(TICK_SECONDS)
            now = self._context.now()
            if now > self._last_seen.awake_until:
                self.on_pause()
            self._last_seen.awake_until = now + self._max_pause

    def on_pause(self) -> None:
        """Buffer all output and start the check. Called by the first frame or timer after a pause."""
        paused_seconds = self._context.now() - self._last_seen.awake_until + self._max_pause
        self._last_seen.awake_until = self._context.now() + self._max_pause
        self._last_seen.woke_at = self._context.now()
        self._context.pauses += 1
        streams = [stream for stream in self._registry.streams.values() if stream.buffer is None]
        log.warning("gateway.stood_still", seconds=round(paused_seconds, 1), streams=len(streams))
        for stream in streams:
            stream.start_buffering(lambda: None)
        self._unconfirmed += streams
        if self._check_task is not None:
            self._check_task.cancel()  # a response from before this pause is stale
        self._check_task = asyncio.get_running_loop().create_task(self._check_owners(), name="ownership check")

    async def _check_owners(self) -> None:
        try:
            async with asyncio.timeout(CHECK_TIMEOUT):
                await self._journal.check_fences([stream.fence for stream in self._unconfirmed])
        except (StoreError, TimeoutError) as error:
            log.warning("gateway.owners_unknown", why=str(error) or "timed out")
        if self._context.now() > self._last_seen.awake_until:
            self.on_pause()  # paused again during the query
            return
        streams = self._unconfirmed
        self._unconfirmed = []
        for stream in streams:
            if stream.fence.gone:
                # even if buffered frames ended it meanwhile: only the new owner may report the end
                stream.disconnect_clients()
            elif (buffer := stream.buffer) is not None:
                buffer.release(len(stream.tokens))
                stream.buffer = None

    async def confirm(self, stream: Stream, event: AttemptBroken) -> None:
        """Feed an unexpected abort to the stream once its ownership is settled."""
        while not stream.ended.is_set():
            try:
                async with asyncio.timeout(CHECK_TIMEOUT):
                    await self._journal.check_fences([stream.fence])
                break
            except StoreError, TimeoutError:
                if self._own_lease.holds:
                    break
                await asyncio.sleep(TICK_SECONDS)
        stream.feed(event)
