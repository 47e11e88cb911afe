"""Measures what patient and impatient clients get from an overloaded `infctl serve`, on real processes.

`python -m bench.run patience [--only batch,hang-ups] [--quick]`, about three minutes

  batch     10,000 requests arrive at once at a simulated engine with 256 slots. None may be refused.
  hang-ups  For a minute, 12 requests a second arrive at one that serves 4, and each client hangs up after 6 s. At
            least 70 % of what the engine serves to patient clients must reach a client.
"""

import asyncio
import math
import resource
import tempfile
import time
from collections import Counter
from itertools import pairwise
from pathlib import Path
from typing import Any

import psutil

from bench.harness import verdict
from bench.harness.report import make_report
from tests.support.clients.impatient import offer
from tests.support.clusters.serve import Home, serving

SERVE = ("--engine", "sim", "--served-model-name", "tiny")


def _measure_batch(home: Home, *, quick: bool) -> dict[str, Any]:
    with serving(home, *SERVE, "--max-running-requests", "256"):
        (gateway,) = (process for process in home.processes() if "--listen" in process.cmdline())
        before = gateway.memory_info().rss
        began = time.monotonic()
        load = offer(home.url, per_second=math.inf, count=100 if quick else 10_000, tokens=20, timeout=900)
        outcomes = Counter(outcome.kind for outcome in asyncio.run(load))
        return {
            **outcomes,
            "lost": outcomes.total() - outcomes["served"],
            "seconds": round(time.monotonic() - began, 1),
            "gateway_cpu_s": _cpu_seconds(gateway),
            "gateway_growth_mib": (gateway.memory_info().rss - before) // 2**20,
        }


def _cpu_seconds(process: psutil.Process) -> float:
    times = process.cpu_times()
    return round(times.user + times.system, 1)


def _measure_hang_ups(home: Home, *, quick: bool) -> dict[str, Any]:
    seconds = 2 if quick else 60
    with serving(home, *SERVE, "--max-running-requests", "8", "--sim-decode-seconds", "0.2"):
        patient = asyncio.run(offer(home.url, per_second=math.inf, count=8 if quick else 80, tokens=10, timeout=900))
        capacity = len(patient) / max(outcome.seconds for outcome in patient)
        hasty = asyncio.run(offer(home.url, per_second=12, count=12 * seconds, tokens=10, timeout=6))
    in_time = [number for number, outcome in enumerate(hasty) if number / 12 + outcome.seconds <= seconds]
    served = sum(hasty[number].kind == "served" for number in in_time)
    outcomes = Counter(outcome.kind for outcome in hasty)
    return {**outcomes, "capacity_per_s": round(capacity, 2), "unused": round(1 - served / seconds / capacity, 3)}


async def run(args: list[str], *, quick: bool) -> dict[str, Any]:
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    rows = {"batch": (_measure_batch, "lost", 0.0), "hang-ups": (_measure_hang_ups, "unused", 0.3)}
    results = {}
    verdicts = []
    for name in dict(pairwise(args)).get("--only", ",".join(rows)).split(","):
        measure, figure, bound = rows[name]
        with tempfile.TemporaryDirectory(prefix="infctl-bench-") as folder:
            results[name] = await asyncio.to_thread(measure, Home(Path(folder)), quick=quick)
        verdicts.append(verdict.judge(f"({name}) {figure}", [results[name][figure]], bound))
    return make_report(results, ["infctl"]) | {"verdicts": verdicts}
