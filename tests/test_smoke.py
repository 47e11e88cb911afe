"""The end-to-end test of `make test`: real processes, started as users start them, and one killed rank."""

import asyncio

import pytest

from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import running

pytestmark = [pytest.mark.faults, pytest.mark.cold_start]

TOKENS = 300  # six seconds, so that the kill lands in mid-stream on a busy machine too


async def test_a_stream_survives_a_killed_rank_and_the_group_restarts(tmp_path):
    async with running(tmp_path, sim=("--sim-decode-seconds", "0.02")) as cluster:
        before = await cluster.endpoint("a")
        rank = await cluster.rank("a", 1)
        seen = Seen()
        streams = asyncio.gather(
            watch(cluster.url, body(tokens=TOKENS), seen, group="a"), watch(cluster.url, body(tokens=TOKENS), group="b")
        )
        await until(lambda: len(seen.ids) >= 40, 20, "40 tokens")
        rank.kill()
        _, expected = await streams

        assert (seen.error, seen.broken, seen.done, len(seen.response_ids)) == (None, [], True, 1)
        assert (seen.ids, seen.text, seen.usage) == (expected.ids, expected.text, expected.usage)
        assert len(seen.ids) == TOKENS and seen.recomputed >= seen.usage["prompt_tokens"] + 40

        async def completed():
            record = await cluster.stream(seen.stream)
            return record if record and record.state == "COMPLETED" else None

        record = await until(completed, 20, "the stream is recorded as completed")
        assert (record.group, record.migrations) == ("b", 1)
        (after,) = await cluster.ready("a", above=before.generation)
        assert after.launch != before.launch and after.generation == before.generation + 1
