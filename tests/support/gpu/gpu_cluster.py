"""Helpers for a cluster whose daemon monitors GPUs: GPU states, events and daemon restarts."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any

from infctl.ports.store import Delete
from infctl.store.codec import decode
from infctl.store.records.cluster import EventRecord, NodeLease, NodeStatus
from infctl.store.records.gpus import GpuRecord
from tests.support.clients.readapi import address, ask
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import Cluster
from tests.support.clusters.lenient_timers import lenient_timers
from tests.support.gpu.gpus import FakeGpus

FAST = ("--sim-decode-seconds", "0.02")
SPEC: dict[str, Any] = {
    "restart": {"firstDelaySeconds": 0.3, "maxDelaySeconds": 0.3, "attempts": 1000},
    "drain": {"handOverSeconds": 5.0, "deadlineSeconds": 30.0, "killGraceSeconds": 4.0},
}


def watching(folder: Path, gpus: FakeGpus) -> dict[str, Any]:
    """Return the arguments of `running` for a daemon that watches these GPUs, with lenient timers."""
    return {**lenient_timers(folder, gpu=gpus.config()["gpu"]), "daemon_env": gpus.nvml.env}


async def gpus_of(cluster: Cluster) -> list[GpuRecord]:
    status = await cluster.read_record(cluster.keys.node_status("n1"), NodeStatus)
    assert status is None or isinstance(status, NodeStatus)
    return status.gpus if status else []


async def gpu_at(cluster: Cluster, index: int) -> GpuRecord | None:
    return next((gpu for gpu in await gpus_of(cluster) if gpu.index == index), None)


async def gpu_is(cluster: Cluster, index: int, state: str, seconds: float = 15.0) -> GpuRecord:
    async def read_gpu() -> GpuRecord | None:
        gpu = await gpu_at(cluster, index)
        return gpu if gpu is not None and gpu.state == state else None

    gpu: GpuRecord = await until(read_gpu, seconds, f"GPU {index} is {state}")
    return gpu


async def start(cluster: Cluster, tokens: int, at: int, group: str) -> tuple[Seen, asyncio.Task[Seen]]:
    """A stream on `group` that has put out at least `at` tokens."""
    output = Seen()
    task = asyncio.create_task(watch(cluster.url, body(tokens=tokens), output, group=group))
    await until(lambda: len(output.ids) >= at or task.done(), 20, f"{at} tokens")
    return output, task


async def wait_for_end_reason(cluster: Cluster, launch: str) -> str:
    """The reason of the launch's notice."""

    async def read_reason() -> str:
        return next((notice.reason for notice in await cluster.faults() if notice.launch == launch), "")

    reason: str = await until(read_reason, 20, f"{launch} is ended")
    return reason


async def wait_for_message(cluster: Cluster, group: str, *phrases: str, seconds: float = 15.0) -> str:
    """The message of the group's status, once all the words are in it."""

    async def read_message() -> str:
        if await cluster.store.get(cluster.keys.group_status(group)) is None:
            return ""
        message = (await cluster.status(group)).message
        return message if all(phrase in message for phrase in phrases) else ""

    message: str = await until(read_message, seconds, f"{group} says {phrases}")
    return message


async def read_fault_events(cluster: Cluster, fault: str) -> list[EventRecord]:
    return [event for event in await cluster.events() if event.fault_id == fault]


async def wait_for_daemon(cluster: Cluster) -> str:
    """The daemon's address, once it is ready; the daemon is there then, and reads the kernel log."""
    url = await address(cluster.store, cluster.keys)

    async def is_ready() -> bool:
        return (await ask(f"{url}/ready"))[0] == 200

    await until(is_ready, 20, "the daemon is ready")
    return url


async def wait_for_sample(cluster: Cluster) -> None:
    """The daemon has looked at its GPUs from now on: at the next look it may have been in the middle already."""
    url = await address(cluster.store, cluster.keys)
    for _ in range(2):
        before = (await ask(f"{url}/v1/gpus"))[1]["sampled_at"]

        async def has_new_sample(before: str = before) -> bool:
            return bool((await ask(f"{url}/v1/gpus"))[1]["sampled_at"] != before)

        await until(has_new_sample, 20, "another look at the GPUs")


async def kill_daemon(cluster: Cluster) -> str:
    """SIGKILL; its address, which the next daemon will not have."""
    url = await address(cluster.store, cluster.keys)
    cluster.processes["noded"].kill()
    await asyncio.to_thread(cluster.processes["noded"].wait, 10)
    return url


async def next_daemon(cluster: Cluster, old_url: str) -> str:
    """Start the daemon again; its log of the new life, so far, once it is ready."""
    log_offset = len(cluster.log("noded"))
    cluster.start_daemon()

    async def is_registered() -> bool:
        kv = await cluster.store.get(cluster.keys.node_lease("n1"))
        return kv is not None and decode(NodeLease, kv.value).address not in ("", old_url)

    await until(is_registered, 30, "the next daemon is there")
    await wait_for_daemon(cluster)
    return cluster.log("noded")[log_offset:]


@contextlib.asynccontextmanager
async def extra_group(cluster: Cluster, name: str, *gpus: int | str) -> AsyncIterator[None]:
    """One more group, on these GPUs."""
    try:
        await apply_on_gpus(cluster, name, gpus)
        yield
    finally:
        await cluster.store.txn([], [Delete(cluster.keys.group_spec(name))])

        async def is_gone() -> bool:
            return await cluster.endpoint(name) is None

        await until(is_gone, 20, f"{name} is gone")


async def apply_on_gpus(cluster: Cluster, name: str, gpus: Sequence[int | str]) -> None:
    await cluster.apply_groups([name], tp=len(gpus), sim=FAST, gpus={name: list(gpus)}, **SPEC)


async def run_cli(cluster: Cluster, *arguments: str) -> str:
    """What the command prints, which has to go well."""
    code, out, err = await cluster.cli(*arguments)
    assert code == 0, f"{arguments}: {code} {out}{err}"
    return out
