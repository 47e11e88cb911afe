"""Run all APIs on three nodes and two gateways while faults overlap at random, and check every answer."""

import argparse
import asyncio
import itertools
import math
import random
import signal
import sys
import tempfile
import time
import traceback
from dataclasses import dataclass
from pathlib import Path

from infctl.client.local.plan import Engine, Layout
from tests.soak.client import Client, ClientContext
from tests.soak.cluster import SoakCluster, make_pools, start_cluster, wait_for
from tests.soak.faults import Injector
from tests.soak.judge import Judge
from tests.soak.leaks import SAMPLE_SECONDS, LeakCheck
from tests.soak.pauses import MAX_PAUSE_SECONDS
from tests.soak.recovery import check_recovery, read_capacity
from tests.soak.report import Report
from tests.soak.schedule import ROUND_SECONDS, SHORTEST_SECONDS, Fault, Kind, list_kinds, make_schedule
from tests.soak.settings import OVERLOAD_CLIENTS, PLAIN_POOL, POOLS, RequestStore, Settings, Timers
from tests.soak.sleeping_pools import WAKE_UP, ask_in_turn
from tests.soak.timeline import Action, Timeline
from tests.soak.verdict import compute_limit, find_excesses
from tests.soak.workload import Case, Mode, make_cases, make_full_size_cases, make_plain_cases
from tests.support.processes import preload

PLAIN_REFERENCE_CLIENTS = 8  # too few to crash an engine
BACKOFF_SECONDS = 330.0  # the longest wait of a failed group, with its jitter
SAMPLES_PER_LINE = 15


@dataclass(frozen=True)
class Pace:
    """Each client waits for its answer and then pauses, so a slower machine gets fewer requests."""

    clients: int
    pause_seconds: float
    round_seconds: float
    drain_seconds: float
    token_seconds: float  # the most for a token on a busy machine
    max_pause_seconds: float
    launch_seconds: float  # the most from a crash to the next ready launch
    full_size_pause_seconds: float = 8.0  # each of these prompts costs as much CPU as dozens of the others
    wake_up_pause_seconds: float = 10.0  # each of these requests starts an engine


PACES = {
    Engine.SIM: Pace(
        clients=10,
        pause_seconds=0.6,
        round_seconds=ROUND_SECONDS,
        drain_seconds=90,
        token_seconds=0.05,
        max_pause_seconds=MAX_PAUSE_SECONDS,
        launch_seconds=30,
    ),
    Engine.SGLANG: Pace(
        clients=6,
        pause_seconds=1.0,
        round_seconds=800,
        drain_seconds=240,
        token_seconds=0.5,
        max_pause_seconds=60,
        launch_seconds=240,
    ),
}


class Soak:
    """What a run is made of. The simulation changes these parts, and shares the rest."""

    injector = Injector
    judge = Judge
    leak_check = LeakCheck
    is_exhaustive = True  # every kind of request must succeed among the faults, and a stream must migrate
    unlimited_errors: tuple[str, ...] = ()  # names of allowances whose share of all requests is not limited

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.command = settings.command
        self.pace = PACES[settings.engine]
        self.schedule = make_schedule(settings, self.pace.round_seconds)
        self.kinds = list_kinds(settings)
        self.cases = make_cases(settings.seed, settings.engine)
        self.plain_cases = make_plain_cases(OVERLOAD_CLIENTS)
        self.full_size_cases = make_full_size_cases(settings.seed) if settings.engine is Engine.SIM else []

    def make_pools(self, layout: Layout) -> list[dict]:
        return make_pools(self.settings, layout)


async def run_soak(folder: Path, soak: Soak) -> Report:
    """Logs stay in `folder`."""
    report = Report(folder, Timeline(has_valkey=soak.settings.store is not RequestStore.ETCD))
    report.log(f"{soak.command}; logs are in {folder}")
    try:
        async with start_cluster(soak.settings, report, soak.make_pools(Layout(folder))) as cluster:
            await _run_phases(cluster, report, soak)
    except Exception:
        report.add_problem(f"the soak stopped early: {traceback.format_exc()}")
    _summarise(report, soak)
    if report.problems:
        report.log("\n".join(["schedule:", *map(str, soak.schedule), "first problems:", *report.problems[:20]]))
    report.log(f"{'FAILED' if report.problems else 'PASSED'}: {soak.command}; logs are in {folder}")
    return report


def _summarise(report: Report, soak: Soak) -> None:
    requests = report.outcomes.total()
    report.log(f"faults: {', '.join(f'{kind} {count}' for kind, count in sorted(report.faults.items()))}")
    report.log(f"successes: {dict(report.successes)}", is_printed=False)
    report.log(f"{requests} requests: {dict(report.outcomes)}; {report.migrated_streams} migrations in mid-stream")
    report.log(f"longest pause beyond its faults: {report.longest_pause:.1f} s")
    for allowance, count in report.errors.most_common():
        limit = math.inf if allowance.name in soak.unlimited_errors else compute_limit(allowance, requests)
        report.log(f"errors: {count:4} (at most {limit}) {allowance.name}")
    for allowance in find_excesses(report.errors, requests):
        if allowance.name not in soak.unlimited_errors:
            report.add_problem(f"too many errors: {allowance.name}")


def _make_judge(cluster: SoakCluster, report: Report, soak: Soak) -> Judge:
    max_outages = dict.fromkeys(POOLS, soak.pace.launch_seconds)
    max_outages[PLAIN_POOL] += BACKOFF_SECONDS
    return soak.judge(cluster, report, soak.pace.max_pause_seconds, max_outages)


async def _run_phases(cluster: SoakCluster, report: Report, soak: Soak) -> None:
    settings = cluster.settings
    pace = soak.pace
    context = ClientContext(cluster, report, _make_judge(cluster, report, soak), pace.token_seconds)
    capacity = await read_capacity(cluster)
    cases, plain_cases, full_size_cases = soak.cases, soak.plain_cases, soak.full_size_cases
    await _record_references(context, cases + full_size_cases, plain_cases)
    if report.problems:
        return
    report.log("the references are recorded; the schedule starts")
    report.origin = time.monotonic()
    report.successes.clear()
    report.outcomes.clear()
    required = {case.name for case in cases + full_size_cases} | {*Mode, "next-turn", WAKE_UP}
    if settings.engine is Engine.SIM:  # the tiny model calls no tools
        required.add(Action.TOOL_LEDGER)

    async def has_used_every_api() -> bool:
        return bool(report.problems) or all(report.successes[name] for name in required)

    leaks = soak.leak_check(cluster, report)
    stop = asyncio.Event()
    async with asyncio.TaskGroup() as tasks:
        judging = tasks.create_task(context.judge.run())
        tasks.create_task(_monitor(leaks, report, stop))
        runs = [
            Client(context, number, retries=number % 2 == 0).run(cases, pace.pause_seconds, stop)
            for number in range(pace.clients)
        ]
        if plain_cases:
            runs.append(Client(context, len(runs), retries=True).run(plain_cases, pace.pause_seconds, stop))
        if full_size_cases:
            runs.append(Client(context, len(runs)).run(full_size_cases, pace.full_size_pause_seconds, stop))
        runs.append(ask_in_turn(cluster, report, pace.wake_up_pause_seconds, stop))
        clients = [tasks.create_task(run) for run in runs]
        await _inject_faults(soak.injector(context, pace.drain_seconds), report, soak)
        await asyncio.sleep(settings.duration - report.now())
        await check_recovery(cluster, report, capacity)
        if soak.is_exhaustive:
            await wait_for(has_used_every_api, f"a success of each of {sorted(required)}")
        stop.set()
        await asyncio.wait(clients)
        judging.cancel()
    context.judge.judge_until(math.inf)
    if soak.is_exhaustive and not report.migrated_streams:
        report.add_problem("no stream migrated")
    await leaks.check_end()
    await context.judge.usage.check()


async def _record_references(context: ClientContext, cases: list[Case], plain_cases: list[Case]) -> None:
    async def run_in_turn(client: Client, share: list[Case]) -> None:
        for case in share:
            await client.run_case(case, Mode.STREAM)

    async with asyncio.TaskGroup() as tasks:
        for number, case in enumerate(cases):
            for mode in {Mode.STREAM if mode.is_streamed else Mode.WHOLE for mode in case.modes}:
                tasks.create_task(Client(context, number).run_case(case, mode))
        for number in range(PLAIN_REFERENCE_CLIENTS):
            tasks.create_task(run_in_turn(Client(context, number), plain_cases[number::PLAIN_REFERENCE_CLIENTS]))
    context.judge.judge_references()
    for (name, _), answer in context.references.items():
        if not answer.output and not answer.final:
            context.report.add_problem(f"the reference of {name} is empty")


async def _inject_faults(injector: Injector, report: Report, soak: Soak) -> None:
    async with asyncio.TaskGroup() as tasks:
        for fault in soak.schedule:
            await asyncio.sleep(fault.start - report.now())
            tasks.create_task(injector.inject(fault))
    # Other faults may have taken away a kind's only target, or made the cluster refuse its drain.
    for kind in soak.kinds:
        for choice in range(3):
            if not report.faults[kind]:
                await asyncio.sleep(soak.pace.launch_seconds if choice == 2 else 0)  # a target may still be loading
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
            report.log(f"{len(report.problems)} problems; {dict(report.outcomes)}; {leaks.describe_machine()}")
        await asyncio.sleep(SAMPLE_SECONDS)


def main() -> int:
    parser = argparse.ArgumentParser(prog="make soak", description=__doc__)
    parser.add_argument("--duration", type=float, default=Settings.duration, help="seconds of faults (default: 240)")
    parser.add_argument("--seed", type=int, default=random.randrange(10**6), help="default: a random one")
    parser.add_argument("--engine", type=Engine, choices=list(Engine), default=Engine.SIM)
    parser.add_argument("--store", type=RequestStore, choices=list(RequestStore), default=Settings.store)
    parser.add_argument("--workers", type=int, default=Settings.workers, help="of each gateway (default: 2)")
    parser.add_argument("--timers", type=Timers, choices=list(Timers), default=Settings.timers)
    parser.add_argument("--without", type=Kind, nargs="+", default=(), help="kinds of fault to leave out")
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
        without = tuple(args.without)
        settings = Settings(args.seed, args.duration, args.engine, args.store, args.workers, args.timers, without)
        return (await run_soak(folder, Soak(settings))).problems

    try:
        return 1 if asyncio.run(run_until_terminated()) else 0
    except KeyboardInterrupt, asyncio.CancelledError:
        return 130


if __name__ == "__main__":
    sys.exit(main())
