"""Measures what a crash under agents' contexts costs with a KV store, in virtual time.

`python -m bench.run stored_contexts [--only NAME,...] [--quick]`, about a minute for each row

A group with 24 streams of 120,000 tokens is killed, and the only other one takes them beside its own. The simulated
engines have 37 kB of KV a token, and prefill such a context in 2.4 s. The gateway's own CPU time does not count.

  none     no store
  store    it reads 40 GB/s
  half     it has room for half of the contexts
  empty    it has room for nothing
  slow     it reads 1.4 GB/s, as one rank does with one core in `kv_read`, which is slower than computing
"""

import asyncio
import tempfile
from dataclasses import asdict
from itertools import pairwise
from pathlib import Path
from typing import Any

from bench.harness import verdict
from bench.harness.report import make_report
from tests.simulation.engines import COSTS
from tests.simulation.system.boot import simulate
from tests.support.clusters.mass_crash import Recovery, crash_under_contexts

TOKEN_BYTES = 37_000
NOISE = 1.05  # of a ratio; the order of messages moves a round or two
# The store's size as a share of the contexts, and its bytes a second.
STORES = {"none": None, "store": (2.0, 40e9), "half": (0.5, 40e9), "empty": (0.0, 40e9), "slow": (2.0, 1.4e9)}


def _measure(name: str, contexts: int, tokens: int) -> Recovery:
    flags = [*COSTS, "--sim-steps-per-turn", "1"]
    store = None
    if settings := STORES[name]:
        share, read_rate = settings
        store = {"sizeMib": max(1, int(share * contexts * tokens * TOKEN_BYTES / 2**20))}
        flags += ["--sim-store-read-rate", str(read_rate)]
    with tempfile.TemporaryDirectory(prefix="infctl-bench-") as folder:
        return simulate(lambda: asyncio.run(crash_under_contexts(Path(folder), contexts, tokens, flags, store)), 0)


def _judge(name: str, rows: dict[str, Recovery]) -> list[dict[str, Any]]:
    row = rows[name]
    limits = [("bystanders' pause, s", row.bystander_pause, 1.0)]
    if name == "store":
        limits.append(("last stream back, s", row.back, 6.0))
    elif name != "none" and "none" in rows:
        limits.append(("last stream back, over that without a store", row.back / rows["none"].back, NOISE))
    if name in ("none", "store"):
        limits.append(("error of plan", abs(row.planned / row.back - 1), 0.25))
    return [verdict.judge(f"({name}) {what}", [figure], bound) for what, figure, bound in limits]


async def run(args: list[str], *, quick: bool) -> dict[str, Any]:
    names = dict(pairwise(args)).get("--only", "store" if quick else ",".join(STORES)).split(",")
    rows = {name: _measure(name, *((2, 12_000) if quick else (24, 120_000))) for name in names}
    report = make_report({name: asdict(row) for name, row in rows.items()}, ["infctl"])
    return report | {"verdicts": [entry for name in rows for entry in _judge(name, rows)]}


def table(report: dict[str, Any]) -> str:
    columns = "{:6} {:>12} {:>14} {:>8}"
    lines = [columns.format("", "last back s", "bystanders s", "plan s")]
    lines += [columns.format(name, *figures.values()) for name, figures in report["results"].items()]
    return "\n".join([*lines, "", *verdict.lines(report)])
