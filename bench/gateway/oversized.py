"""Measures the cost of rejecting oversized input: time to the 400 or 413, extra memory, and another stream's pause.

`python -m bench.run oversized [--tokenizer FILE]`

Each request goes to a fresh gateway that serves one stream of 100 tokens per second. `--tokenizer` replaces the
simulator's `tokenizer.json` with a real model's. The targets are 500 ms, 100 MiB and 250 ms.
"""

import asyncio
import gzip
import io
import json
import re
import shutil
import tempfile
import time
from itertools import pairwise
from pathlib import Path
from typing import Any

import aiohttp
import psutil
from tokenizers import Tokenizer

from bench.harness.report import make_report
from infctl_daemon.engine.sim.model import write_model
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import Cluster, running
from tests.support.inputs.oversized import COMPLETION, OVERSIZED

CONTEXTS = (8192, 131_072)
BOMB = "gzip of 1 GB"


async def run(args: list[str], *, quick: bool) -> dict[str, Any]:
    cases = {name: (path, make) for name, (path, make, _) in OVERSIZED.items()}
    cases[BOMB] = COMPLETION, lambda: gzip.compress(b" " * 10**9, 6)
    results: dict[str, Any] = {}
    for context in CONTEXTS[:1] if quick else CONTEXTS:
        with tempfile.TemporaryDirectory(prefix="infctl-bench-") as folder:
            _write_model(
                Path(folder) / "model", context, args[args.index("--tokenizer") + 1] if "--tokenizer" in args else ""
            )
            sim = ("--sim-decode-seconds", "0.01", "--max-total-tokens", "1000000")
            async with running(Path(folder), ("a",), tp=1, sim=sim) as cluster:
                figures = results[f"context {context}"] = {}
                for name, (path, make) in list(cases.items())[: 2 if quick else None]:
                    headers = {"content-encoding": "gzip"} if name == BOMB else {}
                    figures[name] = await _measure(cluster, path, make(), headers)
                figures["worst"] = {
                    key: max(case[key] for case in figures.values()) for key in ("ms", "cpu_ms", "mib", "pause_ms")
                }
    return make_report(results, ["infctl"])


def _write_model(folder: Path, context: int, tokenizer: str) -> None:
    write_model(folder, context=context)
    if tokenizer:
        shutil.copyfile(tokenizer, folder / "tokenizer.json")
        config = json.loads((folder / "config.json").read_text())
        config["vocab_size"] = Tokenizer.from_file(tokenizer).get_vocab_size()
        (folder / "config.json").write_text(json.dumps(config))


async def _measure(cluster: Cluster, path: str, data: bytes, headers: dict[str, str]) -> dict[str, float]:
    cluster.processes["gateway"].kill()
    cluster.processes["gateway"].wait()
    await cluster.start_gateway()
    await cluster.ready("a")
    process = Path(f"/proc/{cluster.processes['gateway'].pid}")
    response = Seen()
    stream = asyncio.create_task(watch(cluster.url, body(tokens=8000), response))
    await until(lambda: len(response.ids) > 5, 30, "the stream flows")
    (process / "clear_refs").write_text("5")  # resets the peak
    before = _peak_mib(process)
    first = len(response.times) - 1
    gateway = psutil.Process(cluster.processes["gateway"].pid)
    cpu = sum(gateway.cpu_times()[:2])
    async with aiohttp.ClientSession(headers=headers) as http:
        began = time.monotonic()
        async with http.post(cluster.url + path, data=io.BytesIO(data)) as answer:
            await answer.read()
            took = time.monotonic() - began
            cpu = sum(gateway.cpu_times()[:2]) - cpu
            await asyncio.sleep(0.3)  # freeing and reading the rest of the body count too
    times = [*response.times[first:], time.monotonic()]
    stream.cancel()
    return {
        "status": answer.status,
        "ms": round(took * 1000),
        "cpu_ms": round(cpu * 1000),
        "mib": round(_peak_mib(process) - before),
        "pause_ms": round(max(b - a for a, b in pairwise(times)) * 1000),
    }


def _peak_mib(process: Path) -> float:
    return int(re.findall(r"VmHWM:\s*(\d+)", (process / "status").read_text())[0]) / 1024
