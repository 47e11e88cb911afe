"""Scenarios in which a verdict is right or mistaken, with loads of nine minutes and engines that have no time to spare.

Each is named after its number of replicas, as in `make simulate ARGS='--scenario poison-resent-2'`.
"""

import asyncio
import signal
import time
from dataclasses import replace
from functools import partial

import aiohttp

from infctl.domain.routing.blame.load_limit import MIN_CRASHES
from infctl_daemon.engine.sim.model import SPECIALS
from tests.simulation.agents import Agents, Step, send
from tests.simulation.engines import COSTS
from tests.simulation.fleets import BROKEN_FILE, Fleet
from tests.simulation.scenario import Scenario
from tests.soak.workload import POISON_BYTE

POISON = len(SPECIALS) + POISON_BYTE
LOAD_SECONDS = 540
CANARY_SECONDS = 17  # the longest time between two
SECONDS = 1200  # two loads, and some work after them
ONE_CRASH_SECONDS = 700  # one load, and some work after it
SHORT_SECONDS = 400  # if no engine has to load
LONG_SECONDS = 2400  # a load limit needs three crashes
AGENTS_PER_REPLICA = 4
_AGENTS = Agents(0, context_tokens=400, tool_tokens=20, output_tokens=480, max_steps=10)
# Each stream adds as much to a step as it gains, so the work that gets done follows the number of engines.
_COSTS = ("--sim-decode-seconds", "0.00625", "--sim-decode-seconds-each", "0.0125", "--sim-poison-token", str(POISON))
# An agent's context has 13,400 tokens on average. Seven fill two thirds of a host tier, which has twice the GPU's room.
_REAL_AGENTS = Agents(0, max_steps=20)
_CACHE = ("--max-total-tokens", "70000", "--enable-hierarchical-cache", "--sim-poison-token", str(POISON))


async def send_poison(fleet: Fleet, *, tries: int = 1, context_tokens: int = 1) -> None:
    """The client waits through a load, and tries again after every error."""
    prompt = [300] * context_tokens + [POISON]
    async with asyncio.timeout(SECONDS), aiohttp.ClientSession(timeout=aiohttp.ClientTimeout()) as http:
        for _ in range(tries):
            await send(http, fleet.url, prompt, Agents(1, output_tokens=300, timeout=SECONDS), Step(0))
            await asyncio.sleep(5)


async def _resend_poison(fleet: Fleet, context_tokens: int = 1) -> None:
    try:
        await send_poison(fleet, tries=SECONDS, context_tokens=context_tokens)
    except TimeoutError:
        return


async def _crash_in_a_prefill(fleet: Fleet) -> None:
    while not fleet.is_prefilling(0):  # noqa: ASYNC110
        await asyncio.sleep(0.05)
    await fleet.kill_engine(0, signal.SIGSEGV)


async def _break_starts_for_ten_minutes(fleet: Fleet) -> None:
    (fleet.folder / BROKEN_FILE).touch()
    await fleet.kill_engine(0)
    await asyncio.sleep(600)
    (fleet.folder / BROKEN_FILE).unlink()


async def _inject_for(seconds: float, kind: str, fleet: Fleet, **fields) -> None:
    fleet.inject(0, kind, **fields)
    await asyncio.sleep(seconds)
    fleet.inject(0, "clear")


async def _inject(kind: str, fleet: Fleet, **fields) -> None:
    """It lasts until the engine restarts."""
    fleet.inject(0, kind, **fields)


async def _fail_one_canary(fleet: Fleet) -> None:
    """Answers are wrong until the engine leaves routing, or for one interval of the canary."""
    fleet.inject(0, "wrong_token", mode="flat")
    deadline = time.monotonic() + CANARY_SECONDS
    while time.monotonic() < deadline and not await fleet.is_unfit(0):  # noqa: ASYNC110
        await asyncio.sleep(0.05)
    fleet.inject(0, "clear")


async def _crash_three_times_under_load(fleet: Fleet) -> None:
    """Each crash comes before its engine has run that load for long."""
    async with aiohttp.ClientSession() as http:
        await asyncio.sleep(2)
        for crash in range(MIN_CRASHES):
            number = crash % fleet.replicas
            while number == 0 and await fleet.count_ready(http) < fleet.replicas:  # noqa: ASYNC110
                await asyncio.sleep(1)
            await asyncio.sleep(1)
            await fleet.kill_engine(number, signal.SIGSEGV)
            await asyncio.sleep(0.5 if number + 1 < fleet.replicas else 10)


async def _lose_host(fleet: Fleet) -> None:
    """The engine cannot start for as long as the daemon is away."""
    (fleet.folder / BROKEN_FILE).touch()
    await asyncio.gather(fleet.kill_daemon(0, 300), fleet.kill_engine(0))
    (fleet.folder / BROKEN_FILE).unlink()


async def _kill_without_store(fleet: Fleet) -> None:
    await asyncio.gather(fleet.freeze_store(300), fleet.kill_engine(0))


def _make(faults, seconds=SECONDS, **fields) -> Scenario:
    return Scenario(faults, seconds=seconds, load_seconds=LOAD_SECONDS, can_be_real=False, **fields)


def _use_valkey(fleet: Fleet) -> None:
    fleet.has_valkey = True


def _make_valkey_outage(seconds: float) -> Scenario:
    """No engine has to load, and the time is real, so it is short."""
    return Scenario(
        lambda fleet: fleet.freeze_valkey(seconds),
        seconds=120,
        load_seconds=0,
        can_be_real=False,
        must_be_real=True,
        set_up=(_use_valkey,),
    )


_SCENARIOS = {
    "no-fault": _make(lambda _: asyncio.sleep(0), SHORT_SECONDS),
    "poison-resent": _make(_resend_poison),
    "poison-once": _make(send_poison),
    "late-poison": _make(_resend_poison, engine_args=("--sim-poison-after", "30")),
    "late-poison-once": _make(send_poison, engine_args=("--sim-poison-after", "30")),
    "overload": _make(
        lambda _: asyncio.sleep(0), engine_args=("--sim-crash-above-running", "9"), late_agents=8, seconds=LONG_SECONDS
    ),
    "unlucky-crashes": _make(_crash_three_times_under_load, LONG_SECONDS, late_agents=8),
    "wrong-answers": _make(partial(_inject, "wrong_token", mode="flat")),
    "one-wrong-canary": _make(_fail_one_canary, SHORT_SECONDS),
    "no-plugin": _make(lambda fleet: fleet.kill_engine(0), engine_args=("--sim-plugin", "missing")),
    "failing-requests": _make(partial(_inject_for, 240, "refuse", mode="503"), SHORT_SECONDS),
    "three-errors": _make(partial(_inject, "wire", do="http_500", count=3), SHORT_SECONDS),
    "slow-engine": _make(partial(_inject, "slow", factor=4), SHORT_SECONDS),
    "short-slowdown": _make(partial(_inject_for, 20, "slow", factor=4), SHORT_SECONDS),
    "failing-starts": _make(_break_starts_for_ten_minutes),
    "long-freeze": _make(lambda fleet: fleet.freeze_engine(0, SECONDS)),
    "short-freeze": _make(lambda fleet: fleet.freeze_engine(0, 30), SHORT_SECONDS),
    "long-cut": _make(lambda fleet: fleet.cut_engine(0, 600)),
    "short-cut": _make(lambda fleet: fleet.cut_engine(0, 3), SHORT_SECONDS),
    "lost-host": _make(_lose_host),
    "lost-daemon": _make(lambda fleet: fleet.kill_daemon(0, 300), SHORT_SECONDS),
    "cut-daemon": _make(lambda fleet: fleet.cut_daemon(0, 300), SHORT_SECONDS),
    "long-store-outage": _make(lambda fleet: fleet.freeze_store(300), SHORT_SECONDS),
    "crash-without-store": _make(_kill_without_store),
    "long-valkey-outage": _make_valkey_outage(90),
    "short-valkey-outage": _make_valkey_outage(5),
}
VERDICT_SCENARIOS = {
    f"{name}-{replicas}": replace(
        scenario,
        replicas=replicas,
        agents=replace(_AGENTS, count=AGENTS_PER_REPLICA * replicas),
        late_agents=scenario.late_agents * replicas,
        engine_args=(*_COSTS, *scenario.engine_args),
    )
    for name, scenario in _SCENARIOS.items()
    for replicas in (1, 2, 4)
}

# With long contexts, and with so many agents for each replica.
_LONG_CONTEXT_SCENARIOS = {
    "innocent-suspect": (_make(_crash_in_a_prefill, ONE_CRASH_SECONDS), 3),
    "full-no-fault": (_SCENARIOS["no-fault"], 7),
    "full-innocent-suspect": (_make(_crash_in_a_prefill, ONE_CRASH_SECONDS), 7),
    "full-poison-once": (_SCENARIOS["poison-once"], 7),
    "full-poison-resent": (_SCENARIOS["poison-resent"], 7),
    "full-late-poison-once": (_SCENARIOS["late-poison-once"], 7),
}
VERDICT_SCENARIOS |= {
    f"{name}-{replicas}": replace(
        scenario,
        replicas=replicas,
        agents=replace(_REAL_AGENTS, count=agents * replicas),
        engine_args=(*_CACHE, *scenario.engine_args),
        cache_tokens=140_000,
        warm_up_seconds=25,
    )
    for name, (scenario, agents) in _LONG_CONTEXT_SCENARIOS.items()
    for replicas in (1, 2, 4)
}

# With production's tokens and rates, which take ten times the CPU. The poison request has a whole context too.
_LARGE_AGENTS = Agents(0, context_tokens=120_000, tool_tokens=870, output_tokens=250, max_steps=20)
_LARGE_CACHE = (*COSTS, "--chunked-prefill-size", "8192", *_CACHE, "--max-total-tokens", "700000")
_LARGE_SCENARIOS = {
    "large-poison-resent": _make(partial(_resend_poison, context_tokens=_LARGE_AGENTS.context_tokens)),
    "large-innocent-suspect": _make(_crash_in_a_prefill, ONE_CRASH_SECONDS),
}
VERDICT_SCENARIOS |= {
    f"{name}-{replicas}": replace(
        scenario,
        replicas=replicas,
        agents=replace(_LARGE_AGENTS, count=7 * replicas),
        engine_args=_LARGE_CACHE,
        cache_tokens=1_400_000,
        warm_up_seconds=40,
    )
    for name, scenario in _LARGE_SCENARIOS.items()
    for replicas in (1, 2)
}
