"""Measures the gateway CPU that journalling tokens to etcd costs.

`python -m bench.run journal [--streams N] [--mode interval|sync]`

Two gateways, with and without the journal, serve the same load at the same time; the ratio compares their medians.
Interval writes follow a timer, so their cost per token rises if the machine cannot sustain the token rate.
"""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import Any

from bench.long_timeouts import tolerant_cluster
from bench.report import make_report
from bench.side_by_side import SIM, compare, price, side_of


async def run(args: list[str], *, quick: bool) -> dict[str, Any]:
    streams = int(args[args.index("--streams") + 1]) if "--streams" in args else 20 if quick else 1000
    mode = args[args.index("--mode") + 1] if "--mode" in args else "interval"
    room = streams * 3
    with tempfile.TemporaryDirectory(prefix="infctl-bench-") as folder:
        async with tolerant_cluster(Path(folder), ("a",), sim=SIM, maxRunning=room, maxQueued=room) as cluster:
            sides = {one: await side_of(cluster, one, one) for one in ("off", mode)}
            results = await compare(sides, streams, 1 if quick else 10)
    return make_report(results, list(sides), {f"{mode}/off": round(price(results, mode) / price(results, "off"), 3)})
