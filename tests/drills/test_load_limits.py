"""A drill's kills leave no load limit behind, and a limit from other crashes stays."""

import asyncio
import json
import sys

import pytest

from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import running
from tests.support.clusters.drills import ALLOW_DRILLS, failed

pytestmark = [pytest.mark.faults, pytest.mark.simulated, pytest.mark.timeout(600)]

# A real limit takes three kills, each at a peak of the load. Here any kill sets one, and it lasts.
LIMITS_AFTER_ONE_CRASH = """
import sys
from infctl_daemon.gateway.main import main
from infctl_daemon.gateway.scheduler import load_limits
load_limits.find_evidence = lambda crashes, *_: crashes
load_limits.lower_limit = lambda *_: 16
load_limits.END_FACTOR = 100
sys.exit(main())
"""


async def test_a_drill_lifts_only_the_limit_that_it_caused(tmp_path):
    async def list_verdicts():
        _, output, _ = await cluster.cli("get", "verdicts", "-o", "json")
        return json.loads(output)["items"]

    async def run_drill():
        arguments = ("drill", "run", "kill-rank", "--untimed", "--yes", "-o", "json")
        code, report, errors = await cluster.cli(*arguments, timeout=300)
        assert (code, report and failed(json.loads(report))) == (0, []), errors
        return report

    gateway = [sys.executable, "-c", LIMITS_AFTER_ONE_CRASH]
    async with running(tmp_path, tp=1, gateway=gateway, maxRunning=64, sim=("--sim-decode-seconds", "0.05")) as cluster:
        policy = tmp_path / "policy.yaml"
        policy.write_text(ALLOW_DRILLS)
        assert (await cluster.cli("apply", "-f", str(policy), "--yes"))[0] == 0
        assert "taken back: verdict/tiny.unified" in await run_drill()
        assert await list_verdicts() == []

        await cluster.healthy("a", "b")
        seen = Seen()
        stream = asyncio.create_task(watch(cluster.url, body(tokens=100), seen, headers={"x-infctl-group": "a"}))
        await until(lambda: seen.position, 60, "the stream has begun")
        (await cluster.tree("a"))[0].kill()
        await stream
        await until(list_verdicts, 60, "the crash has set a limit")
        await cluster.healthy("a", "b")
        await run_drill()
        assert len(await list_verdicts()) == 1
