"""Measures the dashboard with 1,000 nodes, 8,000 GPUs and 20,000 streams, on a 200x60 terminal.

`start` gives wall and CPU milliseconds until the first frame, the first rows and the complete state. `share` is the
share of one core: `quiet` while only gateways publish, `busy` while a tenth of all objects changes each second.
`key_ms` is the time from a key press to the updated screen under that load, and `key_cpu_ms` the CPU time in between.
"""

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

MAX_TXN_PUTS = 100
MAX_TXN_BYTES = 500_000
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
        await stack.enter_async_context(in_background(publish(store, keys, size)))
        send_command = await stack.enter_async_context(dashboard(endpoint, keys.cluster, home))
        figures: dict[str, Any] = {"start": await send_command("start")}
        seconds = 1 if quick else 15
        await asyncio.sleep(2.0)
        figures["quiet"] = await send_command(f"rest {seconds}")
        if size is not SMALL:
            await stack.enter_async_context(in_background(churn(store, keys, size)))
            await asyncio.sleep(2.0)
            figures["busy"] = await send_command(f"rest {seconds}")
            await send_command("view 5")
            figures["busy-streams"] = await send_command(f"rest {seconds}")
            key_timings: list[tuple[str, float, float]] = []
            for _ in range(1 if quick else 4):
                key_timings += await send_command("keys")
            figures["key_ms"] = spread([wall for _, wall, _ in key_timings])
            figures["key_cpu_ms"] = spread([cpu for _, _, cpu in key_timings])
            figures["slowest"] = sorted(key_timings, key=lambda timing: -timing[2])[:5]
        figures["rss_mb"] = await send_command("memory")
        return figures


async def write(store: EtcdStore, records: Iterable[tuple[str, Record]]) -> None:
    puts: list[Put] = []
    for key, record in records:
        puts.append(Put(key, encode(record)))
        if len(puts) == MAX_TXN_PUTS or sum(len(put.value) for put in puts) > MAX_TXN_BYTES:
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
        hosts, streams = (range(part * total // 100, (part + 1) * total // 100) for total in (size.nodes, size.streams))
        await write(store, (node_status(keys, n, turn) for n in hosts))
        await write(store, (group_status(keys, n, turn) for n in hosts))
        await write(store, (stream(keys, n, size, turn) for n in streams))
        await asyncio.sleep(max(0.0, began + portion / 10 - time.monotonic()))


@contextlib.asynccontextmanager
async def in_background(work: Any) -> AsyncIterator[None]:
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
    parent_socket, child_socket = socket.socketpair()
    env = {**os.environ, "HOME": str(home), "XDG_CONFIG_HOME": str(home), "TERM": "xterm-256color",
           "COLORTERM": "truecolor", "INFCTL_ENDPOINTS": endpoint, "INFCTL_CLUSTER": cluster}  # fmt: skip
    arguments = [str(child_socket.fileno()), str(master), repr(time.monotonic())]
    process = subprocess.Popen(  # noqa: ASYNC220 (nothing else runs yet)
        [sys.executable, "-m", "bench.cluster.tui_driver", *arguments],
        stdin=slave, stdout=slave, stderr=slave, env=env,
        pass_fds=(child_socket.fileno(), master), start_new_session=True,
    )  # fmt: skip
    os.close(slave)
    child_socket.close()
    loop = asyncio.get_running_loop()
    output_tail = bytearray()

    def drain() -> None:
        try:
            output_tail.extend(os.read(master, 1 << 16))
            del output_tail[:-4000]
        except OSError:
            loop.remove_reader(master)

    loop.add_reader(master, drain)
    reader, writer = await asyncio.open_connection(sock=parent_socket, limit=1 << 20)

    async def send_command(command: str) -> Any:
        writer.write(f"{command}\n".encode())
        async with asyncio.timeout(TIMEOUT):
            line = await reader.readline()
        if not line:
            raise RuntimeError(f"the dashboard exited: {output_tail.decode(errors='replace')}")
        return json.loads(line)

    try:
        yield send_command
    finally:
        process.terminate()
        try:
            await asyncio.to_thread(process.wait, TIMEOUT)
        finally:
            process.kill()
            loop.remove_reader(master)  # only now: it cannot exit until its last output is read
            writer.close()
            os.close(master)
