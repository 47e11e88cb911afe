"""More scenarios like those of `verdicts.py`, under a load that costs less CPU."""

import asyncio
import contextlib
import json
import shutil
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
from infctl_daemon.engine.sim import tree
from infctl_daemon.engine.sim.ranks import scheduler
from infctl_daemon.engine.sim.sampling.token_fault import TokenFault
from infctl_daemon.gateway.health.pair_canary import PairCanary
from infctl_daemon.gateway.scheduler.queues.model_demand import ModelDemand
from infctl_daemon.node.groups import executor
from infctl_daemon.node.launch import hub
from infctl_daemon.node.launch.hub_child import HubReport
from infctl_daemon.proc import tree as process_tree
from tests.simulation.agents import Agents, Step, send
from tests.simulation.fleets import MODEL, Fleet
from tests.simulation.gpus import Gpus
from tests.simulation.poison import hang_in_next_prefill, hang_on_poison
from tests.simulation.scenario import Scenario
from tests.simulation.system import kernel, loop
from tests.simulation.system.kernel import Process
from tests.simulation.verdicts import AGENTS_PER_REPLICA, LOAD_SECONDS, POISON, SECONDS, SHORT_SECONDS, send_poison
from tests.support.engines.engine_env import ENGINE_ENV

ONE_LOAD_SECONDS = 900  # a fault of some minutes, a load, and some work after it
TWO_LOADS_SECONDS = ONE_LOAD_SECONDS + LOAD_SECONDS
IMPORT_SECONDS = 60  # the part of a load that a standby saves
CRASH_SECONDS = 30  # from a start that fails to its exception
XID_SECONDS = BURST_SECONDS + 10  # between two faults that count separately
POLL_SECONDS = 2.0
WARM_UP_SECONDS = 30
OTHER_MODEL = "other"
# A sixteenth of the tokens of `verdicts.py`, and each takes sixteen times as long.
_AGENTS = Agents(0, context_tokens=400, tool_tokens=20, output_tokens=30, max_steps=10, retry_seconds=5)
_COSTS = ("--sim-decode-seconds", "0.1", "--sim-decode-seconds-each", "0.2", "--sim-steps-per-turn", "1")
_NEW_FLAGS = ("--sim-decode-seconds-each", "0.16")  # a better version
_FULL_WARM_UP = warmup.ROUNDS


def _lighten(fleet: Fleet) -> None:
    """Scale the canary and the warm-up as the answers are. Idle polls take most of the CPU, so there are fewer."""
    fleet.pool["canary"] = {"tokens": 1}
    warmup.ROUNDS = ((1, 1),)
    fleet.max_engines += 1  # for a replica that is added
    loop.tick_seconds = 0.25
    executor.READY_POLL = process_tree.FAST_SCAN = POLL_SECONDS
    if fleet.replicas == 1:
        fleet.pool["minReady"] = 0  # as `infctl deploy` does


def _skip_first_load(_: Fleet, import_seconds: float = 0) -> None:
    load = tree._load_weights
    end = kernel.now + import_seconds + WARM_UP_SECONDS
    tree._load_weights = lambda options: load(options) if kernel.now > end else None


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


# Rollouts and hosts


async def _roll_out_failing_starts(seconds: float, fleet: Fleet) -> None:
    crashes = _crash_ranks(seconds, lambda rank: _NEW_FLAGS[-1] in rank.parent.argv)
    await asyncio.gather(crashes, fleet.roll_out(*_NEW_FLAGS))


async def _roll_out_without_hub(seconds: float, fleet: Fleet) -> None:
    """The new template needs a download, which fails for so long. Under the control, the engine's own start fails."""
    snapshot = shutil.copytree(fleet.folder / MODEL, fleet.folder / ("0" * 40))
    back_at = kernel.now + seconds

    async def download(*_) -> HubReport:
        await asyncio.sleep(1)
        if kernel.now < back_at:
            raise StartFailed("the hub does not answer")
        return HubReport(snapshot=str(snapshot))

    hub._run_job = download
    fleet.template["modelPath"] = "acme/model"
    await _roll_out_failing_starts(seconds, fleet)


async def _roll_out_without_two_daemons(fleet: Fleet, *, are_hosts_dead: bool) -> None:
    """They are the last two, because the control's operator begins with the first host."""
    numbers = range(fleet.replicas)[-2:]
    hosts = [f"n{number + 1}" for number in numbers]
    async with asyncio.TaskGroup() as tasks:
        for number in numbers:
            tasks.create_task(fleet.kill_daemon(number, 300))
        if are_hosts_dead:
            tasks.create_task(_crash_ranks(300, lambda rank: rank.host in hosts))
        await asyncio.sleep(30)
        await fleet.roll_out(*_NEW_FLAGS)


async def _roll_out_crashing_warm_up(fleet: Fleet) -> None:
    await fleet.roll_out(*_NEW_FLAGS, "--sim-poison-token", str(warmup.PROMPT[0]))


async def _await_next_load(seconds_after: float) -> Process:
    """Return the next rank that starts, so long after it has loaded."""
    began = kernel.now
    while not (ranks := [rank for rank in _list_ranks() if rank.started_at > began]):  # noqa: ASYNC110
        await asyncio.sleep(POLL_SECONDS)
    await asyncio.sleep(ranks[0].started_at + LOAD_SECONDS + seconds_after - kernel.now)
    return ranks[0]


async def _crash_once_in_warm_up(fleet: Fleet) -> None:
    """The first rank of a new template crashes just after its load."""
    warmup.ROUNDS = _FULL_WARM_UP  # the short one is over within a poll
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(fleet.roll_out(*_NEW_FLAGS))
        rank = await _await_next_load(10)
        rank.exit(1)


async def _break_host(fleet: Fleet) -> None:
    fleet.add_spare_host()
    await _crash_ranks(SECONDS, _is_on_first_host)


async def _break_host_and_then_need_it(fleet: Fleet) -> None:
    fleet.add_spare_host()
    await _crash_ranks(240, _is_on_first_host)
    await fleet.add_engines(1)


async def _add_replica_before_its_host(fleet: Fleet) -> None:
    await fleet.change_pool(replicas=fleet.replicas + 1)
    await asyncio.sleep(180)
    await fleet.add_engines(1)


# Canaries


async def _start_beside_wrong_host(fleet: Fleet, *, is_first: bool) -> None:
    """All engines load as in a first deployment. Those of one host answer wrongly, with plausible probabilities."""
    TokenFault.mode_at = lambda _, dp_rank, position: "flat" if position else "weights"  # the canary has one token
    decode = scheduler.decode_step

    def decode_wrongly(batch, steps, fault, drafts):
        return decode(
            batch, steps, TokenFault("weights") if _is_on_first_host(kernel.current.process) else fault, drafts
        )

    numbers = range(fleet.replicas)
    for number in numbers if is_first else reversed(numbers):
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


async def _send_poison_to_gpus(fleet: Fleet, *, tries: int) -> None:
    fleet.gpus.log_poison()
    with contextlib.suppress(TimeoutError):
        await send_poison(fleet, tries=tries)


async def _break_gpu(fleet: Fleet) -> None:
    fleet.add_spare_host()
    fleet.gpus.faulty.add("n1")
    await _crash_with_xids(sys.maxsize, fleet)


async def _silence_driver(fleet: Fleet, *, crash_seconds: float) -> None:
    """NVML is silent for four minutes. Soon after that begins, the engines of its host crash for `crash_seconds`."""
    fleet.gpus.silent.add("n1")
    await asyncio.sleep(20)
    await asyncio.gather(_crash_ranks(crash_seconds, _is_on_first_host), asyncio.sleep(220))
    fleet.gpus.silent.clear()


# Sleep


def _let_pool_sleep(fleet: Fleet) -> None:
    fleet.pool["autoscale"] = {"minReplicas": 0, "maxReplicas": fleet.replicas, "minStaySeconds": 60}
    config = fleet.folder / "gateway.yaml"
    config.write_text(json.dumps({"defaultModel": MODEL}))
    fleet.gateway_flags = ["--config", str(config)]
    _use_gpus(fleet)


def _never_back_off(_: Fleet) -> None:
    sleep.FAILED_STARTS_FOR_BACKOFF = sys.maxsize


async def _ask_failing_model(seconds: float, fleet: Fleet) -> None:
    """A second model shares the GPUs, and its starts fail for so long. One client asks for it every half minute."""
    await fleet.apply_pool(OTHER_MODEL, replicas=0, autoscale=fleet.pool["autoscale"] | {"maxReplicas": 1})
    body = {"model": OTHER_MODEL, "prompt": "Hi", "max_tokens": 8}
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout()) as http, asyncio.TaskGroup() as tasks:
        tasks.create_task(_crash_ranks(seconds, lambda rank: OTHER_MODEL in rank.parent.argv))
        began = kernel.now
        while True:
            async with http.post(f"{fleet.url}/v1/completions", json=body) as response:
                if response.ok:
                    print(f"the second model answered after {kernel.now - began:.0f} s")
                    return
            await asyncio.sleep(30)


async def _swap_during_long_answer(fleet: Fleet) -> None:
    """The answer takes about as long as a load."""
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout()) as http, asyncio.TaskGroup() as tasks:
        tasks.create_task(send(http, fleet.url, [300], replace(_AGENTS, output_tokens=500), Step(0)))
        await asyncio.sleep(10)
        await _ask_failing_model(0, fleet)


def _hold_every_request(_: Fleet) -> None:
    ModelDemand.delays_turn = lambda self, model, _: self.launches.is_giving_way(model)


def _use_few_slots(fleet: Fleet) -> None:
    fleet.slots = AGENTS_PER_REPLICA


# The KV store, standbys and stuck processes


def _use_kv_store(fleet: Fleet) -> None:
    (fleet.folder / "kv").mkdir()
    fleet.pool["kvStore"] = {"path": str(fleet.folder / "kv")}


async def _kill_without_kv_store(seconds: float, fleet: Fleet) -> None:
    folder = fleet.folder / "kv"
    elsewhere = folder.rename(fleet.folder / "elsewhere")
    await fleet.kill_engine(0)
    await asyncio.sleep(seconds)
    elsewhere.rename(folder)


def _use_standby(fleet: Fleet, *, is_on: bool = True) -> None:
    fleet.template["standby"] = is_on


async def _kill_after_standbys_failed(seconds: float, fleet: Fleet) -> None:
    serving, *_ = _list_ranks("n1")
    await _crash_ranks(seconds, lambda rank: _is_on_first_host(rank) and rank is not serving)
    await asyncio.sleep(180 - seconds)
    serving.send_signal(signal.SIGKILL)


async def _leave_stuck_rank(fleet: Fleet, *, holds_gpu: bool) -> None:
    """An engine is killed, but its rank hangs in the kernel for three minutes."""
    (rank,) = _list_ranks("n1")
    rank.block(180)
    rank.parent.send_signal(signal.SIGKILL)
    if holds_gpu:
        if fleet.gpus:
            fleet.gpus.owners["n1"] = rank
        await _crash_ranks(180, lambda other: _is_on_first_host(other) and other is not rank)


# Stalls


async def _take_long_step(seconds: float, fleet: Fleet) -> None:
    """The first engine's next step takes so long, unless the engine is restarted."""
    (rank,) = _list_ranks("n1")
    fleet.inject(0, "slow", factor=10**6)
    await asyncio.sleep(seconds)
    if rank.is_alive:
        fleet.inject(0, "clear")


async def _hang_in_a_prefill(_: Fleet) -> None:
    hang_in_next_prefill(_AGENTS.context_tokens)


async def _send_hanging_poison(fleet: Fleet, *, tries: int) -> None:
    hang_on_poison()
    with contextlib.suppress(TimeoutError):
        await send_poison(fleet, tries=tries)


async def _fail_targets_of_moves(seconds: float, fleet: Fleet) -> None:
    """The first engine takes a step of two minutes. For so long, the others fail every request."""
    others = range(1, fleet.replicas)
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(_take_long_step(120, fleet))
        for number in others:
            fleet.inject(number, "wire", do="http_500", count=sys.maxsize)
        await asyncio.sleep(seconds)
        for number in others:
            fleet.inject(number, "clear")


async def _stall_capability_check(seconds: float, fleet: Fleet) -> None:
    """A rank is killed. The next one hardly advances for so long after its load."""
    warmup.ROUNDS = ()  # or that would outlast the fault
    await fleet.kill_engine(0)
    await _await_next_load(-POLL_SECONDS)
    fleet.inject(0, "slow", factor=1000)
    await asyncio.sleep(seconds)
    fleet.inject(0, "clear")


# Replays and pairs


async def _kill_beside_wrong_receipts(seconds: float, fleet: Fleet) -> None:
    """For so long, the last engine does not confirm that it has restored a request's penalties."""
    fleet.inject(fleet.replicas - 1, "plugin", mode="wrong-receipt")
    await fleet.kill_engine(0)
    await asyncio.sleep(seconds)
    fleet.inject(fleet.replicas - 1, "clear")


def _use_pairs(fleet: Fleet) -> None:
    fleet.has_pairs = True
    fleet.template["env"] = ENGINE_ENV | {"KV_TRANSFER_FAULTS": str(fleet.folder)}


def _never_suspect_pairs(_: Fleet) -> None:
    PairCanary.transfer_failed = lambda *_: None


async def _reset_transfers(seconds: float, fleet: Fleet) -> None:
    fault = fleet.folder / f"{MODEL}-prefill-0"
    fault.write_text("reset\n")
    await asyncio.sleep(seconds)
    fault.unlink()


def _make(faults, seconds: float = ONE_LOAD_SECONDS, *set_up, agents: Agents = _AGENTS, **fields) -> Scenario:
    async def run_until_the_end(fleet: Fleet) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await faults(fleet)

    return Scenario(
        run_until_the_end,
        seconds=seconds,
        load_seconds=LOAD_SECONDS,
        warm_up_seconds=WARM_UP_SECONDS,
        agents=agents,
        engine_args=_COSTS,
        must_recover=False,
        can_be_real=False,
        sample_seconds=POLL_SECONDS,
        set_up=(_lighten, _skip_first_load, *set_up),
        **fields,
    )


def _make_on_gpus(faults, seconds: float = ONE_LOAD_SECONDS) -> Scenario:
    return _make(faults, seconds, _use_gpus)


def _with_poison(scenario: Scenario, after_tokens: int = 0) -> Scenario:
    return replace(
        scenario, engine_args=(*_COSTS, f"--sim-poison-token={POISON}", f"--sim-poison-after={after_tokens}")
    )


def _make_gpu_poison(tries: int) -> Scenario:
    return _with_poison(_make_on_gpus(partial(_send_poison_to_gpus, tries=tries), SECONDS))


def _make_hanging_poison(tries: int, after_tokens: int = 0) -> Scenario:
    return _with_poison(_make(partial(_send_hanging_poison, tries=tries), SECONDS), after_tokens)


def _make_sleep(failing_seconds: float, seconds: float) -> Scenario:
    """It needs the first load, because the controller plans with its time."""
    scenario = _make(partial(_ask_failing_model, failing_seconds), seconds, set_up_control=_never_back_off)
    return replace(scenario, set_up=(_lighten, _let_pool_sleep))


def _make_freeze(seconds: float) -> Scenario:
    """It needs the first load, because the daemon waits for a stopped rank as long as that took."""
    return replace(_make(lambda fleet: fleet.freeze_engine(0, seconds), TWO_LOADS_SECONDS), set_up=(_lighten,))


def _make_kv_store(seconds: float) -> Scenario:
    faults = partial(_kill_without_kv_store, seconds)
    return _make(faults, ONE_LOAD_SECONDS, _use_kv_store, set_up_control=lambda fleet: fleet.pool.pop("kvStore"))


def _make_with_penalties(faults, seconds: float = ONE_LOAD_SECONDS) -> Scenario:
    return _make(faults, seconds, agents=replace(_AGENTS, frequency_penalty=0.1))


def _make_pairs(seconds: float) -> Scenario:
    return _make(partial(_reset_transfers, seconds), SHORT_SECONDS, _use_pairs, set_up_control=_never_suspect_pairs)


def _make_standby(seconds: float) -> Scenario:
    faults = partial(_kill_after_standbys_failed, seconds)
    scenario = _make(faults, ONE_LOAD_SECONDS, set_up_control=partial(_use_standby, is_on=False))
    return replace(
        scenario,
        load_seconds=LOAD_SECONDS - IMPORT_SECONDS,
        engine_args=(*_COSTS, "--sim-import-seconds", str(IMPORT_SECONDS)),
        set_up=(_lighten, partial(_skip_first_load, import_seconds=IMPORT_SECONDS), _use_standby),
    )


_SCENARIOS = {
    "light-no-fault": _make(lambda _: asyncio.sleep(0), SHORT_SECONDS),
    "bad-rollout": _make(partial(_roll_out_failing_starts, SECONDS)),
    "unlucky-rollout": _make(partial(_roll_out_failing_starts, 240)),
    "long-hub-outage": _make(partial(_roll_out_without_hub, SECONDS)),
    "short-hub-outage": _make(partial(_roll_out_without_hub, 240)),
    "rollout-lost-daemons": _make(partial(_roll_out_without_two_daemons, are_hosts_dead=False)),
    "rollout-lost-hosts": _make(partial(_roll_out_without_two_daemons, are_hosts_dead=True)),
    "crashing-warm-up": _make(_roll_out_crashing_warm_up, TWO_LOADS_SECONDS),
    "unlucky-warm-up": _make(_crash_once_in_warm_up, TWO_LOADS_SECONDS),
    "bad-host": _make(_break_host),
    "repaired-host": _make(_break_host_and_then_need_it),
    "late-host": _make(_add_replica_before_its_host),
    "wrong-last-vote": _make(partial(_start_beside_wrong_host, is_first=False), TWO_LOADS_SECONDS),
    "wrong-first-vote": _make(partial(_start_beside_wrong_host, is_first=True), TWO_LOADS_SECONDS),
    "xid-hang": _make_on_gpus(_hang_after_xid),
    "xid-poison-once": _make_gpu_poison(1),
    "xid-poison-resent": _make_gpu_poison(SECONDS),
    "foreign-xids": _make_on_gpus(_log_foreign_xids, SHORT_SECONDS),
    "bad-gpu": _make_on_gpus(_break_gpu),
    "software-xids": _make_on_gpus(partial(_crash_with_xids, 2)),
    "hung-driver": _make_on_gpus(partial(_silence_driver, crash_seconds=220)),
    "silent-nvml": _make_on_gpus(partial(_silence_driver, crash_seconds=1)),
    "broken-model": _make_sleep(1800, 1800),
    "repaired-model": _make_sleep(900, 2100),  # after its second try, which begins the back-off
    "long-answer": replace(
        _make(_swap_during_long_answer, SECONDS, set_up_control=_hold_every_request), set_up=(_lighten, _let_pool_sleep)
    ),
    "impatient-clients": _make(
        lambda _: asyncio.sleep(0), SHORT_SECONDS, _use_few_slots, agents=replace(_AGENTS, timeout=10), late_agents=8
    ),
    "long-kv-outage": _make_kv_store(300),
    "short-kv-outage": _make_kv_store(10),
    "failing-standbys": _make_standby(180),
    "repaired-standby": _make_standby(60),
    "stuck-rank": _make_on_gpus(partial(_leave_stuck_rank, holds_gpu=True)),
    "harmless-stuck-rank": _make_on_gpus(partial(_leave_stuck_rank, holds_gpu=False)),
    "stuck-rank-without-nvml": _make(partial(_leave_stuck_rank, holds_gpu=True)),
    "deadlock": _make_with_penalties(partial(_take_long_step, TWO_LOADS_SECONDS), TWO_LOADS_SECONDS),
    "innocent-hang": _make(_hang_in_a_prefill, SECONDS),
    "hanging-poison-once": _make_hanging_poison(1),
    "hanging-poison-resent": _make_hanging_poison(SECONDS),
    "late-hanging-poison-once": _make_hanging_poison(1, after_tokens=10),
    "long-step": _make_with_penalties(partial(_take_long_step, 60), SHORT_SECONDS),
    "late-thaw": _make_freeze(320),
    "failing-targets": _make(partial(_fail_targets_of_moves, 120), SHORT_SECONDS),
    "briefly-failing-targets": _make(partial(_fail_targets_of_moves, 10), SHORT_SECONDS),
    "slow-check": _make_with_penalties(partial(_stall_capability_check, 240), TWO_LOADS_SECONDS),
    "briefly-slow-check": _make_with_penalties(partial(_stall_capability_check, 90)),
    "wrong-receipts": _make_with_penalties(partial(_kill_beside_wrong_receipts, 400)),
    "brief-wrong-receipts": _make_with_penalties(partial(_kill_beside_wrong_receipts, 5)),
    "broken-transfers": _make_pairs(240),
    "brief-broken-transfers": _make_pairs(10),
}
# With fewer, no node would be left for the controller, or too few engines for a replay or a move.
_MIN_REPLICAS = {
    "rollout-lost-daemons": 4,
    "rollout-lost-hosts": 4,
    "wrong-last-vote": 2,
    "wrong-first-vote": 2,
    "wrong-receipts": 2,
    "brief-wrong-receipts": 2,
    "failing-targets": 4,
    "briefly-failing-targets": 4,
}
LIGHT_SCENARIOS = {
    f"{name}-{replicas}": replace(
        scenario,
        replicas=replicas,
        agents=replace(scenario.agents, count=AGENTS_PER_REPLICA * replicas),
        late_agents=scenario.late_agents * replicas,
    )
    for name, scenario in _SCENARIOS.items()
    for replicas in (1, 2, 4)
    if replicas >= _MIN_REPLICAS.get(name, 1)
}
# The pool is almost idle until the poison request comes, and then all other agents start.
LIGHT_SCENARIOS |= {
    f"poison-before-load-{replicas}": replace(
        _make(send_poison, TWO_LOADS_SECONDS, agents=replace(_AGENTS, count=1)),
        replicas=replicas,
        late_agents=AGENTS_PER_REPLICA * replicas - 1,
        engine_args=(*_COSTS, "--sim-poison-token", str(POISON)),
    )
    for replicas in (1, 2, 4)
}
