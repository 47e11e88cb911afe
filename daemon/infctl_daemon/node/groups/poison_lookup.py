"""Finds out whether gateways blame a request for a group's crashes. It polls, so that quiet nodes get no traffic."""

import asyncio
import contextlib
import time
from collections.abc import Callable

from infctl.domain.backoff import backoff
from infctl.domain.errors import StoreError
from infctl.domain.group.events import PoisonFound
from infctl.domain.group.state import Group
from infctl.store.codec import try_decode
from infctl.store.records.poison import PoisonRecord
from infctl_daemon.node.context import NodeContext

FIRST_POLL = 1.0  # a verdict follows its last crash by about a second,
MAX_POLL = 15.0  # but that crash may be another group's, several loads later


async def report_poison(context: NodeContext, state: Callable[[], Group], post: Callable[[PoisonFound], None]) -> None:
    """Report the group's launches that a request has crashed, for as long as the latest crash counts."""
    deadline = time.monotonic() + state().policy.interval
    delays = backoff(FIRST_POLL, MAX_POLL)
    while state().ended and time.monotonic() < deadline:
        await asyncio.sleep(next(delays))
        with contextlib.suppress(StoreError):
            for kv in (await context.store.range(context.keys.poison_requests)).kvs:
                record = try_decode(PoisonRecord, kv.value)
                if record and record.is_proven and any(launch in record.launches for launch, _ in state().ended):
                    post(PoisonFound(record.launches))
