"""Measures the restart of an only replica from its standby. The target is at most 0.25 x the plain engine's cold start.

`cold_start_s` is the engine alone, until `/ready` answers. Then `infctl serve --standby` runs eight streams, and its
scheduler is killed. `pause_s` lasts from the kill until the last of them has its next token. `stages` is where the
start's time went, and `standby_pss_mib` the waiting standby's memory.

  --sglang   real SGLang on the CPU with SmolLM2-135M (default: the simulated engine, which only shows infctl's own
             share, because its times are set here). Download the model before.
"""

import asyncio
import json
import re
import tempfile
import time
from itertools import pairwise
from pathlib import Path
from typing import Any

import httpx
import psutil

from bench.engine.serve import DEADLINE, infctl, plain_start, plan_engine
from bench.harness.report import make_report
from infctl.client.local.ranks import tree
from tests.support.clients.frames import aiter_frames

TARGET = 0.25
STREAMS = 8
TOKENS = 24
KILL_AFTER_TOKENS = 4


async def run(args: list[str], *, quick: bool) -> dict[str, Any]:
    real = "--sglang" in args
    flags = () if real or quick else ("--sim-import-seconds", "10")
    with tempfile.TemporaryDirectory(prefix="infctl-bench-") as folder:
        root = Path(folder)
        arguments, template = plan_engine(root, real, *flags)
        try:
            output = infctl(root, "serve", *arguments, "--standby", "--port", "0", "--detach")
            ((model, url),) = re.findall(r"serving (.+) at (\S+)", output)
            results = await measure_restart(root, model, url)
        finally:
            infctl(root, "serve", "--stop")
        results["cold_start_s"] = plain_start(template)
    ratio = results["pause_s"] / results["cold_start_s"]
    results["met"] = ratio <= TARGET
    return make_report({"standby": results}, ["infctl", "sglang" if real else "sim"], {"pause/cold": round(ratio, 3)})


def read_status(root: Path) -> Any:
    return json.loads(infctl(root, "get", "groups", "-o", "json"))["items"][0]["status"]


def wait_for_standby(root: Path) -> Any:
    deadline = time.monotonic() + DEADLINE
    while (status := read_status(root))["standby"]["phase"] != "waiting":
        if time.monotonic() > deadline:
            raise RuntimeError(f"no standby: {status['standby']}")
        time.sleep(2)
    return status


async def measure_restart(root: Path, model: str, url: str) -> dict[str, Any]:
    status = wait_for_standby(root)
    standby = psutil.Process(status["standby"]["pid"])
    memory = sum(process.memory_full_info().pss for process in (standby, *standby.children(recursive=True)))
    scheduler = tree(status["pid"]).ranks[0][0]
    under_way = asyncio.Barrier(STREAMS + 1)
    async with httpx.AsyncClient(base_url=url, timeout=DEADLINE, trust_env=False) as http, asyncio.TaskGroup() as tasks:
        streams = [tasks.create_task(time_tokens(http, model, under_way)) for _ in range(STREAMS)]
        await under_way.wait()
        killed_at = time.monotonic()
        scheduler.kill()
    # tokens of the old launch may arrive after the kill, so look for the end of each stream's longest gap
    resumed_at = max(max(pairwise(stream.result()), key=lambda gap: gap[1] - gap[0])[1] for stream in streams)
    stages = read_status(root)["startSeconds"]
    return {"pause_s": round(resumed_at - killed_at, 2), "stages": stages, "standby_pss_mib": memory >> 20}


async def time_tokens(http: httpx.AsyncClient, model: str, under_way: asyncio.Barrier) -> list[float]:
    body = {"model": model, "prompt": "To bake bread,", "max_tokens": TOKENS, "temperature": 0, "ignore_eos": True}
    arrivals = []
    async with http.stream("POST", "/v1/completions", json=body | {"stream": True}) as response:
        response.raise_for_status()
        async for frame in aiter_frames(response.aiter_bytes()):
            if "error" in frame:
                raise RuntimeError(frame["error"])
            arrivals.append(time.monotonic())
            if len(arrivals) == KILL_AFTER_TOKENS:
                await under_way.wait()
    return arrivals
