"""Graceful shutdown: within a deadline, streams finish or are handed over to other gateways.

Tokens that clients have seen are written to etcd before the clients are told to reconnect. A handed-over stream's
record stays open, so the next gateway can take it over at once. Streams that cannot be resumed end with a typed error.
"""

import asyncio
import contextlib
from itertools import compress

import structlog

from infctl.domain.request import events as ev
from infctl.domain.request.events import ErrorType
from infctl_daemon.gateway.journal.renewal import JournalRenewal
from infctl_daemon.gateway.journal.token_log import TokenLog
from infctl_daemon.gateway.journal.writer import JournalWriter
from infctl_daemon.gateway.streams.registry import StreamRegistry

DRAIN = 1.0  # seconds for the last writes
HAND_OVER_SECONDS = 4 * DRAIN  # the waits of `drain_streams` after the grace period
log = structlog.get_logger()


async def streams_ended(registry: StreamRegistry) -> None:
    while registry.streams:
        await next(iter(registry.streams.values())).ended.wait()


async def drain_streams(
    registry: StreamRegistry, token_log: TokenLog, journal: JournalWriter, renewal: JournalRenewal, grace: float
) -> None:
    """Wait up to `grace` seconds for running streams, then hand over or end the rest."""
    log.info("gateway.stopping", streams=len(registry.streams))
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(grace):
            await streams_ended(registry)
    await asyncio.sleep(0)  # lets streams that have just ended close (`Stream._close_after_end`)
    unfinished = [stream for stream in token_log.streams if not stream.ended.is_set()]
    for stream in unfinished:
        stream.pause()
    token_log.flush()
    await renewal.verify(unfinished, DRAIN)
    await journal.drain(DRAIN)
    answers = await asyncio.gather(*(renewal.can_be_taken_over(stream, DRAIN) for stream in unfinished))
    movable = list(compress(unfinished, answers))
    for stream in movable:
        stream.hand_over()
    for stream in list(registry.streams.values()):
        for subscriber in list(stream.subscribers):  # the client did not cancel, so it gets a retryable error
            subscriber.fail(
                ErrorType.UNAVAILABLE, "gateway is shutting down and this request cannot be resumed; retry it"
            )
        stream.feed(ev.CancelRequested("gateway shutdown"))
    log.info("gateway.left", streams=len(movable), not_stored=len(unfinished) - len(movable))
    await journal.drain(DRAIN)
