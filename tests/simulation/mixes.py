"""Draws a mix of clients from a seed, and runs it without a fault under infctl and under the control."""

import asyncio
import math
import random
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from infctl_daemon.engine import warmup
from infctl_daemon.node.groups import executor
from infctl_daemon.proc import tree as process_tree
from tests.simulation.agents import SHARED_SHARE, WORDS, Agents
from tests.simulation.fleets import Control, Fleet, Infctl
from tests.simulation.mixes_clients import ARRIVAL_SECONDS, Client, Request, Team
from tests.simulation.scenario import Scenario, start_fleet
from tests.simulation.system.boot import simulate
from tests.support.clusters.api_keys import write_keys_file

MIN_TOTAL_RATIO = 0.95  # of the control's work, in all mixes together
MIN_RATIO = 0.9  # in each
TTFT_FACTOR = 2.0  # on the control's p99, if it has no cache misses
TTFT_SLACK_SECONDS = 1.0

SECONDS = 240.0  # the longest wait for a turn, and as long again
FADE_SECONDS = 30.0  # several answers long
# An agent's context takes 2.4 s, as in production, and its answer about 7 s. Decode steps have their real length,
# because slices wait for them. To save CPU, a frame has many tokens.
PREFILL_RATE = 2500
DECODE_SECONDS = 0.05
DECODE_SECONDS_EACH = 0.003
USUAL_BATCH = 8
OUTPUT_TOKEN_SECONDS = DECODE_SECONDS / USUAL_BATCH + DECODE_SECONDS_EACH
_COSTS = (
    *("--sim-prefill-rate", str(PREFILL_RATE), "--sim-prefill-depth-factor", "1", "--chunked-prefill-size", "410"),
    *("--sim-decode-seconds", str(DECODE_SECONDS), "--sim-decode-seconds-each", str(DECODE_SECONDS_EACH)),
    *("--sim-steps-per-turn", "1", "--stream-interval", "50"),
)
FILLS = (0.3, 1.5)
TOKENS_PER_REPLICA = (35_000, 60_000)  # that the clients need: six to ten agents' contexts
KEYS = ("amy", "bob", "cat")

_AGENTS = Agents(0, context_tokens=6000, tool_tokens=45, output_tokens=90, tool_seconds=3)
_SINGLE = replace(_AGENTS, tool_tokens=0, mean_steps=1, is_streamed=False)
# For each kind, its clients and the most that a replica gets, which keeps small contexts from swamping the engines.
_KINDS = {
    "agents": (_AGENTS, 14),
    "sub-agents": (replace(_AGENTS, mean_steps=10), 5),
    "chats": (replace(_AGENTS, context_tokens=1200, tool_seconds=15, timeout=60, mean_steps=4), 6),
    "questions": (replace(_SINGLE, context_tokens=3500, output_tokens=20, tool_seconds=20, timeout=30), 2),
    "batches": (replace(_SINGLE, context_tokens=1500, tool_seconds=20, timeout=600), 1),
    "rl-groups": (replace(_AGENTS, context_tokens=3000, timeout=600), 2),
}
_WIDTHS = {"sub-agents": (2, 4), "batches": (6, 16), "rl-groups": (4, 6)}
_LONG_KINDS = ("agents", "sub-agents")


@dataclass(frozen=True)
class Mix:
    """`fill` is what the clients need of the caches on average, with a shared prefix once in each."""

    seed: int
    teams: list[Team]
    replicas: int
    gateways: int
    fill: float

    @property
    def cache_tokens(self) -> int:
        own_tokens = sum(team.clients.count * team.tokens_each for team in self.teams)
        shared_tokens = sum(team.shared_tokens for team in self.teams)
        return int((own_tokens / self.replicas + shared_tokens) / self.fill)

    @property
    def keys(self) -> list[str]:
        return sorted({team.clients.api_key for team in self.teams} - {""})

    def __str__(self) -> str:
        teams = ", ".join(f"{team.clients.count} {team.kind}" for team in self.teams)
        return (
            f"{self.fill:.0%} full, replicas {self.replicas}, gateways {self.gateways}, keys {len(self.keys)}: {teams}"
        )


def _draw_team(rng: random.Random, kind: str, key: str, replicas: int, tokens: float) -> Team:
    """Return as many clients as need about so many tokens of cache."""
    clients, max_per_replica = _KINDS[kind]
    clients = replace(
        clients,
        context_tokens=int(clients.context_tokens * rng.uniform(0.7, 1.3)),
        tool_seconds=clients.tool_seconds * rng.choice((0.5, 1, 2)),
        api_key=key,
    )
    # The control would send all conversations with a long system prompt to one engine, which would flatter infctl.
    shared_share = rng.choice((SHARED_SHARE, 0.5)) if replicas == 1 else SHARED_SHARE
    width = rng.randint(*_WIDTHS.get(kind, (1, 1)))
    team = Team(kind, clients, int(shared_share * clients.context_tokens), width)
    count = min(math.ceil(tokens / team.tokens_each), max_per_replica * replicas)
    return replace(team, clients=replace(clients, count=count))


def draw_mix(seed: int) -> Mix:
    """A mix has one team with long contexts, and up to three of any kind."""
    rng = random.Random(f"mix {seed}")
    fill = round(rng.uniform(*FILLS), 2)
    replicas = rng.choice((1, 1, 2, 2, 3))
    gateways = rng.choice((1, 1, 1, 2))
    keys = rng.choice(([""], KEYS[:2], KEYS))
    kinds = rng.choices(_LONG_KINDS, weights=(3, 1)) + rng.sample(list(_KINDS), rng.choice((0, 1, 2, 2, 3, 3)))
    tokens = replicas * rng.uniform(*TOKENS_PER_REPLICA)
    weights = [rng.uniform(1, 3) * (3 if kind in _LONG_KINDS else 1) for kind in kinds]
    teams = [
        _draw_team(rng, kind, keys[number % len(keys)], replicas, tokens * weights[number] / sum(weights))
        for number, kind in enumerate(kinds)
    ]
    return Mix(seed, teams, replicas, gateways, fill)


@dataclass(frozen=True)
class Result:
    """What the clients of one side saw, from the time at which they `began`."""

    requests: Sequence[Request]
    began: float

    def select(self, kind: str, key: str | None = None) -> Result:
        of_kind = (request for request in self.requests if request.team.kind == kind)
        return Result([request for request in of_kind if key in (None, request.team.clients.api_key)], self.began)

    @property
    def work(self) -> float:
        """The seconds that an engine needs for the complete answers, if it computes no token twice.

        Answers come in waves, so they count less and less towards both ends of the run.
        """
        total = 0.0
        for request in self.requests:
            step = request.step
            if step.is_complete:
                new_tokens = step.prompt_tokens - request.known_tokens
                seconds = new_tokens / PREFILL_RATE + len(step.output) * OUTPUT_TOKEN_SECONDS
                ended = step.progress[-1] - self.began
                total += seconds * min(1, ended / ARRIVAL_SECONDS, (SECONDS - ended) / FADE_SECONDS)
        return total

    @property
    def misses(self) -> int:
        return sum(request.is_miss for request in self.requests)

    @property
    def errors(self) -> Counter[str]:
        return Counter(error for request in self.requests for error in request.step.errors)

    def measure_ttft(self, quantile: float) -> float:
        ttfts = sorted(request.measure_ttft(self.began + SECONDS) for request in self.requests)
        return ttfts[math.ceil(quantile * len(ttfts)) - 1]


@dataclass(frozen=True)
class Comparison:
    mix: Mix
    infctl: Result
    control: Result

    @property
    def ratio(self) -> float:
        return self.infctl.work / self.control.work

    def measure_ttft_over_limit(self, kind: str) -> float:
        limit = TTFT_FACTOR * self.control.select(kind).measure_ttft(0.99) + TTFT_SLACK_SECONDS
        return self.infctl.select(kind).measure_ttft(0.99) / limit

    @property
    def worst_kind(self) -> str:
        return max((team.kind for team in self.mix.teams), key=self.measure_ttft_over_limit)


def _set_up(mix: Mix, fleet: Fleet) -> None:
    """Without a fault, the warm-up and the daemons' polls only cost CPU."""
    warmup.ROUNDS = ((1, 1),)
    executor.READY_POLL = process_tree.FAST_SCAN = 2.0
    if mix.replicas == 1:
        fleet.pool["minReady"] = 0  # as `infctl deploy` does
    if mix.keys:
        keys_file = write_keys_file(fleet.folder, *({"name": key, "key": key} for key in mix.keys))
        fleet.gateway_flags = ["--keys-file", str(keys_file)]


async def _run(mix: Mix, kind: type[Fleet], folder: Path) -> Result:
    scenario = Scenario(
        lambda _: asyncio.sleep(0),
        replicas=mix.replicas,
        gateways=mix.gateways,
        engine_args=(*_COSTS, "--max-total-tokens", str(mix.cache_tokens)),
        set_up=[partial(_set_up, mix)],
    )
    requests: list[Request] = []
    async with start_fleet(scenario, kind, folder) as (fleet, http), asyncio.TaskGroup() as tasks:
        urls = [fleet.url, *fleet.other_urls]
        running = []
        for number, team in enumerate(mix.teams):
            rng = random.Random(f"team {mix.seed} {number}")
            client = Client(http, urls, team, rng.choices(WORDS, k=team.shared_tokens), requests)
            running += [tasks.create_task(client.run(random.Random(rng.random()))) for _ in range(team.clients.count)]
        began = time.monotonic()
        await asyncio.sleep(SECONDS)
        for task in running:
            task.cancel()
    return Result(requests, began)


def simulate_mix(mix: Mix, kind: type[Fleet], folder: Path) -> Result:
    return simulate(lambda: asyncio.run(_run(mix, kind, folder)), mix.seed)


def compare(mix: Mix, folder: Path) -> Comparison:
    return Comparison(mix, simulate_mix(mix, Infctl, folder), simulate_mix(mix, Control, folder))
