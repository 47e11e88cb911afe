"""Measures what the request history costs the gateway, and how fast a large one answers.

`python -m bench.run history [--only cpu|queries] [--rounds N] [--rows N]`

`cpu`: two gateways, of which one keeps no history, take turns. The smallest request has 16 ids and asks for one token;
a chat has 7,000 and streams 340. CPU time covers all threads, and a round lasts as long as the sums' interval.

`queries`: three gateways have `--rows` requests each (ten million, which takes 9 GB of disk), from 30 days, 40 keys and
three models. One day is written as a gateway does, and copied to the others. Times are those of whole commands, in a
new process, with the files in the page cache. `get groups` is what any command costs.
"""

import argparse
import asyncio
import json
import os
import random
import shutil
import sqlite3
import statistics
import tempfile
import time
from contextlib import closing
from pathlib import Path
from typing import Any

import aiohttp

from bench.gateway.request_cost import SIM, cpu_seconds
from bench.harness import verdict
from bench.harness.long_timeouts import gateway_command, tolerant_cluster
from bench.harness.report import make_report
from infctl.store.records.history import RequestRow
from infctl.store.stamp import now_ms, text_of
from infctl.store.usage_sums import DAY, HOUR, MINUTE, floor_to
from infctl_daemon.engine.sim.model import write_model
from infctl_daemon.gateway.history.database import HistorySettings
from infctl_daemon.gateway.history.schema import COLUMNS
from infctl_daemon.gateway.history.writer import SUM_SECONDS
from tests.support.clusters.cluster import Cluster
from tests.support.monitoring.history import fill, make_row

DAYS = 30
KEYS = [f"team-{number}" for number in range(40)]
MODELS = ("tiny", "small", "large")
WORKLOADS = {"smallest request": (16, 1, 4), "chat": (7000, 340, 16)}  # prompt and output tokens, and clients
CPU_TARGET = 1.05
QUERY_TARGET_SECONDS = 1.0
DASHBOARD_TARGET_SECONDS = 2.0


async def run(args: list[str], *, quick: bool) -> dict[str, Any]:
    parser = argparse.ArgumentParser()
    parser.add_argument("--only", choices=["cpu", "queries"])
    parser.add_argument("--rounds", type=int, default=1 if quick else 5)
    parser.add_argument("--rows", type=int, default=30_000 if quick else 10_000_000)
    options, _ = parser.parse_known_args(args)
    report = make_report({"rows": options.rows}, ["infctl"]) | {"verdicts": []}
    if options.only != "queries":
        with tempfile.TemporaryDirectory(prefix="infctl-bench-") as folder:
            await _compare_cpu(Path(folder), options.rounds, 1.0 if quick else SUM_SECONDS, report)
    if options.only != "cpu":
        with tempfile.TemporaryDirectory(prefix="infctl-bench-") as folder:
            await _time_queries(Path(folder), options.rows, options.rounds, report)
    return report


async def _compare_cpu(folder: Path, rounds: int, seconds: float, report: dict[str, Any]) -> None:
    """Both gateways serve at the same time, so that a change in the machine's speed affects both."""
    write_model(folder / "model", context=16_384)
    (folder / "off").mkdir()
    async with tolerant_cluster(folder, ("a",), sim=SIM) as cluster, aiohttp.ClientSession() as http:
        command = gateway_command(folder / "off", {"history": {"retentionDays": 0}})
        plain_url, _ = await cluster.spawn_gateway("plain", "plain", command)
        await asyncio.sleep(3)
        urls = {"gateway": cluster.url, "plain": plain_url}

        async def send_to_both(data: bytes, deadline: float) -> int:
            count = 0
            while time.monotonic() < deadline:
                for url in random.sample(list(urls.values()), 2):
                    async with http.post(f"{url}/v1/completions", data=data, raise_for_status=True) as response:
                        await response.read()
                count += 1
            return count

        for name, (prompt_tokens, output_tokens, clients) in WORKLOADS.items():
            prompt = random.Random(0).choices(range(300, 1000), k=prompt_tokens)
            request = {"model": "tiny", "prompt": prompt, "max_tokens": output_tokens, "ignore_eos": True}
            data = json.dumps(request | {"stream": True}).encode()
            cpu_ms: dict[str, list[float]] = {process: [] for process in urls}
            for _ in range(1 + rounds):
                before = {process: cpu_seconds(cluster.processes[process].pid) for process in urls}
                deadline = time.monotonic() + seconds
                count = sum(await asyncio.gather(*(send_to_both(data, deadline) for _ in range(clients))))
                for process, samples in cpu_ms.items():
                    samples.append((cpu_seconds(cluster.processes[process].pid) - before[process]) * 1000 / count)
            ratios = [kept / plain for kept, plain in zip(cpu_ms["gateway"], cpu_ms["plain"], strict=True)][1:]
            report["results"][f"CPU ms for a {name}"] = {
                process: round(statistics.median(samples[1:]), 2) for process, samples in cpu_ms.items()
            }
            report["verdicts"].append(verdict.judge(f"CPU for a {name} / without history", ratios, CPU_TARGET))


def write_month(path: Path, count: int) -> RequestRow:
    """Write a history that ends now, and return one of its requests."""
    rng = random.Random(0)
    now = now_ms()
    start_ms = floor_to(now, DAY) - DAY
    step_ms = DAYS * DAY / count
    rows = [
        make_row(start_ms + number * step_ms, rng, key=rng.choice(KEYS), model=rng.choice(MODELS))
        for number in range(count // DAYS)
    ]
    fill(HistorySettings(path, DAYS, 1 << 40), rows, now)
    shifted = {
        '"started_at"': "strftime('%Y-%m-%dT%H:%M:%fZ', started_at, :days || ' days') AS at",
        '"id"': "'r' || :letter || substr(id, 3)",
    }
    columns = ", ".join(shifted.get(column, column) for column in COLUMNS.split(", "))
    with closing(sqlite3.connect(path, autocommit=True)) as connection:
        connection.execute("PRAGMA journal_mode = OFF")
        connection.execute("PRAGMA synchronous = OFF")
        connection.execute("DELETE FROM sums WHERE start_ms >= ?", (start_ms + DAY,))
        connection.execute("CREATE TEMP TABLE day AS SELECT * FROM sums")
        for days, letter in zip((*range(1 - DAYS, 0), 1), "34567abcdefghijklmnopqrstuvwxy", strict=True):
            period = {"first": text_of(now - DAYS * DAY + HOUR), "last": text_of(now)}
            connection.execute(
                f"INSERT INTO requests ({COLUMNS}) SELECT {columns} FROM requests "
                f"WHERE number <= {len(rows)} AND at BETWEEN :first AND :last",
                {"days": days, "letter": letter, **period},
            )
            connection.execute(
                'INSERT INTO sums SELECT length, start_ms + ? AS at, "key", model, sums FROM day '
                "WHERE at < ? AND (length > ? OR at > ?)",
                (days * DAY, now, MINUTE, now - 3 * DAY),
            )
        connection.execute("UPDATE about SET summed = (SELECT max(number) FROM requests)")
    return rows[len(rows) // 2]


async def _start_gateways(cluster: Cluster, original: Path) -> None:
    for number in range(3):
        name = f"gateway-{number}"
        path = cluster.folder / name / "history-default.sqlite"
        path.parent.mkdir()
        (shutil.move if number == 2 else shutil.copy)(original, path)
        with closing(sqlite3.connect(path, autocommit=True)) as connection:
            connection.execute("UPDATE about SET id = ?", (name,))
        cluster.gateway_flags = ["--state-dir", str(path.parent)]
        await cluster.spawn_gateway(name, name, gateway_command(cluster.folder))


async def _time_queries(folder: Path, count: int, rounds: int, report: dict[str, Any]) -> None:
    original = folder / "history.sqlite"
    row = write_month(original, count)
    report["results"]["bytes per request"] = round(original.stat().st_size / count)
    period = ("--since", text_of(now_ms() - 9 * DAY), "--until", text_of(now_ms() - 9 * DAY + 5 * MINUTE))
    commands = {
        "get groups": ("get", "groups"),
        "usage for 30 days": ("usage", "--since", "30d"),
        "a listing of five minutes": ("streams", "ls", *period, "--sort-by", "ttft"),
        "explain": ("explain", f"stream/{row.id}"),
        "the dashboard": ("dashboard", "--once"),
    }
    async with tolerant_cluster(folder, ("a",)) as cluster:
        await _start_gateways(cluster, original)
        await asyncio.to_thread(os.sync)  # or the kernel would write the copies meanwhile
        for name, words in commands.items():
            seconds = []
            for _ in range(1 + rounds):
                began = time.monotonic()
                code, output, error = await cluster.cli(*words)
                seconds.append(time.monotonic() - began)
                assert code == 0 and output and "missing" not in output + error, error
            target = DASHBOARD_TARGET_SECONDS if name == "the dashboard" else QUERY_TARGET_SECONDS
            report["verdicts"].append(verdict.judge(f"seconds for {name}", seconds[1:], target))


def table(report: dict[str, Any]) -> str:
    return "\n".join([*(f"{name}: {figures}" for name, figures in report["results"].items()), *verdict.lines(report)])
