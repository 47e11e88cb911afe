"""Compares infctl and Dynamo on the gap that clients see when a whole worker is killed or frozen.

They take turns in one run, with the same clients and with recovery enabled. Each has two simulated workers of equal
speed, one with all streams and one idle. Every process of the worker gets the signal. `first_token_ms` is the TTFT of a
new stream on that worker, which shows how much of the gap is prefill.
"""

import contextlib
import json
import os
import signal
import statistics
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, Protocol
from urllib.parse import urlsplit

import psutil

from bench.harness import peers
from bench.recovery.arrivals import Arrivals, pause
from bench.recovery.dynamo import Dynamo
from infctl.store.records.cluster import EndpointRecord
from tests.support.clusters.cluster import Cluster, running

STEP = 0.02  # seconds
PREFILL = 0.005
FRAMES = 50  # per stream before the fault
SIM = (f"--sim-decode-seconds={STEP}", f"--sim-first-token-seconds={PREFILL}", "--sim-prefill-rate=1e7",
       "--max-total-tokens=10000000")  # fmt: skip
BODY = {"model": "tiny", "max_tokens": 5000, "temperature": 0, "ignore_eos": True, "stream": True}
SIGNALS = {"kill": signal.SIGKILL, "freeze": signal.SIGSTOP}


class Contestant(Protocol):
    """`ready` sends the next streams to one worker; `target` returns its pids once a second one is ready."""

    port: int
    headers: dict[str, str]

    async def ready(self) -> None: ...

    async def target(self) -> list[int]: ...

    def kill_victim(self) -> None: ...


class InfctlContestant:
    def __init__(self, cluster: Cluster) -> None:
        self.port = urlsplit(cluster.url).port or 0
        self.headers = {"x-infctl-group": "a", "x-infctl-journal": "interval"}
        self._cluster = cluster
        self._last: EndpointRecord | None = None
        self._processes: list[psutil.Process] = []

    async def ready(self) -> None:
        await self._cluster.ready("b", timeout=120)
        (self._last,) = await self._cluster.ready("a", timeout=120, above=self._last.generation if self._last else 0)

    async def target(self) -> list[int]:
        self._processes = await self._cluster.tree("a")
        return [process.pid for process in self._processes]

    def kill_victim(self) -> None:
        """Kill the processes that the daemon has not killed yet."""
        for process in self._processes:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()


class DynamoContestant:
    def __init__(self, dynamo: Dynamo) -> None:
        self.port = dynamo.port
        self.headers: dict[str, str] = {}
        self._dynamo = dynamo
        self.ready = dynamo.wait_for_single_worker
        self.kill_victim = dynamo.kill_victim

    async def target(self) -> list[int]:
        return peers.tree(await self._dynamo.add_successor())


async def run(*, quick: bool) -> tuple[dict[str, Any], dict[str, float], dict[str, str]]:
    """Return the results, ratios and versions."""
    rounds = {"kill": 1 if quick else 7, "freeze": 1 if quick else 2}
    results: dict[str, Any] = {}
    with tempfile.TemporaryDirectory(prefix="infctl-bench-") as folder:
        restart = {"maxDelaySeconds": 2.0, "attempts": 100}
        async with running(Path(folder), ("a", "b"), tp=1, sim=SIM, restart=restart) as cluster:
            contestants: dict[str, Contestant] = {"infctl": InfctlContestant(cluster)}
            why = peers.absent("dynamo")
            dynamo = None
            try:
                if not why:
                    model = cluster.folder / "model"
                    dynamo = Dynamo(cluster.folder, model, prefill_ms=PREFILL * 1000.0, decode_ms=STEP * 1000.0)
                    contestants["dynamo"] = DynamoContestant(dynamo)
                for streams in (1,) if quick else (1, 20):
                    for fault in SIGNALS:
                        rounds_by_name: dict[str, list[dict[str, Any]]] = {name: [] for name in contestants}
                        for number in range(rounds[fault]):
                            for name, contestant in contestants.items():
                                rounds_by_name[name].append(
                                    await _run_round(contestant, streams, fault, 5.0 if quick else 20.0)
                                )
                                sys.stderr.write(
                                    f"{fault}.{streams}.{number} {name}: {json.dumps(rounds_by_name[name][-1])}\n"
                                )
                        results |= {
                            f"{fault}.{streams}.{name}": _summary(measured) for name, measured in rounds_by_name.items()
                        }
            finally:
                if dynamo is not None:
                    dynamo.stop()
    return results, _ratios(results), {"dynamo": f"absent: {why}" if why else peers.version("dynamo")}


async def _run_round(contestant: Contestant, streams: int, fault: str, timeout_s: float) -> dict[str, Any]:
    await contestant.ready()
    clients = await Arrivals.open(contestant.port, BODY, contestant.headers, streams=streams, frames=FRAMES)
    try:
        pids = await contestant.target()
        fault_at = time.monotonic()
        for pid in pids:
            os.kill(pid, SIGNALS[fault])
        arrivals = await clients.after_fault(fault_at, timeout_s)
    finally:
        await clients.close()
    contestant.kill_victim()
    gaps = [gap for stream in arrivals if (gap := pause(stream["times"], fault_at)) is not None]
    return {
        "gap_ms": round(statistics.median(gaps) * 1000.0, 1) if gaps else None,
        "worst_ms": round(max(gaps) * 1000.0, 1) if gaps else None,
        "never": len(arrivals) - len(gaps),
        "cut": sum(stream["cut"] for stream in arrivals),
        "first_token_ms": round(statistics.median(s["times"][0] - s["sent"] for s in arrivals) * 1000.0, 1),
    }


def _summary(rounds: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the median of the rounds' median gaps. `never` counts streams that did not resume in time."""
    gaps = [figures["gap_ms"] for figures in rounds if figures["gap_ms"] is not None]
    return {
        "median_gap_ms": round(statistics.median(gaps), 1) if gaps else None,
        "gaps_ms": [figures["gap_ms"] for figures in rounds],
        "worst_ms": max((figures["worst_ms"] for figures in rounds if figures["worst_ms"] is not None), default=None),
        "never": sum(figures["never"] for figures in rounds),
        "cut": sum(figures["cut"] for figures in rounds),
        "first_token_ms": round(statistics.median(figures["first_token_ms"] for figures in rounds), 1),
    }


def _ratios(results: dict[str, Any]) -> dict[str, float]:
    """Divide infctl's gaps by Dynamo's, omitting cases in which either never resumed."""
    ratios = {}
    for key, peer in results.items():
        case, _, name = key.rpartition(".")
        infctl_gap = results[f"{case}.infctl"]["median_gap_ms"]
        if name != "infctl" and infctl_gap is not None and peer["median_gap_ms"]:
            ratios[f"{name}.gap.{case}"] = round(infctl_gap / peer["median_gap_ms"], 2)
    return ratios
