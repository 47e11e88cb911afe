"""Scenarios in which a verdict is right or mistaken, with loads of nine minutes and engines that have no time to spare.

Each is named after its number of replicas, as in `make simulate ARGS='--scenario poison-resent-2'`.
"""

from __future__ import annotations

import asyncio
import signal
from dataclasses import replace

import aiohttp

from infctl_daemon.engine.sim.model import SPECIALS
from tests.simulation.agents import Agents, Step, send
from tests.simulation.fleets import BROKEN_FILE, Fleet
from tests.simulation.scenario import Scenario
from tests.soak.workload import POISON_BYTE

POISON = len(SPECIALS) + POISON_BYTE
LOAD_SECONDS = 540
SECONDS = 1200  # two loads, and some work after them
AGENTS_PER_REPLICA = 4
_AGENTS = Agents(0, context_tokens=400, tool_tokens=20, max_steps=10)
# Each stream adds as much to a step as it gains, so the work that gets done follows the number of engines.
_COSTS = ("--sim-decode-seconds-each", "0.1", "--sim-steps-per-turn", "1", "--sim-poison-token", str(POISON))


async def _send_poison(fleet: Fleet, *, tries: int = 1) -> None:
    """The client waits through a load, and tries again after every error."""
    async with asyncio.timeout(SECONDS), aiohttp.ClientSession(timeout=aiohttp.ClientTimeout()) as http:
        for _ in range(tries):
            await send(http, fleet.url, [300, POISON], Agents(1, output_tokens=300, timeout=SECONDS), Step(0))
            await asyncio.sleep(5)


async def _resend_poison(fleet: Fleet) -> None:
    try:
        await _send_poison(fleet, tries=SECONDS)
    except TimeoutError:
        return


async def _crash_beside_new_requests(fleet: Fleet) -> None:
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout()) as http, asyncio.TaskGroup() as tasks:
        for number in range(2 * fleet.replicas):
            tasks.create_task(send(http, fleet.url, [300 + number] * 12_000, Agents(1), Step(0)))
        await asyncio.sleep(0.2)
        await fleet.kill_engine(0, signal.SIGSEGV)


async def _break_starts_for_ten_minutes(fleet: Fleet) -> None:
    (fleet.folder / BROKEN_FILE).touch()
    await fleet.kill_engine(0)
    await asyncio.sleep(600)
    (fleet.folder / BROKEN_FILE).unlink()


_SCENARIOS = {
    "poison-resent": Scenario(_resend_poison),
    "poison-once": Scenario(_send_poison),
    "late-poison": Scenario(_resend_poison, engine_args=("--sim-poison-after", "30")),
    "innocent-suspects": Scenario(_crash_beside_new_requests),
    "overload": Scenario(lambda _: asyncio.sleep(0), engine_args=("--sim-crash-above-running", "9"), late_agents=8),
    "failing-starts": Scenario(_break_starts_for_ten_minutes),
    "long-freeze": Scenario(lambda fleet: fleet.freeze_engine(0, SECONDS)),
    "short-freeze": Scenario(lambda fleet: fleet.freeze_engine(0, 30)),
    "long-cut": Scenario(lambda fleet: fleet.cut_engine(0, 600)),
    "short-cut": Scenario(lambda fleet: fleet.cut_engine(0, 3)),
    "lost-daemon": Scenario(lambda fleet: fleet.kill_daemon(0, 300)),
}
VERDICT_SCENARIOS = {
    f"{name}-{replicas}": replace(
        scenario,
        replicas=replicas,
        agents=replace(_AGENTS, count=AGENTS_PER_REPLICA * replicas),
        late_agents=scenario.late_agents * replicas,
        engine_args=(*_COSTS, *scenario.engine_args),
        load_seconds=LOAD_SECONDS,
        seconds=SECONDS,
        can_be_real=False,
    )
    for name, scenario in _SCENARIOS.items()
    for replicas in (1, 2, 4)
}
