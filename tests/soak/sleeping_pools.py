"""Asks the sleeping pools in turn, without retries, so that nearly every request swaps two models."""

import asyncio
import contextlib
import itertools

from tests.soak.cluster import API_KEYS, SoakCluster
from tests.soak.report import Report
from tests.soak.schedule import DAEMON_FAULTS, Kind
from tests.soak.settings import GATEWAYS, NODES
from tests.soak.timeline import Span

TOKENS = 20
WAKE_UP = "wake-up"


async def ask_in_turn(cluster: SoakCluster, report: Report, pause_seconds: float, stop: asyncio.Event) -> None:
    url = f"{cluster.urls[GATEWAYS[0]]}/v1/completions"
    for pool in itertools.cycle(cluster.sleeping_pools):
        span = Span(report.now())
        body = {"model": pool, "prompt": "Once", "max_tokens": TOKENS, "ignore_eos": True, "temperature": 0}
        async with cluster.http.post(url, json=body, headers={"authorization": f"Bearer {API_KEYS[-1]}"}) as response:
            answer = await response.json()
        faults = report.timeline.find((*DAEMON_FAULTS, Kind.DRAIN_NODE), span)
        has_no_node = {fault.target.removeprefix("node/") for fault in faults} == set(NODES)
        if response.ok and answer["usage"]["completion_tokens"] == TOKENS:
            report.successes[WAKE_UP] += 1
            report.log(f"pool/{pool} answered after {report.now() - span.start:.1f} s", is_printed=False)
        elif has_no_node and "no room to wake" in str(answer):
            report.log(f"allowed (no node to wake on): pool/{pool}")
        else:
            report.add_problem(f"pool/{pool}, asked at {span.start:.1f}: {answer}")
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(stop.wait(), pause_seconds)
            return
