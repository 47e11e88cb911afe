"""Corrects the prefix index with the block hashes that node daemons derive from their engines' KV events.

No request waits for a feed. While one fails, its launch is routed to by what this gateway sent there (R9).
"""

import asyncio

import aiohttp
import msgspec
import structlog

from infctl.store.kv_feed import WAIT, KvFeedReply
from infctl.store.records.cluster import EndpointRecord
from infctl.store.records.gateways import KV_FEED_LOST
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.metrics import KV_UPDATES
from infctl_daemon.gateway.routing.daemon_probe import DaemonProbe
from infctl_daemon.gateway.routing.table import RoutingTable
from infctl_daemon.runtime.log import record_fields

log = structlog.get_logger()
POLL_TIMEOUT = WAIT + 3.0
SCAN_INTERVAL = 0.5  # seconds between looks for new launches
POLL_INTERVAL = 0.1  # seconds between the polls of one feed,
POLLS_PER_SECOND = 100  # and the limit for all feeds together
RETRY_SECONDS = 1.0
_decode = msgspec.json.Decoder(KvFeedReply).decode

Cursor = tuple[str, int]  # a feed and a sequence in it
START: Cursor = "", 0  # asks for a snapshot


class KvFeeds:
    """Follows the feed of every launch that has one. `daemons` needs its own connections, since polls are held."""

    def __init__(self, context: GatewayContext, table: RoutingTable, daemons: DaemonProbe) -> None:
        self._context = context
        self._table = table
        self._daemons = daemons
        self._tasks: dict[str, asyncio.Task[None]] = {}

    async def run(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            while True:
                for record in self._table.records():
                    if (
                        record.launch not in self._tasks
                        and self._should_follow(record)
                        and self._table.api_key(record.launch)
                    ):
                        self._tasks[record.launch] = tasks.create_task(self._follow(record.launch))
                await asyncio.sleep(SCAN_INTERVAL)

    def _should_follow(self, record: EndpointRecord) -> bool:
        return record.kv_feed and record.pool not in self._table.least_loaded_pools

    async def _follow(self, launch: str) -> None:
        cursor = START
        while (record := self._table.record(launch)) is not None and self._should_follow(record):
            sent_at = self._context.now()
            pause = RETRY_SECONDS
            try:
                reply = _decode(await self._daemons.kv_feed(record, self._table.api_key(launch), *cursor, POLL_TIMEOUT))
            except (TimeoutError, aiohttp.ClientError, OSError, ValueError, msgspec.MsgspecError) as error:
                if cursor != START:
                    log.warning("kv_feed.lost", **record_fields(record), why=str(error) or type(error).__name__)
                self._context.metrics.count(KV_UPDATES, "failed")
                self._context.record_problem(launch, KV_FEED_LOST)
                cursor = self._drop(launch)
            else:
                previous_cursor = cursor
                cursor = self.apply(launch, cursor, reply, sent_at)
                pause = POLL_INTERVAL if cursor != previous_cursor else sent_at + RETRY_SECONDS - self._context.now()
            await asyncio.sleep(max(pause, len(self._tasks) / POLLS_PER_SECOND))
        self._drop(launch)
        del self._tasks[launch]

    def apply(self, launch: str, cursor: Cursor, reply: KvFeedReply, sent_at: float) -> Cursor:
        """Apply the reply to a request that was sent at `sent_at`, and return where to continue."""
        count = self._context.metrics.count
        replicas = self._table.prefixes.get(launch)
        if replicas is None or reply.launch != launch:
            count(KV_UPDATES, "old-launch")
            return self._drop(launch)
        if reply.snapshot is not None:
            for replica, snapshot in zip(replicas, reply.snapshot, strict=False):
                replica.cache.replace(snapshot.blocks, sent_at, complete=snapshot.complete)
            count(KV_UPDATES, "snapshot")
        elif not _is_contiguous(reply, cursor):
            count(KV_UPDATES, "gap")
            return self._drop(launch)
        elif reply.changes:
            for change in reply.changes:
                if 0 <= change.replica < len(replicas):
                    replicas[change.replica].cache.update(change.stored, change.removed, sent_at + change.at)
            count(KV_UPDATES, "changes")
        self._table.prefixes.followed.add(launch)
        return reply.feed, reply.sequence

    def _drop(self, launch: str) -> Cursor:
        """Forget what the feed reported, since its removals no longer arrive."""
        self._table.prefixes.followed.discard(launch)
        for replica in self._table.prefixes.get(launch, ()):
            replica.cache.reported.clear()
        return START


def _is_contiguous(reply: KvFeedReply, cursor: Cursor) -> bool:
    """Check that the reply's changes lead from the cursor to its sequence without a gap."""
    feed, sequence = cursor
    in_order = all(change.sequence == number for number, change in enumerate(reply.changes, sequence + 1))
    return in_order and (reply.feed, reply.sequence) == (feed, sequence + len(reply.changes))
