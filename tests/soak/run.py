"""Run all APIs on three nodes and two gateways while faults overlap at random, and check every answer."""

from __future__ import annotations

import argparse
import asyncio
import itertools
import random
import signal
import sys
import tempfile
import time
import traceback
from dataclasses import dataclass
from pathlib import Path

from infctl.client.local.plan import Engine
from tests.soak.client import TOOL_LEDGER, Client, References
from tests.soak.cluster import SoakCluster, start_cluster, wait_for
from tests.soak.faults import Injector
from tests.soak.leaks import SAMPLE_SECONDS, LeakCheck
from tests.soak.report import Report
from tests.soak.schedule import ROUND_SECONDS, SHORTEST_SECONDS, Fault, Kind, make_schedule
from tests.soak.verdict import MIN_SUCCESS_SHARE
from tests.soak.workload import Case, Mode, make_cases
from tests.support.processes import preload

DEFAULT_SECONDS = 120.0
SAMPLES_PER_LINE = 15


@dataclass(frozen=True)
class Pace:
    """Each client waits for its answer and then pauses, so a slower machine gets fewer requests."""

    clients: int
    pause_seconds: float
    round_seconds: float
    drain_seconds: float


PACES = {
    Engine.SIM: Pace(clients=14, pause_seconds=0.3, round_seconds=ROUND_SECONDS, drain_seconds=90),
    Engine.SGLANG: Pace(clients=6, pause_seconds=1.0, round_seconds=400, drain_seconds=240),
}


async def run_soak(folder: Path, *, seed: int, duration: float, engine: Engine) -> list[str]:
    """Return the problems. Logs stay in `folder`."""
    report = Report(folder)
    command = f"make soak ARGS='--seed {seed} --duration {duration:g} --engine {engine}'"
    schedule = make_schedule(seed, duration, PACES[engine].round_seconds)
    report.log(f"{command}; logs are in {folder}")
    try:
        async with start_cluster(engine, report) as cluster:
            await _run_phases(cluster, report, schedule, seed=seed, duration=duration, engine=engine)
    except Exception:
        report.add_problem(f"the soak stopped early: {traceback.format_exc()}")
    report.log(f"faults: {', '.join(f'{kind} {count}' for kind, count in sorted(report.faults.items()))}")
    report.log(f"successes: {dict(report.successes)}")
    report.log(f"outcomes: {dict(report.outcomes)}; {report.migrated_streams} migrations in mid-stream")
    if report.problems:
        report.log("\n".join(["schedule:", *map(str, schedule), "first problems:", *report.problems[:20]]))
    report.log(f"{'FAILED' if report.problems else 'PASSED'}: {command}; logs are in {folder}")
    return report.problems


async def _run_phases(
    cluster: SoakCluster, report: Report, schedule: list[Fault], *, seed: int, duration: float, engine: Engine
) -> None:
    pace = PACES[engine]
    cases = make_cases(seed, engine)
    references = await _record_references(cluster, report, cases)
    if report.problems:
        return
    report.log("the references are recorded; the schedule starts")
    report.origin = time.monotonic()
    report.successes.clear()
    report.outcomes.clear()
    required = {case.name for case in cases} | set(Mode) | {case.next_turn.name for case in cases if case.next_turn}
    if engine is Engine.SIM:  # the tiny model calls no tools
        required.add(TOOL_LEDGER)

    async def has_used_every_api() -> bool:
        return bool(report.problems) or all(report.successes[name] for name in required)

    leaks = LeakCheck(cluster, report)
    stop = asyncio.Event()
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(_monitor(leaks, report, stop))
        for number in range(pace.clients):
            client = Client(cluster, report, references, f"{seed}/{number}")
            tasks.create_task(client.run(cases, pace.pause_seconds, stop))
        await _inject_faults(Injector(cluster, report, pace.drain_seconds), report, schedule)
        await asyncio.sleep(duration - report.now())
        await wait_for(cluster.is_settled, "the pools are whole again")
        await wait_for(has_used_every_api, f"a success of each of {sorted(required)}")
        stop.set()
    if report.outcomes["ok"] < MIN_SUCCESS_SHARE * report.outcomes.total():
        report.add_problem(f"fewer than {MIN_SUCCESS_SHARE:.0%} of the requests succeeded")
    if not report.migrated_streams:
        report.add_problem("no stream migrated")
    await leaks.check_end()


async def _record_references(cluster: SoakCluster, report: Report, cases: list[Case]) -> References:
    references: References = {}
    async with asyncio.TaskGroup() as tasks:
        for case in cases:
            for mode in {Mode.STREAM if mode.is_streamed else Mode.WHOLE for mode in case.modes}:
                tasks.create_task(Client(cluster, report, references, case.name).run_case(case, mode))
    for (name, _), answer in references.items():
        if not answer.output and not answer.final:
            report.add_problem(f"the reference of {name} is empty")
    return references


async def _inject_faults(injector: Injector, report: Report, schedule: list[Fault]) -> None:
    async with asyncio.TaskGroup() as tasks:
        for fault in schedule:
            await asyncio.sleep(fault.start - report.now())
            tasks.create_task(injector.inject(fault))
    # Other faults may have taken away a kind's only target, or made the cluster refuse its drain.
    for kind in Kind:
        for choice in range(3):
            if not report.faults[kind]:
                await injector.inject(Fault(report.now(), kind, SHORTEST_SECONDS, choice))
        if not report.faults[kind]:
            report.add_problem(f"{kind} never took effect")


async def _monitor(leaks: LeakCheck, report: Report, stop: asyncio.Event) -> None:
    for number in itertools.count():
        leaks.sample()
        if stop.is_set():
            return
        if number % SAMPLES_PER_LINE == 0:
            leaks.check_logs()
            report.log(f"{len(report.problems)} problems; {dict(report.outcomes)}; {leaks.describe_memory()}")
        await asyncio.sleep(SAMPLE_SECONDS)


def main() -> int:
    parser = argparse.ArgumentParser(prog="make soak", description=__doc__)
    parser.add_argument("--duration", type=float, default=DEFAULT_SECONDS, help="seconds of faults (default: 120)")
    parser.add_argument("--seed", type=int, default=random.randrange(10**6), help="default: a random one")
    parser.add_argument("--engine", type=Engine, choices=list(Engine), default=Engine.SIM)
    parser.add_argument("--folder", type=Path, help="an empty folder for the logs (default: a temporary one)")
    args = parser.parse_args()
    if args.duration <= 0:
        parser.error("--duration must be positive")
    folder = Path(args.folder or tempfile.mkdtemp(prefix="infctl-soak-")).resolve()
    folder.mkdir(parents=True, exist_ok=True)
    if any(folder.iterdir()):
        parser.error(f"{folder} is not empty")
    preload.install()

    async def run_until_terminated() -> list[str]:
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)
        return await run_soak(folder, seed=args.seed, duration=args.duration, engine=args.engine)

    try:
        return 1 if asyncio.run(run_until_terminated()) else 0
    except (KeyboardInterrupt, asyncio.CancelledError):
        return 130


if __name__ == "__main__":
    sys.exit(main())
