"""Simulates, in one process, the etcd traffic of a large cluster's daemons and gateways.

Leases, batching and write order come from the real `Membership`, `JournalWriter` and lease classes. Each stream lasts
`--life` seconds and is written at dispatch, at its first token and at its end. Watchers measure their latency from
timestamped records: two events per second from each gateway, and one fault notice per second. The process prints
`ready` once the initial state is written, and exits when stdin closes.
"""

import argparse
import asyncio
import logging
import sys
from collections import deque
from functools import partial
from itertools import count
from pathlib import Path

import structlog
from msgspec import structs

from bench.cluster import big_cluster
from bench.cluster.big_cluster import Size
from infctl.adapters.etcd import EtcdStore
from infctl.ports.store import Put
from infctl.store import stamp
from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import EndpointRecord, EventRecord, FaultNotice, Secret, StreamRecord
from infctl_daemon.engine.digests import file_digest
from infctl_daemon.gateway.admin.status import PUBLISH_SECONDS
from infctl_daemon.gateway.components import LEASE_ROTATION, RECORD_TTL
from infctl_daemon.gateway.journal.leases import HeldLease, RotatingLease
from infctl_daemon.gateway.journal.writer import JournalWriter
from infctl_daemon.gateway.streams.fence import Fence
from infctl_daemon.node.cluster.membership import Membership

TICK = 0.1
FIRST_TOKEN = 0.2
STATUS_EVERY = 600.0  # seconds between two changes of a node, and of a group
TTL = 10.0
RESUME_WINDOW = 120.0
DAEMONS_PER_CONNECTION = 50  # daemons that share a connection


class Gateway:
    """A simulated gateway with an equal share of the streams."""

    def __init__(self, store: EtcdStore, keys: Keys, number: int, size: Size, life: float) -> None:
        self._keys = keys
        self._number = number
        self._size = size
        self._pace = size.streams / size.gateways / life
        self._gateway_lease = HeldLease(store, TTL)
        self._running_lease = HeldLease(store, RESUME_WINDOW)
        self._finished_lease = RotatingLease(store, ttl=RECORD_TTL, interval=LEASE_ROTATION)
        self._journal = JournalWriter(store)
        self._ids = count(number, size.gateways)
        self._running: deque[tuple[StreamRecord, Fence]] = deque()

    async def run(self, ready: asyncio.Event) -> None:
        async with asyncio.TaskGroup() as group:
            for work in (self._gateway_lease, self._running_lease, self._finished_lease, self._journal):
                group.create_task(work.run())
            for _ in range(self._size.streams // self._size.gateways):
                self._record_first_token(self._begin())
            await self._journal.wait_until_written("/streams/", 120.0)
            ready.set()
            group.create_task(self._churn())
            group.create_task(self._publish())
            group.create_task(self._emit_events())

    def _write(self, stream: StreamRecord, fence: Fence, *, last: bool = False) -> None:
        lease = self._finished_lease.current if last else self._running_lease.current
        self._journal.put(fence.key, encode(stream), lease, fence, last=last)

    def _begin(self) -> tuple[StreamRecord, Fence]:
        number = next(self._ids)
        group = number % self._size.nodes
        now = stamp.now_text()
        launch = big_cluster.launch_of(group)
        record = structs.replace(
            big_cluster.stream_record(number, now),
            owner=f"gw{self._number}",
            group=f"g{group:04}",
            launch=launch,
            state="PREFILLING",
        )
        fence = Fence(self._keys.stream(record.stream), record.owner, record.incarnation, 1, lambda term: None)
        self._write(record, fence)
        return record, fence

    def _record_first_token(self, begun: tuple[StreamRecord, Fence]) -> None:
        stream, fence = begun
        stream = structs.replace(stream, state="DECODING", updated_at=stamp.now_text())
        self._write(stream, fence)
        self._running.append((stream, fence))

    async def _churn(self) -> None:
        loop = asyncio.get_running_loop()
        began = loop.time()
        ended = 0
        while True:
            await asyncio.sleep(TICK)
            due = int((loop.time() - began) * self._pace)
            for _ in range(due - ended):
                stream, fence = self._running.popleft()
                completed = structs.replace(
                    stream, state="COMPLETED", finish_reason="length", updated_at=stamp.now_text()
                )
                self._write(completed, fence, last=True)
                loop.call_later(FIRST_TOKEN, self._record_first_token, self._begin())
            ended = due

    async def _publish(self) -> None:
        for turn in count():
            key, record = big_cluster.gateway(self._keys, self._number, self._size, turn)
            self._journal.put(key, encode(record), self._gateway_lease.current)
            await asyncio.sleep(PUBLISH_SECONDS)

    async def _emit_events(self) -> None:
        while True:
            await asyncio.sleep(0.5)
            _, event = big_cluster.event(self._keys, self._number)
            assert isinstance(event, EventRecord)
            event = structs.replace(event, fields={**event.fields, "at_ms": stamp.now_ms()})
            self._journal.put(self._keys.event(stamp.event_id()), encode(event), self._finished_lease.current)


class Daemons:
    """Simulated daemons for a range of nodes, sharing one etcd connection."""

    def __init__(self, store: EtcdStore, keys: Keys, numbers: range, size: Size, tokenizer: Path) -> None:
        self._store = store
        self._keys = keys
        self._numbers = numbers
        self._size = size
        self._tokenizer = tokenizer
        self._digest = file_digest(tokenizer)
        self._starting = len(numbers)

    async def run(self, ready: asyncio.Event) -> None:
        log = structlog.get_logger()
        async with asyncio.TaskGroup() as group:

            def on_lease(lease: int, number: int) -> None:
                group.create_task(self._start(number, lease, ready))

            for number in self._numbers:
                member = Membership(
                    self._store, self._keys, f"n{number:04}", TTL, log,
                    partial(on_lease, number=number), lambda: None,
                )  # fmt: skip
                group.create_task(member.run())
            await ready.wait()
            group.create_task(self._change())

    async def _start(self, number: int, lease: int, ready: asyncio.Event) -> None:
        """Write the records of a node and its serving group."""
        puts = []
        for key, record in big_cluster.node(self._keys, number):
            if key == self._keys.node_lease(f"n{number:04}"):
                continue  # written with the lease
            if isinstance(record, EndpointRecord):
                record = structs.replace(record, tokenizer=str(self._tokenizer), tokenizer_digest=self._digest)
                secret = Secret(launch=record.launch, api_key="k" * 43)
                puts.append(Put(self._keys.secret(record.group), encode(secret), lease))
            puts.append(Put(key, encode(record), lease if isinstance(record, EndpointRecord) else 0))
        await self._store.txn((), puts)
        self._starting -= 1
        if not self._starting:
            ready.set()

    async def _change(self) -> None:
        """Update the status of each node and group every ten minutes."""
        pause = STATUS_EVERY / len(self._numbers)
        for turn in count(1):
            for number in self._numbers:
                await asyncio.sleep(pause)
                for key, record in (
                    big_cluster.node_status(self._keys, number, turn),
                    big_cluster.group_status(self._keys, number, turn),
                ):
                    await self._store.put(key, encode(record))


async def publish_faults(store: EtcdStore, keys: Keys) -> None:
    """Write one fault notice per second, for unknown launches so that every group stays routable."""
    lease = (await store.grant(600.0)).id
    for number in count():
        await asyncio.sleep(1.0)
        notice = FaultNotice(fault_id=stamp.fault_id(), group="g0000", launch=f"g0000-{number:08}", generation=1,
                             reason="process-exited", at=stamp.now_text(), at_ms=stamp.now_ms())  # fmt: skip
        await store.put(keys.fault(notice.group, notice.launch), encode(notice), lease=lease)


async def run(args: argparse.Namespace) -> None:
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING))
    size = Size(nodes=args.nodes, streams=args.streams, gateways=args.gateways)
    keys = Keys()
    stores = [EtcdStore([args.endpoint])]
    ready: list[asyncio.Event] = []
    tasks = []

    def begin(work: Gateway | Daemons) -> None:
        ready.append(asyncio.Event())
        tasks.append(asyncio.create_task(work.run(ready[-1])))

    await stores[0].txn((), [Put(key, encode(record)) for key, record in [next(big_cluster.everything(keys, size))]])
    for first in range(0, size.nodes, DAEMONS_PER_CONNECTION):
        stores.append(EtcdStore([args.endpoint]))
        begin(
            Daemons(
                stores[-1],
                keys,
                range(first, min(size.nodes, first + DAEMONS_PER_CONNECTION)),
                size,
                Path(args.tokenizer),
            )
        )
    for number in range(size.gateways):
        stores.append(EtcdStore([args.endpoint]))
        begin(Gateway(stores[-1], keys, number, size, args.life))
    await asyncio.wait_for(asyncio.gather(*(event.wait() for event in ready)), 240)
    tasks.append(asyncio.create_task(publish_faults(stores[0], keys)))
    print("ready", flush=True)
    stdin_closed = asyncio.get_running_loop().run_in_executor(None, sys.stdin.read)
    done, _ = await asyncio.wait({asyncio.ensure_future(stdin_closed), *tasks}, return_when=asyncio.FIRST_COMPLETED)
    for task in tasks:
        if task in done:
            task.result()  # none of them is meant to end
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    for store in stores:
        await store.close()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--endpoint", required=True)
    parser.add_argument("--tokenizer", required=True)
    parser.add_argument("--life", type=float, required=True, help="duration of a stream in seconds")
    for name in ("--nodes", "--streams", "--gateways"):
        parser.add_argument(name, type=int, required=True)
    asyncio.run(run(parser.parse_args()))


if __name__ == "__main__":
    main()
