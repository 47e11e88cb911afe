"""Determines from stream records what a stop did to running streams: migrated, finished or cut."""

import asyncio

from infctl.domain.errors import RequestStoreUnavailable, StoreError
from infctl.ports.store import Get
from infctl.store.codec import BadRecord, decode
from infctl.store.records.cluster import StreamRecord
from infctl_daemon.node.context import NodeContext

ON_WORKER = frozenset({"ADMITTED", "PREFILLING", "TRANSFERRING", "DECODING"})
SETTLE_SECONDS = 5.0  # seconds a stream may take to find another worker before it counts as cut
POLL_INTERVAL = 0.25
BATCH_SIZE = 100


async def streams_on(context: NodeContext, launch: str) -> list[str]:
    """Return the streams recorded as running on the launch. Raises StoreError."""
    try:
        records = await context.list_streams([launch], ON_WORKER)
    except RequestStoreUnavailable as error:  # the list is only for the report, so the drain goes on
        context.log.warning("streams could not be listed", launch=launch, why=error.message, hint=error.hint)
        return []
    return [record.stream for record in records]


async def count(
    context: NodeContext, launch: str, streams: list[str], *, stays: bool = False, may_wait: bool = False
) -> tuple[int, int]:
    """Wait until every stream's outcome is known, and return (moved, cut). The rest finished or were cancelled.

    With `stays` the launch keeps running, so streams still on it are neither cut nor waited for.
    With `may_wait`, streams without a worker wait for the next launch, and count as moved.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + SETTLE_SECONDS
    moved = 0
    pending = list(streams)
    cut = 0
    while pending:
        still_pending: list[str] = []
        start = 0
        try:
            store = await context.find_request_store()
            for start in range(0, len(pending), BATCH_SIZE):
                batch = pending[start : start + BATCH_SIZE]
                txn = await store.txn([], [Get(context.keys.stream(stream)) for stream in batch])
                for stream, kvs in zip(batch, txn.gets, strict=True):
                    outcome = _outcome_of(kvs[0].value if kvs else None, launch)
                    if outcome == "moved":
                        moved += 1
                    elif outcome == "cut":
                        cut += 1
                    elif outcome == "open":
                        still_pending.append(stream)
        except StoreError:
            still_pending += pending[start:]
        pending = [] if stays else still_pending
        if pending and loop.time() >= deadline:
            return (moved + len(pending), cut) if may_wait else (moved, cut + len(pending))
        if pending:
            await asyncio.sleep(POLL_INTERVAL)
    return moved, 0 if stays else cut


def _outcome_of(value: bytes | None, launch: str) -> str:
    try:
        record = decode(StreamRecord, value) if value is not None else None
    except BadRecord:
        record = None
    if record is not None and record.launch not in ("", launch) and record.state != "CANCELLED":
        return "moved"  # whatever happened to it there
    if record is None or record.state in ("COMPLETED", "CANCELLED"):
        return "over"
    if record.state == "FAILED":
        return "cut"
    return "open"
