"""Running streams are unaffected when the node daemon is killed and restarted."""

import asyncio
import os
import signal
from pathlib import Path

import pytest

from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import running

pytestmark = [pytest.mark.faults, pytest.mark.simulated, pytest.mark.timeout(240)]

SLOW = ("--sim-decode-seconds", "0.05")


@pytest.mark.parametrize("away", [0.0, 13.0], ids=["back at once", "away for longer than its lease"])
async def test_daemon_restart_leaves_streams_alone(tmp_path: Path, away: float) -> None:
    async with running(tmp_path, groups=("a",), sim=SLOW, stops_groups=False) as cluster:
        (before,) = await cluster.ready("a")
        outputs = [Seen() for _ in range(6)]
        tokens = 120 if not away else 400
        tasks = [
            asyncio.create_task(watch(cluster.url, body(f"stream {n}", tokens=tokens), output))
            for n, output in enumerate(outputs)
        ]
        await until(lambda: all(len(output.ids) > 5 for output in outputs), 20, "every stream runs")
        os.kill(cluster.processes["noded"].pid, signal.SIGKILL)
        cluster.processes["noded"].wait(5)
        await asyncio.sleep(away)
        cluster.start_daemon()
        await asyncio.gather(*tasks)
        for output in outputs:
            assert (len(output.ids), output.broken, output.error, output.done) == (tokens, [], None, True)
        moved = list(await cluster.events("stream.resumed"))
        assert moved == []
        (after,) = await cluster.ready("a")
        assert after.launch == before.launch
        assert after.generation == before.generation + (1 if away else 0)
        new = await watch(cluster.url, body("one more", tokens=5))
        assert (len(new.ids), new.broken) == (5, [])
