"""Compares infctl and Dynamo on the gap that clients see when a whole worker is killed or frozen.

They take turns in one run, with the same clients and with recovery enabled. Each has two simulated workers of equal
speed, one with all streams and one idle. Every process of the worker gets the signal. `first_token_ms` is the TTFT of a
new stream on that worker, which shows how much of the gap is prefill.
"""

from __future__ import annotations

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
from infctl.store.records import EndpointRecord
from tests.support.clusters.cluster import Cluster, running

STEP, PREFILL = 0.02, 0.005  # seconds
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

    def bury(self) -> None: ...


class Ours:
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

    def bury(self) -> None:
        """Kill the processes that the daemon has not killed yet."""
        for process in self._processes:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()


class Theirs:
    def __init__(self, dynamo: Dynamo) -> None:
        self.port = dynamo.port
        self.headers: dict[str, str] = {}
        self._dynamo = dynamo
        self.ready = dynamo.alone
        self.bury = dynamo.bury

    async def target(self) -> list[int]:
        return peers.tree(await self._dynamo.successor())


async def run(*, quick: bool) -> tuple[dict[str, Any], dict[str, float], dict[str, str]]:
    """Return the results, ratios and versions."""
    turns = {"kill": 1 if quick else 7, "freeze": 1 if quick else 2}
    results: dict[str, Any] = {}
    with tempfile.TemporaryDirectory(prefix="infctl-bench-") as folder:
        restart = {"maxDelaySeconds": 2.0, "attempts": 100}
        async with running(Path(folder), ("a", "b"), tp=1, sim=SIM, restart=restart) as cluster:
            contestants: dict[str, Contestant] = {"infctl": Ours(cluster)}
            why = peers.absent("dynamo")
            dynamo = None
            try:
                if not why:
                    model = cluster.folder / "model"
                    dynamo = Dynamo(cluster.folder, model, prefill_ms=PREFILL * 1000.0, decode_ms=STEP * 1000.0)
                    contestants["dynamo"] = Theirs(dynamo)
                for streams in (1,) if quick else (1, 20):
                    for fault in SIGNALS:
                        found: dict[str, list[dict[str, Any]]] = {name: [] for name in contestants}
                        for turn in range(turns[fault]):
                            for name, one in contestants.items():
                                found[name].append(await _turn(one, streams, fault, 5.0 if quick else 20.0))
                                sys.stderr.write(f"{fault}.{streams}.{turn} {name}: {json.dumps(found[name][-1])}\n")
                        results |= {f"{fault}.{streams}.{name}": _summary(of) for name, of in found.items()}
            finally:
                if dynamo is not None:
                    dynamo.stop()
    return results, _ratios(results), {"dynamo": f"absent: {why}" if why else peers.version("dynamo")}


async def _turn(one: Contestant, streams: int, fault: str, timeout_s: float) -> dict[str, Any]:
    await one.ready()
    clients = await Arrivals.open(one.port, BODY, one.headers, streams=streams, frames=FRAMES)
    try:
        pids = await one.target()
        fault_at = time.monotonic()
        for pid in pids:
            os.kill(pid, SIGNALS[fault])
        seen = await clients.after_fault(fault_at, timeout_s)
    finally:
        await clients.close()
    one.bury()
    gaps = [gap for stream in seen if (gap := pause(stream["times"], fault_at)) is not None]
    return {
        "gap_ms": round(statistics.median(gaps) * 1000.0, 1) if gaps else None,
        "worst_ms": round(max(gaps) * 1000.0, 1) if gaps else None,
        "never": len(seen) - len(gaps),
        "cut": sum(stream["cut"] for stream in seen),
        "first_token_ms": round(statistics.median(s["times"][0] - s["sent"] for s in seen) * 1000.0, 1),
    }


def _summary(turns: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the median of the rounds' median gaps. `never` counts streams that did not resume in time."""
    gaps = [turn["gap_ms"] for turn in turns if turn["gap_ms"] is not None]
    return {
        "median_gap_ms": round(statistics.median(gaps), 1) if gaps else None,
        "gaps_ms": [turn["gap_ms"] for turn in turns],
        "worst_ms": max((turn["worst_ms"] for turn in turns if turn["worst_ms"] is not None), default=None),
        "never": sum(turn["never"] for turn in turns),
        "cut": sum(turn["cut"] for turn in turns),
        "first_token_ms": round(statistics.median(turn["first_token_ms"] for turn in turns), 1),
    }


def _ratios(results: dict[str, Any]) -> dict[str, float]:
    """Divide infctl's gaps by Dynamo's, omitting cases in which either never resumed."""
    found = {}
    for key, theirs in results.items():
        case, _, name = key.rpartition(".")
        ours = results[f"{case}.infctl"]["median_gap_ms"]
        if name != "infctl" and ours is not None and theirs["median_gap_ms"]:
            found[f"{name}.gap.{case}"] = round(ours / theirs["median_gap_ms"], 2)
    return found
