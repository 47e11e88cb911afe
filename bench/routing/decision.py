"""Measures the CPU time of one routing decision in a gateway: hashing, the lookup in every group, and the choice."""

import asyncio
import random
import statistics
import time
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

from infctl.domain.routing.cache.prefix import block_hashes
from infctl.domain.routing.cache.recent_prompts import RecentPrompts
from infctl.domain.routing.selection import Requirements
from infctl.store.records.cluster import EndpointRecord, Secret
from infctl_daemon.gateway.request.context import RequestContext
from infctl_daemon.gateway.scheduler.cache.conversations import Conversations
from infctl_daemon.gateway.scheduler.cache.prefix_lookup import PrefixLookup
from infctl_daemon.gateway.streams.ports import Placement
from tests.support.clusters.in_process import in_process

GROUPS = 100
LENGTHS = (8_000, 32_000, 128_000)
SHARED = 2_000  # tokens that every group has cached; one has all but the last thousand


async def decision_ms(rounds: int) -> dict[int, list[float]]:
    """Return, for each prompt length, the median of each of nine series of `rounds` decisions."""
    async with in_process() as gateway:
        table = gateway.table
        for number in range(GROUPS):
            name = f"g{number}"
            table.put_secret(name, Secret(launch=name, api_key="k"))
            record = EndpointRecord(
                group=name, pool="p", node="n", generation=1, launch=name, url="http://127.0.0.1:1", model="m",
                revision="r", tokenizer="", tokenizer_digest="t", context_length=200_000, vocab_size=128_000,
                max_running=64, max_queued=64,
            )  # fmt: skip
            table.put_endpoint(record)
            table.set_load(name, number % 7)

        conversations = Conversations(gateway.context, table)

        def decide(stream: Any) -> float:
            stream.job.blocks = None  # so that hashing counts
            began = time.thread_time()
            prompt = PrefixLookup(table, RecentPrompts(), conversations, stream)
            route: Any = table.candidates().route(Requirements("m"), table.cluster_load.load, policy=prompt.policy)
            assert prompt.choice(route.decoder).group == "g50"
            return (time.thread_time() - began) * 1000.0

        ms_by_length = {}
        for length in LENGTHS:
            ids = random.Random(length).choices(range(128_000), k=length)
            for launch, (replica,) in table.prefixes.items():
                replica.cache.add(block_hashes(ids[: -1000 if launch == "g50" else SHARED]), 0, 0.0)
            request = SimpleNamespace(model="m", extra={}, images=[])
            job = SimpleNamespace(prompt_ids=ids, prompt_tokens=len(ids), adapter="", request=request)
            job.sampling = SimpleNamespace(task="")
            stream = Mock(
                id="",
                ended=asyncio.Event(),
                job=job,
                tokens=[],
                context=gateway.context,
                caller=RequestContext(),
                target_group="",
                placement=Placement(),
            )
            ms_by_length[length] = [statistics.median(decide(stream) for _ in range(rounds)) for _ in range(9)]
        return ms_by_length
