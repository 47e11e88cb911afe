"""Measures how soon streams resume when their gateway is killed and all clients reconnect to another one.

`first_frame_ms` is the time from the reconnect to the first new token. It covers probing the old owner, the takeover in
etcd, the prefill, and regenerating tokens that the client had but the journal lacked. `not_equal` counts streams that
differ from an uninterrupted run.
"""

from __future__ import annotations

import asyncio
import json
import sys
import tempfile
from pathlib import Path
from typing import Any

from bench.report import make_report, spread
from tests.support.clients.stream_client import Seen, body, come_back, until, watch
from tests.support.clusters.cluster import running

HEADERS = {"x-infctl-resume": "on"}
TOKENS = 400


async def run(args: list[str], *, quick: bool) -> dict[str, Any]:
    results: dict[str, Any] = {}
    with tempfile.TemporaryDirectory(prefix="infctl-bench-") as folder:
        sim = ("--sim-decode-seconds", "0.05")
        async with running(Path(folder), ("a", "b"), tp=1, sim=sim) as cluster:
            expected = await watch(cluster.url, body(tokens=TOKENS))
            for streams in (1, 5) if quick else (1, 20, 100):
                name = f"gw-{streams}"
                url, _ = await cluster.spawn_gateway(name, name)
                await until(lambda url=url: _ready(cluster, url), 15, "the gateway is ready")
                clients = [Seen() for _ in range(streams)]
                reads = [asyncio.create_task(watch(url, body(tokens=TOKENS), c, headers=HEADERS)) for c in clients]
                await until(lambda clients=clients: min(len(c.ids) for c in clients) >= 40, 60, "all streams run")
                cluster.processes[name].kill()
                await asyncio.gather(*reads, return_exceptions=True)
                await asyncio.gather(*(come_back(cluster.url, c) for c in clients))
                first = [min(t for t in c.times if t > c.came_back[0]) - c.came_back[0] for c in clients if c.done]
                results[f"streams.{streams}"] = {
                    "finished": sum(c.done for c in clients),
                    "not_equal": sum(c.ids != expected.ids or bool(c.broken) for c in clients),
                    "first_frame_ms": spread([s * 1000.0 for s in first]),
                }
                sys.stderr.write(f"{streams}: {json.dumps(results[f'streams.{streams}'])}\n")
    return make_report(results, ["infctl"])


async def _ready(cluster: Any, url: str) -> bool:
    return bool((await cluster.get(url + "/ready"))["ready"])
