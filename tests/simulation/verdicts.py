"""Scenarios that try a verdict where it is right and where it is mistaken. `test_verdicts.py` has a bound for each.

The engines have no time to spare, so a needless restart costs answers. To save CPU, an answer has few tokens and each
takes long.
"""

import asyncio
import contextlib
import json
import math
import signal
import sys
from collections.abc import Callable
from dataclasses import replace
from functools import partial

import aiohttp

from infctl.domain.errors import StartFailed
from infctl.domain.gpu.findings.app_rules import BURST_SECONDS
from infctl.domain.operations.planner import sleep
from infctl_daemon.engine import warmup
from infctl_daemon.engine.sim.model import SPECIALS
from infctl_daemon.engine.sim.ranks import scheduler
from infctl_daemon.engine.sim.sampling.token_fault import TokenFault
from infctl_daemon.gateway.scheduler.queues.model_demand import ModelDemand
from infctl_daemon.node.groups import executor
from infctl_daemon.node.launch import hub
from infctl_daemon.node.launch.hub_child import HubReport
from infctl_daemon.proc import tree as process_tree
from tests.simulation.agents import Agents, Step, send
from tests.simulation.engines import LOAD_SECONDS
from tests.simulation.fleets import MODEL, Fleet
from tests.simulation.gpus import Gpus
from tests.simulation.poison import hang_on_poison
from tests.simulation.scenario import Scenario
from tests.simulation.system import kernel, loop
from tests.simulation.system.kernel import Process
from tests.soak.workload import POISON_BYTE

POISON = len(SPECIALS) + POISON_BYTE
NO_LOAD_SECONDS = 150  # if no engine has to load; a needless load would take most of it
ONE_LOAD_SECONDS = 240  # a load, and some work after it
TWO_LOADS_SECONDS = 400  # or a fault of some minutes and one load
OUTAGE_SECONDS = 120  # longer than every lease and every wait for a lost node
CRASH_SECONDS = 30  # from a start that fails to its exception
XID_SECONDS = BURST_SECONDS + 10  # between two faults that count separately
POLL_SECONDS = 2.0
AGENTS_PER_REPLICA = 4
OTHER_MODEL = "other"
_AGENTS = Agents(0, context_tokens=400, tool_tokens=20, output_tokens=10, retry_seconds=5)
# Each stream adds about as much to a step as it gains, so the work that gets done follows the number of engines.
_COSTS = ("--sim-decode-seconds", "0.1", "--sim-decode-seconds-each", "0.2", "--sim-steps-per-turn", "1")
_POISON_FLAGS = ("--sim-poison-token", str(POISON))
_LATE_POISON_FLAGS = (*_POISON_FLAGS, "--sim-poison-after", "10")
_NEW_FLAGS = ("--sim-decode-seconds-each", "0.16")  # a better version


def _lighten(fleet: Fleet) -> None:
    """Scale the canary and the warm-up as the answers are. Idle polls take most of the CPU, so there are fewer."""
    fleet.pool["canary"] = {"tokens": 1}
    warmup.ROUNDS = ((1, 1),)
    loop.tick_seconds = 0.25
    executor.READY_POLL = process_tree.FAST_SCAN = POLL_SECONDS
    if fleet.replicas == 1:
        fleet.pool["minReady"] = 0  # as `infctl deploy` does


def _list_ranks(host: str = "") -> list[Process]:
    ranks = (process for process in kernel.processes.values() if process.is_alive and "scheduler" in process.argv[0])
    return [rank for rank in ranks if host in ("", rank.host)]


async def _crash_ranks(seconds: float, is_affected: Callable[[Process], bool]) -> None:
    """For so long, these ranks do not get older than CRASH_SECONDS."""
    end = kernel.now + seconds
    while kernel.now < end:
        for rank in _list_ranks():
            if is_affected(rank) and kernel.now - rank.started_at > CRASH_SECONDS:
                rank.exit(1)
        await asyncio.sleep(POLL_SECONDS)


def _is_on_first_host(rank: Process) -> bool:
    return rank.host == "n1"


async def _no_fault(_: Fleet) -> None:
    pass


async def _inject(kind: str, fleet: Fleet, **fields) -> None:
    """It lasts until the first engine restarts."""
    fleet.inject(0, kind, **fields)


async def _inject_for(seconds: float, kind: str, fleet: Fleet, **fields) -> None:
    fleet.inject(0, kind, **fields)
    await asyncio.sleep(seconds)
    fleet.inject(0, "clear")


# Crashes


async def _send_poison(fleet: Fleet) -> None:
    """The client waits through every load."""
    client = Agents(1, output_tokens=300, timeout=3600)
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout()) as http:
        await send(http, fleet.url, [300, POISON], client, Step(0))


async def _resend_poison(fleet: Fleet) -> None:
    while True:
        await _send_poison(fleet)
        await asyncio.sleep(_AGENTS.retry_seconds)


async def _crash_in_a_prefill(fleet: Fleet) -> None:
    while not fleet.is_prefilling(0):  # noqa: ASYNC110
        await asyncio.sleep(0.05)
    await fleet.kill_engine(0, signal.SIGSEGV)


async def _kill_without_store(fleet: Fleet) -> None:
    await asyncio.gather(fleet.freeze_store(OUTAGE_SECONDS), fleet.kill_engine(0))


def _hang_on_poison(_: Fleet) -> None:
    hang_on_poison()


# Rollouts and hosts


async def _roll_out_failing_starts(fleet: Fleet) -> None:
    crashes = _crash_ranks(math.inf, lambda rank: _NEW_FLAGS[-1] in rank.parent.argv)
    await asyncio.gather(crashes, fleet.roll_out(*_NEW_FLAGS))


async def _roll_out_without_hub(fleet: Fleet) -> None:
    """The new template needs a download, which fails. Under the control, the engine's own start fails."""

    async def download(*_) -> HubReport:
        await asyncio.sleep(1)
        raise StartFailed("the hub does not answer")

    hub._run_job = download
    fleet.template["modelPath"] = "acme/model"
    await _roll_out_failing_starts(fleet)


async def _roll_out_crashing_warm_up(fleet: Fleet) -> None:
    await fleet.roll_out(*_NEW_FLAGS, "--sim-poison-token", str(warmup.PROMPT[0]))


async def _break_host(fleet: Fleet) -> None:
    fleet.add_spare_host()
    await _crash_ranks(math.inf, _is_on_first_host)


async def _break_starts_for_a_while(_: Fleet) -> None:
    await _crash_ranks(OUTAGE_SECONDS, _is_on_first_host)


# Canaries


async def _start_wrong_host_first(fleet: Fleet) -> None:
    """All engines load as in a first deployment. The first answers wrongly, with plausible probabilities."""
    TokenFault.mode_at = lambda _, dp_rank, position: "flat" if position else "weights"  # the canary has one token
    decode = scheduler.decode_step

    def decode_wrongly(batch, steps, fault, drafts):
        is_wrong = _is_on_first_host(kernel.current.process)
        return decode(batch, steps, TokenFault("weights") if is_wrong else fault, drafts)

    for number in range(fleet.replicas):
        await fleet.kill_engine(number)
        await asyncio.sleep(10)
    scheduler.decode_step = decode_wrongly
    await fleet.forget_known_answer()


# GPUs


def _use_gpus(fleet: Fleet) -> None:
    fleet.gpus = Gpus(fleet.folder)
    fleet.template["python"] = sys.executable  # or no compute check would run


async def _hang_after_xid(fleet: Fleet) -> None:
    (rank,) = _list_ranks("n1")
    fleet.gpus.log_fault("n1", rank.pid)
    rank.send_signal(signal.SIGSTOP)


async def _log_foreign_xids(fleet: Fleet) -> None:
    """Other programs fault on the engine's GPU."""
    for pid in (1000, 1001):
        fleet.gpus.log_fault("n1", pid)
        await asyncio.sleep(XID_SECONDS)


async def _crash_with_xids(count: int, fleet: Fleet) -> None:
    for _ in range(count):
        for rank in _list_ranks("n1"):
            fleet.gpus.log_fault("n1", rank.pid)
            await asyncio.sleep(1)
            rank.exit(1)
        await asyncio.sleep(XID_SECONDS)


async def _break_gpu(fleet: Fleet) -> None:
    fleet.add_spare_host()
    fleet.gpus.faulty.add("n1")
    await _crash_with_xids(sys.maxsize, fleet)


# Sleep


def _let_pool_sleep(fleet: Fleet) -> None:
    fleet.pool["autoscale"] = {"minReplicas": 0, "maxReplicas": fleet.replicas, "minStaySeconds": 60}
    config = fleet.folder / "gateway.yaml"
    config.write_text(json.dumps({"defaultModel": MODEL}))
    fleet.gateway_flags = ["--config", str(config)]
    _use_gpus(fleet)


def _never_back_off(_: Fleet) -> None:
    sleep.FAILED_STARTS_FOR_BACKOFF = sys.maxsize


def _hold_every_request(_: Fleet) -> None:
    ModelDemand.delays_turn = lambda self, model, _: self.launches.is_giving_way(model)


async def _ask_other_model(fleet: Fleet) -> None:
    """A second model shares the GPUs. One client asks for it every half minute, until it answers."""
    await fleet.apply_pool(OTHER_MODEL, replicas=0, autoscale=fleet.pool["autoscale"] | {"maxReplicas": 1})
    body = {"model": OTHER_MODEL, "prompt": "Hi", "max_tokens": 8}
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout()) as http:
        while True:
            async with http.post(f"{fleet.url}/v1/completions", json=body) as response:
                if response.ok:
                    return
            await asyncio.sleep(30)


async def _ask_broken_model(fleet: Fleet) -> None:
    await asyncio.gather(_ask_other_model(fleet), _crash_ranks(math.inf, lambda rank: OTHER_MODEL in rank.parent.argv))


async def _swap_during_long_answer(fleet: Fleet) -> None:
    """The answer takes about as long as a load."""
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout()) as http, asyncio.TaskGroup() as tasks:
        tasks.create_task(send(http, fleet.url, [300], replace(_AGENTS, output_tokens=120), Step(0)))
        await asyncio.sleep(10)
        await _ask_other_model(fleet)


def _make(
    faults,
    seconds: float,
    *set_up: Callable[[Fleet], None],
    replicas: int = 2,
    flags: tuple[str, ...] = (),
    **fields,
) -> Scenario:
    async def run_until_the_end(fleet: Fleet) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await faults(fleet)

    return Scenario(
        run_until_the_end,
        replicas=replicas,
        agents=replace(_AGENTS, count=AGENTS_PER_REPLICA * replicas),
        engine_args=(*_COSTS, *flags),
        seconds=seconds,
        must_recover=False,
        can_be_real=False,
        sample_seconds=POLL_SECONDS,
        set_up=(_lighten, *set_up),
        **fields,
    )


def _make_swap(faults, seconds: float, set_up_control: Callable[[Fleet], None]) -> Scenario:
    """The plain balancer swaps no models, so the control is infctl without the rule."""
    return _make(faults, seconds, _let_pool_sleep, replicas=1, has_first_load=True, set_up_control=set_up_control)


def _with_long_contexts(scenario: Scenario) -> Scenario:
    """Give it the agents and engines of `scenarios.py`, so that a prefill takes seconds."""
    return replace(scenario, agents=Agents(6), engine_args=(), set_up=())


VERDICT_SCENARIOS = {
    "no-fault": _make(_no_fault, NO_LOAD_SECONDS),
    # The verdict is right.
    "poison-resent": _make(_resend_poison, TWO_LOADS_SECONDS, flags=_POISON_FLAGS),
    "late-poison-resent": _make(_resend_poison, TWO_LOADS_SECONDS, flags=_LATE_POISON_FLAGS),
    "hanging-poison-resent": _make(_resend_poison, 700, _hang_on_poison, flags=_POISON_FLAGS),
    "overload": _make(_no_fault, TWO_LOADS_SECONDS, flags=("--sim-crash-above-running", "9"), late_agents=16),
    "wrong-answers": _make(partial(_inject, "wrong_token", mode="flat"), ONE_LOAD_SECONDS),
    "wrong-first-vote": _make(_start_wrong_host_first, ONE_LOAD_SECONDS, replicas=3),
    "failing-requests": _make(partial(_inject_for, OUTAGE_SECONDS, "refuse", mode="503"), NO_LOAD_SECONDS),
    "deadlock": _make(partial(_inject, "slow", factor=10**6), 540, replicas=1),
    "crash-without-store": _make(_kill_without_store, ONE_LOAD_SECONDS, replicas=1),
    "bad-rollout": _make(_roll_out_failing_starts, TWO_LOADS_SECONDS),
    "hub-outage": _make(_roll_out_without_hub, NO_LOAD_SECONDS),
    "bad-host": _make(_break_host, TWO_LOADS_SECONDS),
    "xid-hang": _make(_hang_after_xid, ONE_LOAD_SECONDS, _use_gpus, replicas=1),
    "bad-gpu": _make(_break_gpu, 540, _use_gpus, replicas=1),
    "broken-model": _make_swap(_ask_broken_model, 700, _never_back_off),
    "long-answer": _make_swap(_swap_during_long_answer, ONE_LOAD_SECONDS, _hold_every_request),
    # A verdict would be mistaken, or soon outdated.
    "three-errors": _make(partial(_inject, "wire", do="http_500", count=3), NO_LOAD_SECONDS),
    "short-freeze": _make(lambda fleet: fleet.freeze_engine(0, 30), NO_LOAD_SECONDS, has_first_load=True),
    "long-step": _make(partial(_inject_for, 60, "slow", factor=10**6), NO_LOAD_SECONDS),
    "short-cut": _make(lambda fleet: fleet.cut_engine(0, 3), NO_LOAD_SECONDS),
    "lost-daemon": _make(lambda fleet: fleet.kill_daemon(0, OUTAGE_SECONDS), NO_LOAD_SECONDS),
    "cut-daemon": _make(lambda fleet: fleet.cut_daemon(0, OUTAGE_SECONDS), NO_LOAD_SECONDS),
    "store-outage": _make(lambda fleet: fleet.freeze_store(OUTAGE_SECONDS), NO_LOAD_SECONDS),
    "foreign-xids": _make(_log_foreign_xids, ONE_LOAD_SECONDS, _use_gpus),
    "software-xids": _make(partial(_crash_with_xids, 2), TWO_LOADS_SECONDS, _use_gpus),
    "failing-starts": _make(_break_starts_for_a_while, TWO_LOADS_SECONDS),
    # A rule costs more than doing nothing.
    "late-poison-once": _make(_send_poison, ONE_LOAD_SECONDS, flags=_LATE_POISON_FLAGS),
    "late-hanging-poison-once": _make(_send_poison, 540, _hang_on_poison, flags=_LATE_POISON_FLAGS),
    "innocent-suspect": _with_long_contexts(_make(_crash_in_a_prefill, NO_LOAD_SECONDS)),
    "crashing-warm-up": _make(_roll_out_crashing_warm_up, TWO_LOADS_SECONDS),
    "late-thaw": _make(lambda fleet: fleet.freeze_engine(0, LOAD_SECONDS + 20), TWO_LOADS_SECONDS, has_first_load=True),
}
