"""Runs given clients through given faults, under infctl or the control, and reports what they got done."""

import asyncio
import contextlib
import math
import statistics
import time
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

import aiohttp

from infctl_daemon.engine.sim import tree
from tests.simulation.agents import Agents, Step, run_agent
from tests.simulation.engines import COSTS, LOAD_SECONDS, Engines
from tests.simulation.fleets import Control, Fleet, Infctl
from tests.simulation.system import kernel
from tests.simulation.system.boot import simulate
from tests.soak.cluster import wait_for
from tests.soak.judge import POLL_SECONDS, update_spans
from tests.soak.pauses import MAX_PAUSE_SECONDS
from tests.soak.run import BACKOFF_SECONDS
from tests.soak.timeline import Span

# With a tenth of the tokens and of the rate, times are production's at a tenth of the CPU. A context takes 1.7 s.
SCALED_COSTS = (
    *COSTS,
    *("--sim-prefill-rate", "21000", "--sim-prefill-depth-factor", "41", "--chunked-prefill-size", "819"),
    *("--sim-kv-bytes-per-token", "370000", "--sim-first-token-seconds", "0"),
    *("--sim-seed", "0"),  # the same answers in every fleet
)
# Engines whose steps slow down with the batch, and that send each token, so that rounds of slices have their real cost.
REFERENCE_COSTS = (
    *("--sim-prefill-rate", "7000", "--sim-prefill-depth-factor", "1"),
    *("--sim-decode-seconds-each", "0.003", "--sim-steps-per-turn", "1"),
)
# How far real processes may differ, whose code takes time.
TOLERANCE = 0.25
TOLERANCE_SECONDS = 0.5
CROWDED_SHARE = 0.8  # of the caches; from there on, whole contexts may fit in none


@dataclass(frozen=True)
class Scenario:
    """The faults begin when the clients have run for `warm_up_seconds`, and the next `seconds` are measured.

    So many `late_agents` start together with the faults. `pool` changes infctl's spec. If each engine keeps only
    `cache_tokens`, steps may wait for their turn while the agents' contexts do not fit.

    `set_up` changes a fleet before it starts. If the plain balancer has nothing to compare, `set_up_control` makes
    the control out of infctl.
    """

    faults: Callable[[Fleet], Awaitable[object]]
    replicas: int = 2
    agents: Agents = Agents(6)
    engine_args: Sequence[str] = ()
    load_seconds: float = LOAD_SECONDS
    warm_up_seconds: float = 15.0
    seconds: float = 40.0
    late_agents: int = 0
    gateways: int = 1
    cache_tokens: float = math.inf
    pool: Mapping[str, object] = field(default_factory=dict)
    can_be_real: bool = True  # real processes share one network, one clock and one history
    has_first_load: bool = False  # a simulation skips it to save CPU, unless a rule depends on its length
    must_recover: bool = True  # to all its capacity, after the measurement
    sample_seconds: float = POLL_SECONDS
    set_up: Sequence[Callable[[Fleet], None]] = ()
    set_up_control: Callable[[Fleet], None] | None = None


@dataclass(frozen=True)
class Outcome:
    """`ready` has samples of the number of ready engines, and `answers` each agent's outputs.

    `steps` includes those before the faults, which `began` at that time.
    """

    completed: int
    errors: Counter[str]
    longest_pause: float
    ready: list[int]
    answers: dict[int, list[list[int]]]
    problems: list[str]
    steps: list[Step]
    began: float

    @property
    def later_steps(self) -> list[Step]:
        """Those that began after the faults did, and have got a token."""
        return [step for step in self.steps if step.progress[0] > self.began and step.output]

    def measure_rate(self, start: float, end: float) -> float:
        """Return the steps a second, in seconds from the faults. It counts tokens, as whole steps come in waves."""
        tokens = sum(
            (len(step.output) / (len(step.progress) - 1)) * (start <= at - self.began < end)
            for step in self.steps
            for at in step.progress[1:]
        )
        return tokens / max(len(step.output) for step in self.steps) / (end - start)

    def __str__(self) -> str:
        errors = ", ".join(f"{count} {error}" for error, count in self.errors.items()) or "none"
        ready = f"{min(self.ready)} at least, {statistics.mean(self.ready):.1f} on average"
        summary = f"{self.completed} completed; longest pause {self.longest_pause:.1f} s; ready engines {ready}"
        return "\nPROBLEM ".join([f"{summary}; errors: {errors}", *self.problems])


def have_same_answers(first: Outcome, second: Outcome) -> bool:
    """Compare the steps that each agent has completed in both."""
    pairs = (zip(answers, second.answers[agent], strict=False) for agent, answers in first.answers.items())
    return all(left == right for pair in pairs for left, right in pair)


def find_differences(simulated: Outcome, real: Outcome) -> list[str]:
    pause_tolerance = max(TOLERANCE * real.longest_pause, TOLERANCE_SECONDS)
    checks = {
        "answers": have_same_answers(simulated, real),
        "kinds of error": simulated.errors.keys() == real.errors.keys(),
        "ready engines": min(simulated.ready) == min(real.ready),
        "completed requests": abs(simulated.completed - real.completed) <= TOLERANCE * real.completed,
        "longest pause": abs(simulated.longest_pause - real.longest_pause) <= pause_tolerance,
    }
    return [name for name, is_same in checks.items() if not is_same] + real.problems


def simulate_scenario(scenario: Scenario, kind: type[Fleet], folder: Path, seed: int = 0) -> Outcome:
    return simulate(lambda: asyncio.run(run_scenario(scenario, kind, folder)), seed)


def simulate_control(scenario: Scenario, folder: Path, seed: int = 0) -> Outcome:
    scenario = replace(scenario, must_recover=False)  # only infctl is judged on that
    if scenario.set_up_control is None:
        return simulate_scenario(scenario, Control, folder, seed)
    control = replace(scenario, set_up=(*scenario.set_up, scenario.set_up_control))
    return simulate_scenario(control, Infctl, folder / "control", seed)


async def _wait_until_whole(scenario: Scenario, fleet: Fleet, http: aiohttp.ClientSession, what: str) -> None:
    async def is_whole() -> bool:
        return await fleet.count_ready(http) == fleet.replicas

    await wait_for(is_whole, what, scenario.load_seconds + BACKOFF_SECONDS, scenario.sample_seconds)


@contextlib.asynccontextmanager
async def start_fleet(
    scenario: Scenario, kind: type[Fleet], folder: Path
) -> AsyncIterator[tuple[Fleet, aiohttp.ClientSession]]:
    """Yield the fleet once its engines are ready, and a session for its clients."""
    engine_args = (*SCALED_COSTS, "--sim-load-seconds", str(scenario.load_seconds), *scenario.engine_args)
    connector = aiohttp.TCPConnector(limit=0, force_close=True)
    async with (
        aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout()) as http,
        kind(folder / kind.__name__.lower(), scenario.replicas, engine_args) as fleet,
    ):
        for set_up in scenario.set_up:
            set_up(fleet)
        load_weights = tree._load_weights
        if kernel.processes and not scenario.has_first_load:
            tree._load_weights = lambda options: None
        await fleet.start()
        if scenario.pool:
            await fleet.change_pool(**scenario.pool)
        for _ in range(1, scenario.gateways):
            await fleet.add_gateway()
        await _wait_until_whole(scenario, fleet, http, "the engines are ready")
        tree._load_weights = load_weights
        yield fleet, http


async def run_scenario(scenario: Scenario, kind: type[Fleet], folder: Path) -> Outcome:
    async with start_fleet(scenario, kind, folder) as (fleet, http):
        outcome = await _measure(scenario, fleet, http)
        try:
            if scenario.must_recover:
                await _wait_until_whole(scenario, fleet, http, "all capacity returns unaided")
        except TimeoutError as error:
            outcome.problems.append(str(error))
        return outcome


async def _measure(scenario: Scenario, fleet: Fleet, http: aiohttp.ClientSession) -> Outcome:
    steps: list[Step] = []
    ready = []
    engines = Engines()
    without_room: list[Span] = []
    async with asyncio.TaskGroup() as tasks:
        run = partial(run_agent, http, [fleet.url, *fleet.other_urls], scenario.agents, steps=steps)
        clients = [tasks.create_task(run(number)) for number in range(scenario.agents.count)]
        await asyncio.sleep(scenario.warm_up_seconds)
        clients += [tasks.create_task(run(len(clients) + number)) for number in range(scenario.late_agents)]
        measured = Span(time.monotonic(), time.monotonic() + scenario.seconds)
        tasks.create_task(scenario.faults(fleet))
        while time.monotonic() < measured.end:
            ready.append(await fleet.count_ready(http))
            if kernel.processes and isinstance(fleet, Infctl):  # only a simulation can look into engines
                engines.sample()
            contexts = {step.agent: step.prompt_tokens for step in steps}
            is_crowded = sum(contexts.values()) > CROWDED_SHARE * scenario.cache_tokens * max(1, ready[-1])
            update_spans(without_room, time.monotonic(), is_active=is_crowded or not engines.with_room)
            await asyncio.sleep(scenario.sample_seconds)
        for client in clients:
            client.cancel()
    pauses = [pause for step in steps for pause in step.list_pauses(measured.end) if pause.overlaps(measured)]
    needless_wait = max(pause.measure_uncovered([Span(0, measured.start), *without_room]) for pause in pauses)
    problems = []
    if needless_wait > MAX_PAUSE_SECONDS:
        problems.append(f"a stream waited for {needless_wait:.1f} s while a ready group had room")
    answers = defaultdict(list)
    for step in steps:
        if step.is_complete:
            answers[step.agent].append(step.output)
    return Outcome(
        completed=sum(step.is_complete and step.progress[-1] > measured.start and not step.is_wrong for step in steps),
        errors=Counter(error for step in steps for error in step.errors + ["wrong answer"] * step.is_wrong),
        longest_pause=max(pause.end - pause.start for pause in pauses),
        ready=ready,
        answers=answers,
        problems=problems,
        steps=steps,
        began=measured.start,
    )
