"""`--allow-auto-truncate` shortens a request when it arrives, and never when it is replayed."""

import asyncio
import contextlib

import aiohttp
import httpx
import pytest

from tests.support.clients.stream_client import Seen, body, come_back, until, watch
from tests.support.clusters.cluster import running

CONTEXT = 256
LONGEST_PROMPT = CONTEXT - 7
TEXT = "many words " * 5000
MESSAGES = [{"role": "user", "content": TEXT}]


async def test_auto_truncate(tmp_path):
    flags = ["--allow-auto-truncate", "--sim-decode-seconds=0.02"]
    async with (
        running(tmp_path, tp=1, sim=flags, contextLength=CONTEXT) as cluster,
        httpx.AsyncClient(base_url=cluster.url, trust_env=False, timeout=60) as http,
    ):
        for path, fields in {
            "/v1/completions": {"prompt": TEXT},
            "/v1/chat/completions": {"messages": MESSAGES},
            "/v1/messages": {"messages": MESSAGES},
            "/v1/responses": {"input": TEXT},
        }.items():
            response = await http.post(path, json={"model": "tiny", "max_tokens": 10**7, **fields})
            assert response.is_success, (path, response.text)

        ids = [10 + position % 97 for position in range(1000)]
        truncated = await watch(cluster.url, body(ids, 100))
        assert truncated.usage["prompt_tokens"] == LONGEST_PROMPT
        assert truncated.ids == (await watch(cluster.url, body(ids[:LONGEST_PROMPT], 5))).ids

        request = body(ids[:50], 10_000)
        rank = await cluster.rank("a", 0)
        assert "--allow-auto-truncate" not in rank.parent().cmdline()
        replayed = Seen()
        answers = asyncio.gather(
            watch(cluster.url, request, group="b"), watch(cluster.url, request, replayed, group="a")
        )
        await until(lambda: len(replayed.ids) > 5, 60, "the answer has begun")
        rank.kill()
        uninterrupted, _ = await answers
        assert replayed.recomputed and replayed.ids == uninterrupted.ids
        assert len(replayed.ids) == CONTEXT - 50 - 2


@pytest.mark.simulated
@pytest.mark.parametrize(("prompt_tokens", "step_seconds", "min_tokens"), [(50, 0.02, 204), (1000, 0.8, 1)])
async def test_takeover_of_truncated_request(tmp_path, prompt_tokens, step_seconds, min_tokens):
    """A prompt that was cut leaves no room for a replay, so its answer ends where it is."""
    flags = ["--allow-auto-truncate", f"--sim-decode-seconds={step_seconds}"]
    async with running(tmp_path, ["a"], tp=1, sim=flags, contextLength=CONTEXT) as cluster:
        request = body([10 + position % 97 for position in range(prompt_tokens)], 10_000)
        expected = await watch(cluster.url, request)
        resumed = Seen()
        headers = {"x-infctl-resume": "on", "x-infctl-journal": "sync"}
        answer = asyncio.create_task(watch(cluster.url, request, resumed, headers=headers))
        await until(lambda: resumed.ids, 60, "the answer has begun")
        cluster.processes["gateway"].kill()
        cluster.processes["gateway"].wait()
        with contextlib.suppress(aiohttp.ClientError):
            await answer
        await cluster.start_gateway()
        await cluster.ready("a")
        await come_back(cluster.url, resumed)
        assert len(resumed.ids) >= min_tokens and resumed.ids == expected.ids[: len(resumed.ids)]
        assert resumed.usage["prompt_tokens"] == min(prompt_tokens, LONGEST_PROMPT)
