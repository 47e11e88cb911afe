"""Kills a group under many long streams, beside bystanders on the only other group. For the simulation."""

import asyncio
import json
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

from infctl_daemon.engine.sim.model import write_model
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import Cluster, running
from tests.support.clusters.kv_store import prompt_of

BYSTANDERS = 2
OUTPUT_TOKENS = 20_000  # no stream ends by itself
PATIENCE = 1000.0


@dataclass(frozen=True)
class Recovery:
    """Seconds from the kill until the last stream is `back`, and what `infctl plan` had `planned` for that."""

    back: float
    bystander_pause: float
    planned: float


async def crash_under_contexts(
    folder: Path, contexts: int, tokens: int, sim: Sequence[str], store: Mapping[str, object] | None
) -> Recovery:
    """`store` has the keys of the pool's KV store, apart from its path."""
    write_model(folder / "model", context=262_144)
    (path := folder / "kv").mkdir()
    pool = {} if store is None else {"kvStore": {"path": str(path), **store}}
    flags = (*sim, "--max-total-tokens", str((contexts + 4) * (tokens + 4000)))
    restart = {"firstDelaySeconds": 500, "maxDelaySeconds": 500}
    async with running(folder, tp=1, sim=flags, pool=pool, restart=restart) as cluster, asyncio.TaskGroup() as tasks:
        streams = []

        async def start(prompt: list[int], group: str) -> Seen:
            seen = Seen()
            request = body(prompt, OUTPUT_TOKENS)
            streams.append(tasks.create_task(watch(cluster.url, request, seen, group=group, timeout=PATIENCE)))
            await until(lambda: seen.ids, PATIENCE, "a stream begins")
            return seen

        bystanders = [await start(prompt_of(-number, 2000), "b") for number in range(1, BYSTANDERS + 1)]
        for group in "ab":  # so that the gateway has seen the store deliver a context
            await watch(cluster.url, body(prompt_of("first", tokens), 1), group=group)
            await asyncio.sleep(1)
        victims = [await start(prompt_of(number, tokens), "a") for number in range(contexts)]
        await asyncio.sleep(5)  # for the gateway's next record
        planned = await _plan_loss(cluster)
        (await cluster.rank("a", 0)).kill()
        killed_at = time.monotonic()
        await asyncio.sleep(0.1)
        counts = [len(seen.times) for seen in victims]

        def are_all_back() -> bool:
            return all(len(seen.times) > count or seen.error for seen, count in zip(victims, counts, strict=True))

        await until(are_all_back, PATIENCE, "all streams are back")
        await asyncio.sleep(2)
        for stream in streams:
            stream.cancel()
    assert not [seen for seen in (*victims, *bystanders) if seen.error or seen.broken]
    back = max(seen.times[count] for seen, count in zip(victims, counts, strict=True)) - killed_at
    pauses = (end - start for seen in bystanders for start, end in pairwise(seen.times) if end > killed_at)
    return Recovery(round(back, 2), round(max(pauses), 2), planned)


async def _plan_loss(cluster: Cluster) -> float:
    _, output, errors = await cluster.cli("plan", "--lose", "group/a", "-o", "json")
    assert output, errors
    plan = json.loads(output)
    (loss,) = plan.get("items", [plan])
    return loss["status"]["seconds"]
