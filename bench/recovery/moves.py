"""Measures what a planned move, a stall and a crash cost the affected streams and those of the target.

`python -m bench.run moves [--only NAME,...] [--gateways N] [--scale [FACTOR]]`

  --only      migrate-16, migrate-short, migrate-long, stall-3, stall-4, stall-9, step-30, crash; or migrate, stall
  --gateways  spread the streams over N gateways
  --scale     multiply prompts, prefill rate and chunk size by FACTOR (0.1 if omitted): similar times for less CPU
  --quick     one small planned move, or small versions of the scenarios in --only

Each scenario has a new cluster with default timers and two simulated groups at a GPU node's speed. The target has four
streams of its own (`bystanders`) and gets a short interactive request every two seconds. A pause is a stream's longest
gap between tokens, and after a crash the stream is back when that gap ends.

The control of a stall is a stream straight to the stalled engine. That of a crash sends as many contexts straight to
the idle target, all at once. Every other control is the same figure in the seconds before the event.
"""

import argparse
import asyncio
import contextlib
import json
import math
import statistics
import sys
import tempfile
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Literal

import aiohttp

from bench.harness import verdict
from bench.harness.report import make_report
from bench.recovery.move_clients import Clients, Stream, first_token_seconds, longest_pause, wait_for_frames
from infctl_daemon.engine.sim.model import write_model
from tests.support.clients.stream_client import until
from tests.support.clusters.cluster import Cluster, running
from tests.support.network.net import free_ports

SOURCE = "source"
TARGET = "target"
PREFILL_RATE = 70_000  # tokens a second
CHUNK = 8192
STEP_SECONDS = 0.05
LONG_PROMPT = 120_000
SHORT_PROMPT = 32
BYSTANDERS = 4
INTERACTIVE_EVERY_SECONDS = 2.0


@dataclass(frozen=True)
class Scenario:
    event: Literal["migrate", "stall", "step", "crash"]
    streams: int = 16
    prompt: int = LONG_PROMPT
    bystander_prompt: int = LONG_PROMPT
    seconds: float = 0.0  # of the stall or the step
    quiet_frames: int = 60  # watched before and after the event; 3 s outlast the stall timer


SCENARIOS = {
    "migrate-16": Scenario("migrate"),
    "migrate-short": Scenario("migrate", streams=1, prompt=1000),
    "migrate-long": Scenario("migrate", streams=1, prompt=250_000),
    "stall-3": Scenario("stall", seconds=3),
    "stall-4": Scenario("stall", seconds=4),
    "stall-9": Scenario("stall", seconds=9),
    "step-30": Scenario("step", seconds=30),
    "crash": Scenario("crash", streams=24),
}


async def run(args: list[str], *, quick: bool) -> dict[str, Any]:
    parser = argparse.ArgumentParser(prog="python -m bench.run moves")
    parser.add_argument("--only", default="migrate-16" if quick else ",".join(SCENARIOS))
    parser.add_argument("--gateways", type=int, default=1)
    parser.add_argument("--scale", type=float, nargs="?", const=0.1, default=1.0)
    options, _ = parser.parse_known_args(args)
    only = set(options.only.split(","))
    if unknown := only - {*SCENARIOS, *(scenario.event for scenario in SCENARIOS.values())}:
        parser.error(f"unknown scenario {min(unknown)!r}, expected one of {', '.join(SCENARIOS)}")
    if options.gateways < 1 or not 0.01 <= options.scale <= 1:
        parser.error("--gateways must be at least 1, and --scale between 0.01 and 1")

    results = {}
    verdicts = []
    for name, scenario in SCENARIOS.items():
        if name not in only and scenario.event not in only:
            continue
        [fault_port] = free_ports(1)
        async with _serve(options.scale, options.gateways, fault_port) as (cluster, clients):
            figures = await _measure(cluster, clients, _resize(scenario, options.scale, quick=quick), fault_port)
        verdicts += _judge(name, scenario, figures)
        results[name] = {key: round(value, 2) for key, value in figures.items()}
        sys.stderr.write(f"{name}: {json.dumps(results[name])}\n")
    report = make_report(results, ["infctl", "control"])
    return report | {"verdicts": verdicts, "scale": options.scale, "gateways": options.gateways}


def _resize(scenario: Scenario, scale: float, *, quick: bool) -> Scenario:
    if quick:
        scenario = replace(scenario, streams=2, seconds=min(scenario.seconds, 3), quiet_frames=10)
        scale /= 20
    return replace(
        scenario,
        prompt=math.ceil(scenario.prompt * scale),
        bystander_prompt=math.ceil(scenario.bystander_prompt * scale),
    )


@contextlib.asynccontextmanager
async def _serve(scale: float, gateways: int, fault_port: int) -> AsyncIterator[tuple[Cluster, Clients]]:
    sim = (
        f"--sim-prefill-rate={PREFILL_RATE * scale}",
        f"--sim-decode-seconds={STEP_SECONDS}",
        f"--chunked-prefill-size={round(CHUNK * scale)}",
        "--max-total-tokens=4000000",
    )
    with tempfile.TemporaryDirectory(prefix="infctl-bench-") as folder:
        write_model(Path(folder) / "model", context=262_144)
        async with running(
            Path(folder),
            (SOURCE, TARGET),
            tp=1,
            sim=sim,
            own={SOURCE: [f"--sim-admin-port={fault_port}"]},
            # a real engine takes minutes to load, so the crashed one must not help with its own recovery
            restart={"firstDelaySeconds": 300, "maxDelaySeconds": 300},
        ) as cluster:
            more = [await _add_gateway(cluster, f"gw{number}") for number in range(2, gateways + 1)]
            with contextlib.closing(Clients(cluster, [cluster.url, *more])) as clients:
                yield cluster, clients


async def _add_gateway(cluster: Cluster, name: str) -> str:
    url, admin = await cluster.spawn_gateway(name, name)

    async def routes_to_both() -> bool:
        status: dict[str, Any] = await cluster.get(f"{admin}/v1/status")
        return len(status["routable"]) == 2

    await until(routes_to_both, 30, f"{name} routes to both groups")
    return url


async def _measure(cluster: Cluster, clients: Clients, scenario: Scenario, fault_port: int) -> dict[str, float]:
    bystanders = await clients.through_gateway(TARGET, BYSTANDERS, scenario.bystander_prompt)
    streams = await clients.through_gateway(SOURCE, scenario.streams, scenario.prompt)
    direct = await clients.to_engine(SOURCE, 1, SHORT_PROMPT) if scenario.seconds else []
    watched = [*bystanders, *streams, *direct]
    await wait_for_frames(watched, 1)
    await wait_for_frames(watched, 5, time.monotonic())
    if errors := [stream.error for stream in watched if stream.error]:
        raise RuntimeError(f"a stream failed before the event: {errors[0]}")

    figures: dict[str, float] = {}
    quiet_start = time.monotonic()
    async with _send_interactive(clients) as quiet_requests:
        await wait_for_frames(watched, scenario.quiet_frames, quiet_start)
    if scenario.event == "crash":
        figures |= await _predict(cluster)

    start = time.monotonic()
    async with _send_interactive(clients) as requests:
        await _cause_event(cluster, scenario, fault_port)
        caused_at = time.monotonic()
        await wait_for_frames(watched, scenario.quiet_frames, caused_at)
    end = time.monotonic()
    clients.close()

    migrations = [at for stream in watched for at in stream.migrations if at < end]
    control_pause = longest_pause(direct, start, end) if direct else longest_pause(streams, quiet_start, start)
    figures |= {
        "streams": len(streams),
        "prompt_tokens": scenario.prompt,
        "event_s": max([caused_at, *migrations]) - start,
        "migrations": sum(at >= start for at in migrations),
        "migrations_before": sum(at < start for at in migrations),
        "stayed": sum(not stream.migrations for stream in streams),
        "pause_s": longest_pause(streams, start, end),
        "control_pause_s": control_pause,
        "bystander_pause_s": longest_pause(bystanders, start, end),
        "control_bystander_pause_s": longest_pause(bystanders, quiet_start, start),
        "ttft_s": max(first_token_seconds(requests)),
        "control_ttft_s": max(first_token_seconds(quiet_requests)),
    }
    if scenario.event == "crash":
        back = [stream.longest_gap(start, end)[1] - start for stream in streams]
        control = await clients.to_engine(TARGET, scenario.streams, scenario.prompt, tokens=1)
        await wait_for_frames(control, 1)
        figures["last_back_s"] = max(back)
        figures["median_back_s"] = statistics.median(back)
        figures["control_last_back_s"] = max(first_token_seconds(control))

    errors = [stream.error for stream in clients.streams if stream.error]
    sys.stderr.writelines(f"a stream failed: {error}\n" for error in errors)
    return figures | {"failed": len(errors)}


@contextlib.asynccontextmanager
async def _send_interactive(clients: Clients) -> AsyncIterator[list[Stream]]:
    """Send short requests to the target at a fixed rate during the block, and then wait for their tokens."""
    requests: list[Stream] = []
    stop = asyncio.Event()

    async def send() -> None:
        while not stop.is_set():
            requests.extend(await clients.through_gateway(TARGET, 1, SHORT_PROMPT, tokens=4, priority="interactive"))
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(stop.wait(), INTERACTIVE_EVERY_SECONDS)

    sender = asyncio.create_task(send())
    try:
        yield requests
    finally:
        stop.set()
        await sender
    await wait_for_frames(requests, 1)


async def _predict(cluster: Cluster) -> dict[str, float]:
    """Return the recovery time that `infctl plan` predicts, if it knows one."""
    _, stdout, stderr = await cluster.cli("plan", "--lose", f"group/{SOURCE}", "-o", "jsonl")
    assert stdout, stderr
    seconds = json.loads(stdout)["status"]["seconds"]
    return {} if seconds is None else {"predicted_s": seconds}


async def _cause_event(cluster: Cluster, scenario: Scenario, fault_port: int) -> None:
    match scenario.event:
        case "migrate":
            code, stdout, stderr = await cluster.cli("migrate", f"group/{SOURCE}", "--yes", "-m", "benchmark")
            if code:
                sys.stderr.write(f"infctl migrate exited with {code}:\n{stdout}{stderr}")
        case "stall":
            await _inject(fault_port, kind="freeze")
            await asyncio.sleep(scenario.seconds)
            await _inject(fault_port, kind="thaw")
        case "step":
            # The factor applies to the step under way, which so lasts until the factor is reset.
            await _inject(fault_port, kind="slow", factor=100_000)
            await asyncio.sleep(scenario.seconds)
            await _inject(fault_port, kind="slow", factor=1)
        case "crash":
            (await cluster.tree(SOURCE))[0].kill()


async def _inject(port: int, **fault: object) -> None:
    async with aiohttp.ClientSession() as http, http.post(f"http://127.0.0.1:{port}/fault", json=fault) as response:
        response.raise_for_status()


def _judge(name: str, scenario: Scenario, figures: dict[str, float]) -> list[dict[str, Any]]:
    verdicts = []

    def add(what: str, key: str, bound: float) -> None:
        control = figures.get(f"control_{key}")
        verdicts.append(verdict.judge(what, [figures[key]], bound) | {"scenario": name, "control": control})

    if scenario.event == "migrate":
        add("longest pause, s", "pause_s", 0.5)
        add("streams that did not move", "stayed", 0)
    elif scenario.event == "crash":
        predicted = figures.get("predicted_s", 0.0)
        figures = figures | {"plan_error": 100 * abs(predicted / figures["last_back_s"] - 1)}
        add("last stream back, s (1.2 x the control)", "last_back_s", 1.2 * figures["control_last_back_s"])
        add("median stream back, s (0.65 x the last)", "median_back_s", 0.65 * figures["last_back_s"])
        prediction = f"{predicted:.1f} s" if predicted else "nothing"
        add(f"error of infctl plan, % (predicted {prediction})", "plan_error", 25)
    else:
        add("longest pause, s (the control + 0.5)", "pause_s", figures["control_pause_s"] + 0.5)
    bystander_bound = figures["control_bystander_pause_s"] + 0.5 if scenario.seconds else 1
    add("longest pause of the target's streams, s", "bystander_pause_s", bystander_bound)
    add("longest interactive TTFT, s", "ttft_s", 2)
    add("failed streams", "failed", 0)
    if figures["migrations_before"]:
        add("migrations before the event", "migrations_before", 0)
    return verdicts


def table(report: dict[str, Any]) -> str:
    columns = "  {:48} {:>8} {:>8} {:>8}  {}"
    heading = "{name}: {streams} x {prompt_tokens:,} tokens, took {event_s:.1f} s, migrations: {migrations}"
    lines = [columns.format("", "measured", "control", "target", "verdict")]
    for name, figures in report["results"].items():
        lines.append(heading.format(name=name, **figures))
        for row in report["verdicts"]:
            if row["scenario"] == name:
                numbers = ("" if row[key] is None else f"{row[key]:.2f}" for key in ("figure", "control", "bound"))
                lines.append(columns.format(row["what"], *numbers, row["verdict"]))
    lines.append(f"scale {report['scale']:g}, gateways {report['gateways']}, load {report['machine']['load_1m']:.1f}")
    return "\n".join(lines)
