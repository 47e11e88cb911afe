"""The soak in virtual time: its clients and verdict, with default timers, loads of minutes, and more kinds of fault."""

import asyncio
import hashlib
import json
import random
from collections import defaultdict
from dataclasses import replace

from infctl.client.local.plan import POOL, Layout
from tests.simulation import invariants
from tests.simulation.engines import COSTS, LOAD_SECONDS, Engines, is_gateway, on_host, read_launch
from tests.simulation.system import clocks, kernel, network
from tests.soak.faults import ETCD, Injector
from tests.soak.judge import Judge, update_spans
from tests.soak.leaks import LeakCheck
from tests.soak.pauses import MAX_PAUSE_SECONDS, find_outages, find_shortages
from tests.soak.run import Soak
from tests.soak.schedule import LONG_LOSS_SECONDS, LONGEST_SECONDS, ONLY_SIMULATED, SHORTEST_SECONDS, Fault, Kind
from tests.soak.settings import GATEWAYS, NODES, PLAIN_POOL, POOLS, SLEEPING_POOLS, RequestStore, Settings
from tests.soak.timeline import Action, Exchange, Span

DURATION = 60.0  # short against a load, so that each fault meets the effects of the others
# With every kind in one run, no engine would finish its load. So many consecutive seeds share the kinds between them.
SEEDS_PER_ROUND = 5
SMALL_LOAD_SECONDS = 20.0  # of the embedding and sleeping pools
CLOCK_ERRORS = (-3600.0, -30.0, 30.0, 3600.0)  # a wrong time zone, and months without NTP
_NEED_A_HUB = (Kind.SLOW_DOWNLOAD, Kind.FULL_DISK)
# Pools and kinds of request cost CPU even without a fault, so a run has only some beside the main pool.
_OTHER_POOLS = (("embed", "rerank"), SLEEPING_POOLS)
CASES = 8
_HOST_LOSSES = (Kind.KILL_NODE, Kind.KILL_NODES, Kind.CUT_NODE)

digest = hashlib.sha256()  # of everything that clients have seen, and when


class SimulatedInjector(Injector):
    async def _dispatch(self, fault: Fault) -> bool:
        node = fault.choose(NODES)
        gateway = fault.choose(GATEWAYS)
        match fault.kind:
            case Kind.CUT_ENGINE:
                launch = (await self._choose_launch(fault, POOL)).launch
                await self._cut(fault, launch, lambda process: read_launch(process) == launch, is_gateway)
            case Kind.CUT_DAEMON:
                await self._cut(
                    fault,
                    node,
                    lambda process: process.host == node and not read_launch(process),
                    lambda process: process.host != node,
                )
            case Kind.CUT_NODE:
                await self._cut(fault, node, on_host(node))
            case Kind.CUT_GATEWAY:
                await self._cut(fault, gateway, on_host(gateway))
            case Kind.CUT_ETCD:
                await self._cut(fault, f"{ETCD}/{gateway}", on_host(gateway), on_host(ETCD))
            case Kind.SET_CLOCK:
                host = fault.choose((*NODES, *GATEWAYS))
                async with self._report.record(fault.kind, f"clock/{host}"):
                    clocks.offsets[host] = fault.choose(CLOCK_ERRORS)
                    await asyncio.sleep(DURATION)
                    clocks.offsets[host] = 0
            case _:
                return await super()._dispatch(fault)
        return True

    async def _cut(self, fault: Fault, target: str, side: network.Side, other_side: network.Side | None = None) -> None:
        async with self._report.record(fault.kind, target) as injection:
            processes = [process for process in kernel.processes.values() if process.is_alive and side(process)]
            injection.launches.update(filter(None, map(read_launch, processes)))
            with network.partition(side, other_side):
                await asyncio.sleep(fault.seconds)


class SimulatedJudge(Judge):
    """Also checks that no stream waits while a ready group has room for it, and that the invariants hold."""

    def __init__(self, *arguments) -> None:
        super().__init__(*arguments)
        self._engines = Engines()
        self._without_room: dict[str, list[Span]] = defaultdict(list)  # by pool
        invariants.install(self._report.add_problem)

    async def _list_serving(self) -> list[str]:
        self._engines.sample()
        for pool in POOLS:
            has_room = any(launch.startswith(pool) for launch in self._engines.with_room)
            update_spans(self._without_room[pool], self._report.now(), is_active=not has_room)
        return self._engines.serving

    def _judge(self, exchange: Exchange) -> None:
        super()._judge(exchange)
        digest.update(json.dumps([exchange.start, exchange.end, exchange.error, exchange.bodies]).encode())
        if exchange.action is Action.POISON or not exchange.can_continue:
            return
        for pause in exchange.pauses:
            outages = [outage.extend() for outage in find_outages(exchange, pause, self._timeline)]
            outages += [shortage.extend() for shortage in find_shortages(exchange, self._timeline)]
            seconds = pause.measure_uncovered(outages + self._without_room[exchange.pool]) - exchange.generation_seconds
            if seconds <= MAX_PAUSE_SECONDS:
                continue
            outcome = f"it waited for {seconds:.1f} s while a ready group had room"
            self._add_problem(exchange, outcome)


class SimulatedLeakCheck(LeakCheck):
    """Simulated processes have no memory of their own, but they have their sockets."""

    def describe_machine(self) -> str:
        return f"{sum(process.is_alive for process in kernel.processes.values())} processes"

    def _check_memory(self) -> None:
        pass

    def _count_open_files(self, name: str) -> int:
        return len(kernel.processes[self._survivors[name].pid].resources)


class SimulatedSoak(Soak):
    injector = SimulatedInjector
    judge = SimulatedJudge
    leak_check = SimulatedLeakCheck
    is_exhaustive = False
    # A load outlasts the faults, so a pool without engines can be most of a run. The outage's length is judged instead.
    unlimited_errors = ("no group, and no launchWaitSeconds",)

    def __init__(self, seed: int) -> None:
        super().__init__(Settings(seed, DURATION, store=RequestStore.ETCD, without=_NEED_A_HUB))
        kinds = [*self.kinds, *ONLY_SIMULATED]
        random.Random(seed // SEEDS_PER_ROUND).shuffle(kinds)
        self.kinds = kinds[seed % SEEDS_PER_ROUND :: SEEDS_PER_ROUND]
        self.settings = replace(self.settings, workers=2 if Kind.KILL_GATEWAY_WORKER in self.kinds else 1)
        rng = random.Random(f"soak {seed}")
        self.schedule = _draw_faults(rng, [*self.kinds, Kind.KILL_RANK])
        needs_plain_pool = any(kind in self.kinds for kind in (Kind.POISON, Kind.OVERLOAD, Kind.LATE_MODEL))
        self.pools = [POOL, *((PLAIN_POOL,) if needs_plain_pool else _OTHER_POOLS[seed % 2])]
        others = [case for case in self.cases if case.pool in self.pools[1:]]
        self.cases = others + rng.sample([case for case in self.cases if case.pool in (POOL, "")], CASES)
        self.full_size_cases = rng.sample(self.full_size_cases, 1)
        self.plain_cases = self.plain_cases if needs_plain_pool else []
        self.command = f"make simulate ARGS='--seed {seed}'"
        self.pace = replace(
            self.pace,
            clients=4,
            pause_seconds=2.0,
            token_seconds=0.06,
            launch_seconds=LOAD_SECONDS + self.pace.launch_seconds,
            full_size_pause_seconds=60.0,
            wake_up_pause_seconds=30.0,
        )

    def make_pools(self, layout: Layout) -> list[dict]:
        pools = [pool for pool in super().make_pools(layout) if pool["metadata"]["name"] in self.pools]
        for pool in pools:
            name = pool["metadata"]["name"]
            pool["spec"].pop("rollout", None)
            template = pool["spec"]["template"]
            for section in ("restart", "drain", "health"):
                template.pop(section, None)
            load_seconds = LOAD_SECONDS if name in (POOL, PLAIN_POOL) else SMALL_LOAD_SECONDS
            template["engineArgs"] += [*COSTS, "--sim-load-seconds", str(load_seconds)]
            if name == POOL:  # a tenth of the requests are new to the caches, and so fill them
                template["engineArgs"] += ["--max-total-tokens", "150000", "--enable-hierarchical-cache"]
            if name in SLEEPING_POOLS:
                template["modelPath"] = str(layout.root / "upstream")
        return pools


def _draw_faults(rng: random.Random, kinds: list[Kind]) -> list[Fault]:
    faults = []
    for kind in kinds:
        seconds = rng.uniform(SHORTEST_SECONDS, LONGEST_SECONDS)
        if kind in _HOST_LOSSES:
            seconds = rng.choice((seconds, LONG_LOSS_SECONDS))
        start = DURATION if kind is Kind.KILL_POOL else rng.uniform(0, DURATION)  # no stream runs after it
        faults.append(Fault(start, kind, seconds, rng.randrange(1000)))
    return sorted(faults, key=lambda fault: fault.start)
