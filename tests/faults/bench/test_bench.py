"""The documented benchmarks run and report the expected fields. Their timings are not checked."""

import asyncio
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]


async def run_benchmark(*arguments, **env):
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "bench.run", *arguments, "--quick", "--json",
        cwd=ROOT, env={**os.environ, **env}, stdout=subprocess.PIPE,
    )  # fmt: skip
    async with asyncio.timeout(150):
        out, _ = await process.communicate()
    report = json.loads(out)
    assert set(report) - {"verdicts"} == {"machine", "versions", "contestants", "results", "ratios"}
    return report


@pytest.mark.long
async def test_gateway_benchmark_reports_absent_peer(tmp_path):
    report = await run_benchmark("gateway", "--only", "infctl,smg", XDG_CACHE_HOME=str(tmp_path))
    assert report["contestants"] == ["direct", "infctl"]
    assert report["versions"]["smg"] == "absent: not installed: make peers"
    figures = report["results"]["infctl"]
    assert figures["cpu_per_frame_us"] > 0 and figures["cut"] == 0


async def test_a_routing_decision_is_timed():
    assert set((await run_benchmark("routing", "--only", "none"))["results"]["decision_ms"]) == {
        "8000",
        "32000",
        "128000",
    }


async def test_frames_benchmark_covers_every_api():
    report = await run_benchmark("frames")
    assert all(min(prices["us"] + prices["bytes"]) > 0 for prices in report["results"].values())
    assert set(report["results"]) >= {"completion", "chat", "generate", "messages", "responses"}
    assert {"messages.by_chat", "responses_tools.by_chat"} <= set(report["ratios"])
