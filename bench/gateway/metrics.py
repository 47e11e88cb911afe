"""Measures the gateway CPU that metrics scrapes and tracing cost.

`python -m bench.run metrics [--streams N] [--every SECONDS] [--endpoints N]`

Three gateways serve the same load at the same time: a baseline, one that is scraped every second, and one that traces
every stream. The ratios compare their medians. `scrape_ms` is the scrape latency. `stop_ms` is the worst latency of
small admin requests during a scrape, and `still_ms` the same without one. `--endpoints` adds that many idle groups.
"""

import asyncio
import tempfile
import time
from functools import partial
from pathlib import Path
from typing import Any

import aiohttp
import msgspec

from bench.cluster.big_cluster import node
from bench.gateway.side_by_side import SIM, compare, median_cost, side_of
from bench.harness.long_timeouts import tolerant_cluster
from bench.harness.report import make_report, quantile, spread
from infctl.store.codec import decode, encode
from infctl.store.records.cluster import EndpointRecord
from tests.support.clusters.cluster import Cluster


async def run(args: list[str], *, quick: bool) -> dict[str, Any]:
    streams = int(args[args.index("--streams") + 1]) if "--streams" in args else 20 if quick else 1000
    interval = float(args[args.index("--every") + 1]) if "--every" in args else 1.0
    endpoints = int(args[args.index("--endpoints") + 1]) if "--endpoints" in args else 0
    slots = streams * 3
    scrape_ms: list[float] = []
    stops: dict[str, list[float]] = {"stop_ms": [], "still_ms": []}
    with tempfile.TemporaryDirectory(prefix="infctl-bench-") as folder:
        async with tolerant_cluster(Path(folder), ("a",), sim=SIM, maxRunning=slots, maxQueued=slots) as cluster:
            await _add_idle_groups(cluster, endpoints)
            sides = {name: await side_of(cluster, name) for name in ("quiet", "scraped")}
            cluster.gateway_flags = ["--traces-endpoint", "http://127.0.0.1:9"]
            sides["traced"] = await side_of(cluster, "traced")
            scraping = asyncio.create_task(_scrape(sides["scraped"].admin, interval, scrape_ms))
            stopped = partial(_measure_stops, sides["quiet"].admin, stops, 10 if quick else 100)
            try:
                results = await compare(sides, streams, 1 if quick else 10, stopped)
            finally:
                scraping.cancel()
    results["scrapes"] = {"scrape_ms": spread(scrape_ms), **{name: spread(times) for name, times in stops.items()}}
    quiet = median_cost(results, "quiet")
    ratios = {f"{name}/quiet": round(median_cost(results, name) / quiet, 3) for name in ("scraped", "traced")}
    ratios["stop/still"] = round(quantile(stops["stop_ms"], 0.5) / quantile(stops["still_ms"], 0.5), 3)
    return make_report(results, list(sides), ratios)


async def _add_idle_groups(cluster: Cluster, endpoints: int) -> None:
    """Add the records of idle groups in a separate pool, all pointing to the one running engine."""
    keys = cluster.keys
    endpoint = await cluster.store.get(keys.endpoint("a"))
    assert endpoint is not None
    url = decode(EndpointRecord, endpoint.value).url
    for n in range(endpoints):
        for key, record in node(keys, n):
            changes = {"url": url} if isinstance(record, EndpointRecord) else {}
            await cluster.store.put(key, encode(msgspec.structs.replace(record, **changes)))


async def _scrape(admin: str, interval: float, scrape_ms: list[float]) -> None:
    async with aiohttp.ClientSession() as http:
        while True:
            scrape_ms.append(await _time_get(http, f"{admin}/metrics"))
            await asyncio.sleep(interval)


async def _measure_stops(admin: str, stops: dict[str, list[float]], count: int) -> None:
    """Time sequential small requests, alternately with and without a concurrent scrape."""
    async with aiohttp.ClientSession() as http:
        for turn in range(2 * count):
            name, path = ("stop_ms", "/metrics") if turn % 2 else ("still_ms", "/v1/none")
            concurrent = asyncio.create_task(_time_get(http, admin + path))
            waits = [await _time_get(http, f"{admin}/v1/none")]
            while not concurrent.done():
                waits.append(await _time_get(http, f"{admin}/v1/none"))
            stops[name].append(max(waits))
            await asyncio.sleep(0.05)


async def _time_get(http: aiohttp.ClientSession, url: str) -> float:
    """Return the milliseconds until the complete response has arrived."""
    began = time.monotonic()
    async with http.get(url) as answer:
        await answer.read()
    return (time.monotonic() - began) * 1000.0
