"""Compares the CPU per token of several gateways that run at the same time, so that noise affects all equally.

Each gateway has its own clients, with the same number of streams. `us_per_token` is its CPU time during steady
streaming.
"""

import asyncio
import json
import statistics
import sys
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

import psutil

from bench.harness.bulk_clients import BulkClients
from bench.harness.long_timeouts import gateway_command
from tests.support.clients.stream_client import until
from tests.support.clusters.cluster import Cluster

RATE = 10  # tokens per second per stream
SECONDS = 5.0
SIM = ("--sim-decode-seconds", str(1 / RATE), "--max-total-tokens", "10000000")


class Side:
    """A gateway and its clients."""

    def __init__(self, clients: BulkClients, process: psutil.Process, admin: str) -> None:
        self._clients = clients
        self._process = process
        self.admin = admin
        self.open = clients.ask
        self.close = clients.close

    async def spent(self) -> tuple[float, int]:
        """Return the total CPU seconds and tokens so far."""
        totals = await self._clients.ask("look")
        times = self._process.cpu_times()
        return times.user + times.system, totals["tokens"]


async def side_of(cluster: Cluster, name: str) -> Side:
    """Start another gateway and its client process."""
    url, admin = await cluster.spawn_gateway(name, name, gateway_command(cluster.folder))

    async def ready() -> bool:
        return bool((await cluster.get(url + "/ready"))["ready"])

    await until(ready, 60, "the gateway is ready")
    clients = await BulkClients.start(url, journal="off", prompt=64, tokens=20000)
    return Side(clients, psutil.Process(cluster.processes[name].pid), admin)


async def compare(
    sides: Mapping[str, Side], streams: int, rounds: int, then: Callable[[], Awaitable[None]] | None = None
) -> dict[str, Any]:
    """Return each round's figures, keyed `<side>.<round>`. `then` runs before the streams are closed."""
    results: dict[str, Any] = {}
    try:
        await asyncio.gather(*(side.open(f"open {streams}") for side in sides.values()))
        for round_ in range(rounds):
            before = [await side.spent() for side in sides.values()]
            await asyncio.sleep(SECONDS)
            after = [await side.spent() for side in sides.values()]
            for name, (cpu, tokens), (cpu_then, tokens_then) in zip(sides, after, before, strict=True):
                new_tokens = max(1, tokens - tokens_then)
                results[f"{name}.{round_}"] = {
                    "us_per_token": round((cpu - cpu_then) * 1e6 / new_tokens, 1),
                    "tokens_per_s": round(new_tokens / SECONDS),
                }
            sys.stderr.write(json.dumps([results[f"{name}.{round_}"] for name in sides]) + "\n")
        if then is not None:
            await then()
    finally:
        await asyncio.gather(*(side.close() for side in sides.values()))
    return results


def median_cost(results: Mapping[str, Any], name: str) -> float:
    """Return one side's median CPU microseconds per token."""
    costs: list[float] = [figures["us_per_token"] for key, figures in results.items() if key.startswith(f"{name}.")]
    return statistics.median(costs)
