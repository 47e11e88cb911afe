"""Measures what agents get done through a restart, a crash and full caches, beside smg.

`python -m bench.run conversations [--only LETTERS] [--gateways N] [--plot FILE] [--quick]`, about six minutes an event

  a  48 agents on three replicas with ample caches, and one replica is restarted
  b  the same with caches that are 70 % full, and one replica dies and loads for 100 s
  c  36 agents on two such replicas; 18 more arrive, and later two more replicas
  d  as b, with a KV tier in host memory of SGLang's default size, twice the GPU's cache, which all contexts fit
  e  as c, with such a tier, which they fit too
  f  as e, with half the GPU's cache, so that the contexts need 120 % of the host tier

An agent sends its whole conversation, reads 60 tokens, runs a tool for 2 s on average and appends 50 tokens. Contexts
begin at 12,000 tokens, and the simulated engines prefill 7,000 a second. Both are a tenth of production's, so the times
are production's. The first 2,000 tokens are a shared system prompt. After 20 steps on average, an agent begins a new
conversation. The two routers run at the same time, each with its own engines and agents.

Several processes can run different events at the same time.
`--plot` draws the steps a second through event b as an SVG.
"""

import asyncio
import contextlib
import statistics
import tempfile
import time
from collections.abc import Awaitable
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

import aiohttp
import psutil

from bench.harness import peers, verdict
from bench.harness.report import make_report
from bench.recovery.rate_plot import Line, draw_plot
from infctl.adapters.free_port import free_ports
from tests.simulation.agents import Agents
from tests.simulation.fleets import MODEL, Control, Fleet, Infctl
from tests.simulation.scenario import REFERENCE_COSTS, Outcome, Scenario, run_scenario

ROUTER = "smg"
ROUTER_FLAGS = (
    # By default, a replica with eight waiting requests gets no more, so its conversations are prefilled elsewhere.
    # That fills the other queues, and the caches thrash even without an event.
    "--disable-worker-overload-protection",
    "--load-monitor-interval=1",  # as infctl; the default is 10 s
    "--disable-health-check",  # it is told which replicas are ready, and then uses a new one sooner
)
EVENTS = "abcdef"
CRASHES = "bd"
CROWDS = "cef"
HOST_TIERS = "def"
SMALL_CACHE = 250_000  # 16 contexts fill about 70 % of it
WARM_UP_SECONDS = 70.0  # the first steps of all agents take half of it
WINDOW_SECONDS = 20.0  # of a rate; about three steps of each agent
SHORT_LOAD_SECONDS = 20.0  # where the time of a load makes no difference
NOISE = 0.05  # of a rate; the agents' pauses and the lengths of their conversations are random
CROWDED_SECONDS = 130.0  # before replicas are added; longer than a turn
EVENT_SECONDS = 185  # a load of 100 s, and the rate a minute after it
RESTART_EVENT_SECONDS = 240  # a drain and a load, and the shares two minutes after them
CROWD_EVENT_SECONDS = 250  # the crowded time, a short load, and the rate a minute after it
PLOT_WINDOW_SECONDS = 10  # longer than a step, so that waves of steps even out


class Router(Control):
    """smg with `cache_aware`, which is told of each change at once."""

    async def _start_front(self) -> None:
        self._http = await self.enter_async_context(aiohttp.ClientSession())
        self._known: set[str] = set()
        while len(ready := await self._list_ready()) < self.replicas:  # noqa: ASYNC110
            await asyncio.sleep(0.2)
        first, *more = self._known = ready
        place = peers.Place(self.folder, first, "", self.folder / MODEL, tuple(more), "cache_aware", flags=ROUTER_FLAGS)
        peer = await peers.start(ROUTER, place)
        self.push_async_callback(asyncio.to_thread, peer.stop)  # infctl's agents may still run in this loop
        self.url = f"http://127.0.0.1:{peer.port}"
        self.callback(asyncio.create_task(self._follow_engines()).cancel)

    async def add_engines(self, count: int) -> None:
        self._ports += free_ports(count)
        self._start_engines(range(self.replicas, self.replicas + count))
        self.replicas += count

    async def _list_ready(self) -> set[str]:
        ready = set()
        for url, _ in await self._list_engines():
            with contextlib.suppress(aiohttp.ClientError):
                async with self._http.get(f"{url}/ready", raise_for_status=True):
                    ready.add(url)
        return ready

    async def _follow_engines(self) -> None:
        while True:
            await asyncio.sleep(0.2)
            ready = await self._list_ready()
            if ready == self._known:
                continue
            worker_ids = {worker["url"]: worker["id"] for worker in await self._list_workers()}
            for url in (self._known - ready).intersection(worker_ids):
                (await self._http.delete(f"{self.url}/workers/{worker_ids[url]}")).close()
            self._known &= ready
            # smg keeps a deleted worker for 5 s, and refuses to add it again until then.
            for url in ready.difference(self._known, worker_ids):
                (await self._http.post(f"{self.url}/workers", json={"url": url}, raise_for_status=True)).close()
                self._known.add(url)

    async def _list_workers(self) -> list[dict[str, Any]]:
        async with self._http.get(f"{self.url}/workers") as response:
            workers: list[dict[str, Any]] = (await response.json())["workers"]
            return workers

    async def count_ready(self, http: aiohttp.ClientSession) -> int:
        return sum(worker["is_healthy"] for worker in await self._list_workers())


@dataclass
class Marks:
    """When all replicas were ready again, in seconds from the event, and the first one's share two minutes later."""

    back: float = 0.0
    share: float = 0.0


async def _wait_until_back(fleet: Fleet, marks: Marks, change: Awaitable[object]) -> None:
    began = time.monotonic()
    changing = asyncio.ensure_future(change)
    async with aiohttp.ClientSession() as http:
        for is_whole in (False, True):
            while (await fleet.count_ready(http) == fleet.replicas) != is_whole:  # noqa: ASYNC110
                await asyncio.sleep(0.5)
    marks.back = time.monotonic() - began
    await changing


async def _restart(marks: Marks, fleet: Fleet) -> None:
    await _wait_until_back(fleet, marks, fleet.restart_engine(0))
    await asyncio.sleep(110)
    samples = []
    async with aiohttp.ClientSession() as http:
        for _ in range(20):
            await asyncio.sleep(0.5)
            samples.append(await fleet.count_requests(http))
    marks.share = sum(counts[0] for counts in samples) / sum(map(statistics.fmean, samples))


async def _kill(marks: Marks, fleet: Fleet) -> None:
    await _wait_until_back(fleet, marks, fleet.kill_engine(0))


async def _add_replicas(marks: Marks, fleet: Fleet) -> None:
    async def add_later() -> None:
        await asyncio.sleep(CROWDED_SECONDS)
        await fleet.add_engines(2)

    await _wait_until_back(fleet, marks, add_later())


def _make_event(letter: str, marks: Marks) -> Scenario:
    agents = Agents(48, tool_tokens=50, timeout=300)
    cache_tokens = {"a": 1_000_000, "f": SMALL_CACHE // 2}.get(letter, SMALL_CACHE)
    host_tier = ("--enable-hierarchical-cache",) if letter in HOST_TIERS else ()
    scenario = Scenario(
        partial(_restart, marks),
        replicas=3,
        agents=agents,
        engine_args=(*REFERENCE_COSTS, "--max-total-tokens", str(cache_tokens), *host_tier),
        load_seconds=SHORT_LOAD_SECONDS,
        warm_up_seconds=WARM_UP_SECONDS,
        seconds=RESTART_EVENT_SECONDS,
        sample_seconds=1.0,  # no figure comes from these samples
    )
    if letter in CRASHES:
        return replace(scenario, faults=partial(_kill, marks), load_seconds=100.0, seconds=EVENT_SECONDS)
    if letter in CROWDS:
        return replace(
            scenario,
            faults=partial(_add_replicas, marks),
            replicas=2,
            agents=replace(agents, count=36),
            late_agents=18,
            seconds=CROWD_EVENT_SECONDS,
        )
    return scenario


async def _measure(letter: str, kind: type[Fleet], gateways: int, *, quick: bool) -> tuple[Outcome, Marks]:
    marks = Marks()
    scenario = replace(_make_event(letter, marks), gateways=gateways)
    if quick:
        small = replace(scenario.agents, count=3, context_tokens=2000)
        scenario = replace(scenario, agents=small, load_seconds=2, warm_up_seconds=10, seconds=10)
    with tempfile.TemporaryDirectory(prefix="infctl-bench-") as folder:
        outcome = await run_scenario(scenario, kind, Path(folder))
    return outcome, marks


def _summarise(letter: str, outcome: Outcome, marks: Marks) -> dict[str, Any]:
    steps = [step for step in outcome.steps if step.progress[-1] > outcome.began and step.output]
    gaps = (
        later - earlier for step in steps for earlier, later in pairwise(step.progress[1:]) if later > outcome.began
    )
    before = outcome.measure_rate(-WINDOW_SECONDS, 0)
    last_window = _make_event(letter, marks).seconds - WINDOW_SECONDS / 2
    minute_later = min(marks.back + 60, last_window)  # a busy machine starts replicas late
    event_seconds = CROWDED_SECONDS if letter in CROWDS else marks.back
    follow_ups = [step for step in outcome.steps if step.output and not step.is_first]

    def measure_cached(start: float, end: float) -> float:
        shares = [step.cached_share for step in follow_ups if start <= step.progress[1] - outcome.began < end]
        return statistics.fmean(shares or [0])

    figures = {
        "steps_per_s_before": before,
        "steps_per_s_during": outcome.measure_rate(0, event_seconds),
        "steps_per_s_after": outcome.measure_rate(minute_later - WINDOW_SECONDS / 2, minute_later + WINDOW_SECONDS / 2),
        "cached_before": measure_cached(-WINDOW_SECONDS, 0),
        "cached_during": measure_cached(0, event_seconds),
        "longest_pause_s": max(gaps),
        "longest_ttft_s": max(step.progress[1] - step.progress[0] for step in steps),
        "failed": outcome.errors.total(),
        "back_s": marks.back,
        "share": marks.share,
    }
    return {name: round(figure, 2) for name, figure in figures.items()}


def _judge(letter: str, results: dict[str, dict[str, Any]]) -> list[dict[str, Any]]:
    """A verdict is an upper limit, so a share that must be reached is judged by what is missing."""
    figures = results["infctl"]
    during = figures["steps_per_s_during"] / figures["steps_per_s_before"]
    after = figures["steps_per_s_after"] / figures["steps_per_s_before"]
    limits = {
        "a": [
            ("longest pause, s", figures["longest_pause_s"], 1.0),
            ("longest TTFT, s", figures["longest_ttft_s"], 2.0),
            ("part of its share that the replica lacks after 2 min", 1 - figures["share"], 0.33),
        ],
        "b": [
            ("share of the usual rate lost while it is away", 1 - during, 0.4),
            ("share of the usual rate lost a minute after its return", 1 - after, 0.1),
        ],
        "c": [
            ("share of the usual rate lost at 120 %", 1 - during, 0.15),
            ("steps missing from 2 x after the replicas are doubled", 2 - after, 0.55),
        ],
    }
    rows = [*limits.get(letter, ()), ("failed requests", figures["failed"], 0)]
    if ROUTER in results and (peer_rate := results[ROUTER]["steps_per_s_during"]):
        lacking = 1 - figures["steps_per_s_during"] / peer_rate
        rows.append((f"share of {ROUTER}'s rate that infctl lacks during the event", lacking, NOISE))
    return [verdict.judge(f"({letter}) {what}", [figure], bound) for what, figure, bound in rows]


def _draw_crash(runs: dict[str, tuple[Outcome, Marks]]) -> str:
    """A rate is that of the seconds before its point, so that no line falls before the crash."""
    lines = []
    for name, (outcome, marks) in runs.items():
        times = range(-int(WINDOW_SECONDS), EVENT_SECONDS, 2)
        rates = {end: outcome.measure_rate(end - PLOT_WINDOW_SECONDS, end) for end in times}
        lines.append(Line(name, rates, marks.back))
    title = "48 agents lose one of three simulated replicas, with caches 70 % full"
    return draw_plot(lines, title, f"Steps a second ({PLOT_WINDOW_SECONDS} s average)")


def _check_plot(name: str, letters: str) -> Path:
    """Return the plot's file, or exit now if drawing it would fail after minutes."""
    file = Path(name)
    if file.suffix != ".svg" or not file.parent.is_dir():
        raise SystemExit("--plot needs a FILE.svg in a folder that exists")
    if "b" not in letters:
        raise SystemExit("--plot draws event b; add it to --only")
    if why := peers.absent(ROUTER):
        raise SystemExit(f"--plot needs {ROUTER} ({why})")
    return file


async def run(args: list[str], *, quick: bool) -> dict[str, Any]:
    options = dict(pairwise(args))
    kinds: dict[str, type[Fleet]] = {"infctl": Infctl} | ({} if peers.absent(ROUTER) else {ROUTER: Router})
    letters = options.get("--only", "b" if quick else EVENTS)
    if not set(letters) <= set(EVENTS):
        raise SystemExit(f"--only takes some of the letters {EVENTS}")
    gateways = int(options.get("--gateways", 1))
    plot_file = _check_plot(options.get("--plot", ""), letters) if "--plot" in args else None
    results = {}
    verdicts = []
    psutil.cpu_percent()  # the next call reports the time since this one
    for letter in letters:
        measurements = (_measure(letter, kind, gateways, quick=quick) for kind in kinds.values())
        runs = dict(zip(kinds, await asyncio.gather(*measurements), strict=True))
        results[letter] = {name: _summarise(letter, outcome, marks) for name, (outcome, marks) in runs.items()}
        if letter == "b" and plot_file:
            plot_file.write_text(_draw_crash(runs))
        verdicts += _judge(letter, results[letter])
    report = make_report(results, list(kinds))
    report["machine"]["cpu_percent"] = psutil.cpu_percent()
    report["versions"][ROUTER] = peers.version(ROUTER) if ROUTER in kinds else f"absent: {peers.absent(ROUTER)}"
    return report | {"verdicts": verdicts}


def table(report: dict[str, Any]) -> str:
    columns = "{:4} {:7} {:>15} {:>7} {:>7} {:>14} {:>7} {:>8} {:>8} {:>7} {:>9} {:>6}"
    rates = ("steps/s before", "during", "after")
    others = ("cached before", "during", "pause s", "TTFT s", "failed", "back at s", "share")
    lines = [columns.format("", "", *rates, *others)]
    for letter, rows in report["results"].items():
        lines += [columns.format(f"({letter})", name, *figures.values()) for name, figures in rows.items()]
    lines.append(f"The machine's cores were {report['machine']['cpu_percent']:.0f} % busy.")
    return "\n".join([*lines, "", *verdict.lines(report)])
