"""Finds out whether gateways blame a request for a group's crashes.

Daemons read the verdicts after a crash and do not watch them, so that a quiet node gets no traffic from other pools.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable

from infctl.domain.errors import StoreError
from infctl.domain.group.events import PoisonFound
from infctl.domain.group.state import Group
from infctl.store.codec import BadRecord, decode
from infctl.store.records.poison import PoisonRecord
from infctl_daemon.node.context import NodeContext

FIRST_POLL = 0.5  # a verdict follows its last crash by about a second,
MAX_POLL = 15.0  # but that crash may be another group's, several loads later
POLL_GROWTH = 1.25  # a verdict is seen at most a quarter later than it was written


async def look_for_poison(
    context: NodeContext, state: Callable[[], Group], post: Callable[[PoisonFound], None]
) -> None:
    """Report the group's launches that a request has crashed, for as long as the latest crash counts."""
    deadline = time.monotonic() + state().policy.interval
    delay = FIRST_POLL
    while state().ended and time.monotonic() < deadline:
        with contextlib.suppress(StoreError):
            poisoned = await _read_poisoned_launches(context)
            if launches := tuple(launch for launch, _ in state().ended if launch in poisoned):
                post(PoisonFound(launches))
        await asyncio.sleep(delay)
        delay = min(MAX_POLL, POLL_GROWTH * delay)


async def _read_poisoned_launches(context: NodeContext) -> set[str]:
    launches: set[str] = set()
    for kv in (await context.store.range(context.keys.poison_requests)).kvs:
        with contextlib.suppress(BadRecord):
            record = decode(PoisonRecord, kv.value)
            if record.is_refused:
                launches.update(record.launches)
    return launches
