"""Measures the dashboard with 1,000 nodes, 8,000 GPUs and 20,000 streams, on a 200x60 terminal.

`start` gives wall and CPU milliseconds until the first frame, the first rows and the complete state. `share` is the
share of one core: `quiet` while only gateways publish, `busy` while a tenth of all objects changes each second.
`key_ms` is the time from a key press to the updated screen under that load, and `key_cpu_ms` the CPU time in between.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import socket
import struct
import subprocess
import sys
import tempfile
import termios
import time
from collections.abc import AsyncIterator, Iterable
from fcntl import ioctl
from itertools import count
from pathlib import Path
from typing import Any

from bench.cluster.big_cluster import Size, everything, gateway, group_status, node_status, stream
from bench.harness.report import make_report, spread
from infctl.adapters.etcd import EtcdStore
from infctl.adapters.etcd_server import EmbeddedEtcd
from infctl.ports.store import Put
from infctl.store.codec import Record, encode
from infctl.store.keys import Keys

AT_ONCE, BYTES = 100, 500_000  # limits per transaction
LARGE = Size()
SMALL = Size(nodes=3, streams=6, gateways=1, events=4)
COLUMNS = 200
LINES = 60
MIDDLE = Size(nodes=200, streams=2000, gateways=10, events=200)
TIMEOUT = 120.0


async def run(args: list[str], *, quick: bool) -> dict[str, Any]:
    with tempfile.TemporaryDirectory(prefix="infctl-bench-") as folder:
        etcd = EmbeddedEtcd(Path(folder) / "etcd", unsafe_no_fsync=True)
        running = await etcd.start()
        store = EtcdStore([running.endpoint])
        try:
            results = {}
            for name, size in (("small", SMALL), ("large", MIDDLE if quick else LARGE)):
                keys = Keys(name)
                await write(store, everything(keys, size))
                results[name] = await measure(store, keys, size, running.endpoint, Path(folder), quick=quick)
        finally:
            await store.close()
            await etcd.stop()
    return make_report(results, ["infctl"])


async def measure(
    store: EtcdStore, keys: Keys, size: Size, endpoint: str, home: Path, *, quick: bool
) -> dict[str, Any]:
    async with contextlib.AsyncExitStack() as stack:
        await stack.enter_async_context(beside(publish(store, keys, size)))
        ask = await stack.enter_async_context(dashboard(endpoint, keys.cluster, home))
        found: dict[str, Any] = {"start": await ask("start")}
        seconds = 1 if quick else 15
        await asyncio.sleep(2.0)
        found["quiet"] = await ask(f"rest {seconds}")
        if size is not SMALL:
            await stack.enter_async_context(beside(churn(store, keys, size)))
            await asyncio.sleep(2.0)
            found["busy"] = await ask(f"rest {seconds}")
            await ask("view 5")
            found["busy-streams"] = await ask(f"rest {seconds}")
            keyed: list[tuple[str, float, float]] = []
            for _ in range(1 if quick else 4):
                keyed += await ask("keys")
            found["key_ms"] = spread([wall for _, wall, _ in keyed])
            found["key_cpu_ms"] = spread([cpu for _, _, cpu in keyed])
            found["slowest"] = sorted(keyed, key=lambda one: -one[2])[:5]
        found["rss_mb"] = await ask("memory")
        return found


async def write(store: EtcdStore, records: Iterable[tuple[str, Record]]) -> None:
    puts: list[Put] = []
    for key, record in records:
        puts.append(Put(key, encode(record)))
        if len(puts) == AT_ONCE or sum(len(put.value) for put in puts) > BYTES:
            await store.txn((), puts)
            puts = []
    if puts:
        await store.txn((), puts)


async def publish(store: EtcdStore, keys: Keys, size: Size) -> None:
    """Rewrite each gateway's record every two seconds."""
    while True:
        for n in range(size.gateways):
            await write(store, [gateway(keys, n, size)])
            await asyncio.sleep(2.0 / size.gateways)


async def churn(store: EtcdStore, keys: Keys, size: Size) -> None:
    """Update a tenth of the nodes, groups and streams each second, in ten batches."""
    began = time.monotonic()
    for portion in count():
        turn = portion // 100 + 1
        part = portion % 100
        hosts, streams = (range(part * of // 100, (part + 1) * of // 100) for of in (size.nodes, size.streams))
        await write(store, (node_status(keys, n, turn) for n in hosts))
        await write(store, (group_status(keys, n, turn) for n in hosts))
        await write(store, (stream(keys, n, size, turn) for n in streams))
        await asyncio.sleep(max(0.0, began + portion / 10 - time.monotonic()))


@contextlib.asynccontextmanager
async def beside(work: Any) -> AsyncIterator[None]:
    task = asyncio.create_task(work)
    try:
        yield
        if task.done():
            task.result()
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


@contextlib.asynccontextmanager
async def dashboard(endpoint: str, cluster: str, home: Path) -> AsyncIterator[Any]:
    """Run the dashboard on a pseudo-terminal; yield a function that sends commands to `bench.cluster.tui_driver`."""
    master, slave = os.openpty()
    ioctl(slave, termios.TIOCSWINSZ, struct.pack("HHHH", LINES, COLUMNS, 0, 0))
    ours, theirs = socket.socketpair()
    env = {**os.environ, "HOME": str(home), "XDG_CONFIG_HOME": str(home), "TERM": "xterm-256color",
           "COLORTERM": "truecolor", "INFCTL_ENDPOINTS": endpoint, "INFCTL_CLUSTER": cluster}  # fmt: skip
    words = [str(theirs.fileno()), str(master), repr(time.monotonic())]
    process = subprocess.Popen(  # noqa: ASYNC220 (nothing else runs yet)
        [sys.executable, "-m", "bench.cluster.tui_driver", *words],
        stdin=slave, stdout=slave, stderr=slave, env=env, pass_fds=(theirs.fileno(), master), start_new_session=True,
    )  # fmt: skip
    os.close(slave)
    theirs.close()
    loop = asyncio.get_running_loop()
    last = bytearray()

    def drain() -> None:
        try:
            last.extend(os.read(master, 1 << 16))
            del last[:-4000]
        except OSError:
            loop.remove_reader(master)

    loop.add_reader(master, drain)
    reader, writer = await asyncio.open_connection(sock=ours, limit=1 << 20)

    async def ask(what: str) -> Any:
        writer.write(f"{what}\n".encode())
        async with asyncio.timeout(TIMEOUT):
            line = await reader.readline()
        if not line:
            raise RuntimeError(f"the dashboard exited: {last.decode(errors='replace')}")
        return json.loads(line)

    try:
        yield ask
    finally:
        process.terminate()
        try:
            await asyncio.to_thread(process.wait, TIMEOUT)
        finally:
            process.kill()
            loop.remove_reader(master)  # only now: it cannot exit until its last output is read
            writer.close()
            os.close(master)
