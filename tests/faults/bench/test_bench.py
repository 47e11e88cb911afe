"""The documented benchmarks run and report the expected fields. Their timings are not checked."""

import asyncio
import json
import os
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[3]


async def measured(*words, **env):
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "bench.run", *words, "--quick", "--json",
        cwd=ROOT, env={**os.environ, **env}, stdout=subprocess.PIPE,
    )  # fmt: skip
    async with asyncio.timeout(150):
        out, _ = await process.communicate()
    report = json.loads(out)
    assert set(report) - {"verdicts"} == {"machine", "versions", "contestants", "results", "ratios"}
    return report


async def test_the_gateway_is_measured_and_a_peer_that_is_not_installed_is_told(tmp_path):
    report = await measured("gateway", "--only", "infctl,smg", XDG_CACHE_HOME=str(tmp_path))
    assert report["contestants"] == ["direct", "infctl"]
    assert report["versions"]["smg"] == "absent: not installed: make peers"
    ours = report["results"]["infctl"]
    assert ours["cpu_per_frame_us"] > 0 and ours["cut"] == 0


async def test_a_routing_decision_is_timed():
    assert set((await measured("routing", "--only", "none"))["results"]["decision_ms"]) == {"8000", "32000", "128000"}


async def test_the_price_of_a_frame_is_told_for_every_surface():
    report = await measured("frames")
    assert all(min(prices["us"] + prices["bytes"]) > 0 for prices in report["results"].values())
    assert set(report["results"]) >= {"completion", "chat", "generate", "messages", "responses"}
    assert {"messages.by_chat", "responses_tools.by_chat"} <= set(report["ratios"])
