"""Long answers move few bytes, and clients of /generate get the frames that their group is set to."""

import asyncio

import aiohttp
import httpx
import psutil
import pytest

from infctl.sdk import AsyncClient
from infctl_daemon.engine.sim.model import write_model
from tests.support.clients.frames import aiter_frames
from tests.support.clusters.cluster import running

pytestmark = pytest.mark.faults

SAMPLING = {"temperature": 0, "ignore_eos": True, "max_new_tokens": 400}
GENERATE = {"text": "The worker", "sampling_params": SAMPLING, "return_logprob": True}


async def events(cluster, path, body, group="a"):
    async with (
        aiohttp.ClientSession(headers={"x-infctl-group": group}, raise_for_status=True, read_bufsize=2**22) as http,
        http.post(cluster.url + path, json={"model": "tiny", "stream": True, **body}) as response,
    ):
        async for frame in aiter_frames(response.content):
            yield frame


async def through_a_kill(cluster, path, body, group):
    rank = await cluster.rank(group, 0)
    received = []
    async for event in events(cluster, path, body, group):
        received.append(event)
        if len(received) == 5:
            rank.kill()
    return received


async def whole(cluster, path, body):
    async with httpx.AsyncClient(timeout=120, trust_env=False) as http:
        return (await http.post(cluster.url + path, json={"model": "tiny", **body})).raise_for_status().json()


@pytest.mark.long
async def test_the_gateway_reads_a_few_megabytes_for_a_long_answer(tmp_path):
    write_model(tmp_path / "model", context=32768)
    async with running(tmp_path, ["a"], tp=1, sim=("--sim-decode-seconds", "0.0001")) as cluster:
        gateway = psutil.Process(cluster.processes["gateway"].pid)
        for fields in ({"max_tokens": 20_000}, {"max_tokens": 4_000, "logprobs": 5}):
            body = {"prompt": "The worker", "ignore_eos": True, "stream_options": {"include_usage": True}, **fields}
            before = gateway.io_counters().read_chars
            *_, last = [event async for event in events(cluster, "/v1/completions", body)]
            assert last["usage"]["completion_tokens"] == fields["max_tokens"]
            assert fields["max_tokens"] < gateway.io_counters().read_chars - before < 5e6


async def test_incremental_streaming_output_adds_up_through_a_kill(tmp_path):
    sim = ("--sim-decode-seconds", "0.01", "--incremental-streaming-output")
    async with running(tmp_path, tp=1, sim=sim) as cluster, AsyncClient([cluster.url]) as client:

        async def through_the_sdk():
            return "".join([chunk.text async for chunk in client.generate(**GENERATE)])

        frames = await through_a_kill(cluster, "/generate", GENERATE, "a")
        expected, sdk_text = await asyncio.gather(whole(cluster, "/generate", GENERATE), through_the_sdk())
    assert "".join(frame["text"] for frame in frames) == sdk_text == expected["text"]
    assert [token for frame in frames for token in frame["output_ids"]] == expected["output_ids"]
    logprobs = [entry for frame in frames for entry in frame["meta_info"]["output_token_logprobs"]]
    assert logprobs == expected["meta_info"]["output_token_logprobs"]
    assert frames[-1]["meta_info"]["completion_tokens"] == SAMPLING["max_new_tokens"]


async def test_a_chat_fails_over_between_groups_with_and_without_the_plugin(tmp_path):
    sim = ("--sim-decode-seconds", "0.01", "--sim-recite", "--reasoning-parser", "qwen3")
    thought = "The worker died, so the next one goes on. " * 20
    chat = {"messages": [{"role": "user", "content": f"Say exactly: <think>{thought}</think>Done."}]}
    chat["stream_options"] = {"include_usage": True}
    async with running(tmp_path, tp=1, sim=sim, own={"b": ("--sim-plugin", "missing")}) as cluster:
        for group in ("a", "b"):
            await cluster.healthy("a", "b")
            *chunks, last = await through_a_kill(cluster, "/v1/chat/completions", chat, group)
            deltas = [chunk["choices"][0]["delta"] for chunk in chunks]
            assert "".join(delta["reasoning_content"] or "" for delta in deltas) == thought
            assert "".join(delta.get("content", "") for delta in deltas) == "Done."
            assert last["usage"]["infctl"]["recomputed_tokens"]
