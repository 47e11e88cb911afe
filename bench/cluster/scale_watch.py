"""A process that watches a large cluster and measures the latency and volume of its updates.

The kind is `view` (the snapshot of the dashboard and CLI), `gateway` (a routing table) or `daemon` (a node daemon's
watches). It prints one JSON line after the initial read, then one for each line on stdin, covering the time since the
previous one.
"""

import asyncio
import json
import logging
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from typing import Any

import structlog

from infctl.adapters.etcd import EtcdStore
from infctl.client.state.read import EVERYTHING
from infctl.client.state.watch import load_and_watch
from infctl.ports.store import Store
from infctl.store import stamp
from infctl.store.codec import decode
from infctl.store.keys import Keys
from infctl.store.records.cluster import EventRecord, FaultNotice
from infctl_daemon.gateway.routing.watcher import RoutingWatcher
from infctl_daemon.gateway.tokenizer.cache import TokenizerCache
from infctl_daemon.node.cluster.node_watcher import NodeWatcher

KINDS = ("view", "gateway", "daemon")


class Updates:
    """Received updates. `late` holds the milliseconds from each record's timestamp to its arrival."""

    def __init__(self) -> None:
        self.late: list[float] = []
        self.bytes = 0

    def key(self, parts: tuple[str, ...], value: bytes | None) -> None:
        self.bytes += len(value or b"")
        if value is None:
            return
        if parts[0] == "events":
            self.late.append(stamp.now_ms() - decode(EventRecord, value).fields.get("at_ms", 0.0))
        elif parts[0] == "faults":
            self.fault(decode(FaultNotice, value))

    def fault(self, notice: FaultNotice) -> None:
        self.late.append(stamp.now_ms() - notice.at_ms)

    def take(self) -> dict[str, Any]:
        report = {"late_ms": self.late, "bytes": self.bytes}
        self.late = []
        self.bytes = 0
        return report


async def view(store: Store, keys: Keys, updates: Updates, stack: AsyncExitStack) -> None:
    live = await stack.enter_async_context(load_and_watch(store, keys, EVERYTHING, updates.key))
    while live.missing:
        await live.next_changes()


async def gateway(store: Store, keys: Keys, updates: Updates, stack: AsyncExitStack) -> None:
    fleet = RoutingWatcher(store, keys, TokenizerCache())
    fleet.on_fault = updates.fault
    _run_in_background(fleet.run(), stack)
    await fleet.ready.wait()


async def daemon(store: Store, keys: Keys, updates: Updates, stack: AsyncExitStack) -> None:
    observer = NodeWatcher(
        store, keys, "n0000", structlog.get_logger(), lambda key, value, _: updates.key(keys.parts(key), value)
    )
    _run_in_background(observer.follow(await observer.list()), stack)


def _run_in_background(work: Any, stack: AsyncExitStack) -> None:
    stack.callback(asyncio.create_task(work).cancel)


async def run(kind: str, endpoint: str) -> None:
    # keep stdout for the results, and hide the expected errors about missing tokenizers
    structlog.configure(
        wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL),
        logger_factory=structlog.PrintLoggerFactory(sys.stderr),
    )
    follow: dict[str, Callable[..., Awaitable[None]]] = {"view": view, "gateway": gateway, "daemon": daemon}
    store = EtcdStore([endpoint])
    keys = Keys()
    updates = Updates()
    loop = asyncio.get_running_loop()
    async with AsyncExitStack() as stack:
        stack.push_async_callback(store.close)
        began = time.monotonic()
        await asyncio.wait_for(follow[kind](store, keys, updates, stack), 240)
        report = {"first_s": round(time.monotonic() - began, 2), "first_cpu_s": round(time.process_time(), 2)}
        while True:
            print(json.dumps(report), flush=True)
            if not await loop.run_in_executor(None, sys.stdin.readline):
                return
            report = updates.take()


if __name__ == "__main__":
    asyncio.run(run(*sys.argv[1:]))
