"""The scenarios that `make simulate ARGS='--scenario NAME'` and the tests run."""

import asyncio

import aiohttp

from tests.simulation.agents import Agents, Step, send
from tests.simulation.fleets import Fleet
from tests.simulation.scenario import REFERENCE_COSTS, Scenario
from tests.simulation.verdicts import POISON, VERDICT_SCENARIOS

LONG_WARM_UP = 20.0  # seconds; the first steps of all agents must be over before the fault, also on one replica
LONG_ANSWERS = Agents(9, context_tokens=700, output_tokens=600)
# SGLang decodes one step between two slices. The eight that otherwise save CPU would leave a move's target mostly idle.
SINGLE_STEPS = ("--sim-steps-per-turn", "1")


async def _kill_two(fleet: Fleet) -> None:
    await fleet.kill_engine(0)
    await asyncio.sleep(0.7)
    await fleet.kill_engine(1)


async def _send_poison_once(fleet: Fleet) -> None:
    async with aiohttp.ClientSession() as http:
        await send(http, fleet.url, [300, POISON], Agents(1, timeout=30), Step(0))


async def _kill_engine_without_store(fleet: Fleet) -> None:
    await asyncio.gather(fleet.freeze_store(60), fleet.kill_engine(0))


async def _forget_a_relaunch(fleet: Fleet) -> None:
    await asyncio.gather(fleet.lose_history(20), fleet.kill_engine(0))


async def _kill_with_wrong_clocks(fleet: Fleet) -> None:
    await fleet.set_clock("n1", -3600)
    await fleet.set_clock("gw1", 3600)
    await fleet.kill_engine(0)


SCENARIOS = {
    "kill": Scenario(lambda fleet: fleet.kill_engine(0), engine_args=SINGLE_STEPS),
    "freeze": Scenario(lambda fleet: fleet.freeze_engine(0, 60), engine_args=SINGLE_STEPS, has_first_load=True),
    "cut-off": Scenario(lambda fleet: fleet.cut_engine(0, 40), engine_args=SINGLE_STEPS, can_be_real=False),
    "kill-gateway": Scenario(lambda fleet: fleet.kill_gateway()),
    "kill-daemon": Scenario(
        lambda fleet: fleet.kill_daemon(0, 55), replicas=1, warm_up_seconds=LONG_WARM_UP, seconds=60
    ),
    "kill-one-daemon": Scenario(lambda fleet: fleet.kill_daemon(0, 90), agents=Agents(2), seconds=100),
    "hung-store": Scenario(_kill_engine_without_store, engine_args=SINGLE_STEPS),
    "lost-history": Scenario(_forget_a_relaunch, engine_args=SINGLE_STEPS, can_be_real=False),
    "wrong-clocks": Scenario(_kill_with_wrong_clocks, engine_args=SINGLE_STEPS, can_be_real=False),
    "two-kills": Scenario(_kill_two, replicas=3, agents=LONG_ANSWERS),
    "poison": Scenario(_send_poison_once, engine_args=(*SINGLE_STEPS, "--sim-poison-token", str(POISON))),
    "restart": Scenario(lambda fleet: fleet.restart_engine(0), agents=Agents(16), warm_up_seconds=35),
    "too-many-agents": Scenario(
        lambda fleet: asyncio.sleep(0),
        replicas=1,
        agents=Agents(8, output_tokens=30),
        late_agents=5,
        engine_args=(*REFERENCE_COSTS, "--max-total-tokens", "120000"),
        cache_tokens=120_000,
        load_seconds=5,
        warm_up_seconds=25,
        seconds=130,
    ),
    # The contexts fill 70 % of the host tiers, which have twice the room of the GPUs.
    "full-caches": Scenario(
        lambda fleet: fleet.kill_engine(0),
        agents=Agents(16),
        engine_args=("--max-total-tokens", "70000", "--enable-hierarchical-cache"),
        cache_tokens=140_000,
        warm_up_seconds=25,
        seconds=100,
    ),
    **VERDICT_SCENARIOS,
}
