"""Multiple choices, log probabilities and echo: each choice fails over independently."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import aiohttp
import pytest
import pytest_asyncio

from infctl.store.records.cluster import StreamRecord
from tests.support.clients.choices_client import Choices, listen
from tests.support.clients.frames import aiter_frames
from tests.support.clients.stream_client import PATIENCE, Seen, body, until, watch
from tests.support.clusters.cluster import Cluster, running

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(240)]

FAST_RESTART = {"restart": {"firstDelaySeconds": 0.3, "maxDelaySeconds": 0.3, "attempts": 1000}}
TOKENS = 300  # six seconds: an answer is still in its middle when a machine that stood still gets to the kill
PROMPTS = ["The worker", "A gateway counts", "One lease"]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    folder = tmp_path_factory.mktemp("cluster")
    async with running(folder, sim=("--sim-decode-seconds", "0.02"), **FAST_RESTART) as cluster:
        yield cluster


@pytest_asyncio.fixture(loop_scope="module")
async def cluster(shared: Cluster) -> AsyncIterator[Cluster]:
    await shared.healthy("a", "b")
    yield shared


async def post(cluster: Cluster, path: str, data: dict[str, Any]) -> tuple[int, Any, dict[str, str]]:
    limit = aiohttp.ClientTimeout(total=30)
    async with aiohttp.ClientSession(timeout=limit) as http, http.post(cluster.url + path, json=data) as answer:
        return answer.status, await answer.json(), dict(answer.headers)


async def run_alone(cluster: Cluster, prompt: str, tokens: int, **more: Any) -> Seen:
    seen = await watch(cluster.url, body(prompt, tokens, **more), group="b")
    assert seen.error is None and seen.done
    return seen


async def test_every_answer_of_a_request_survives_a_killed_rank(cluster: Cluster) -> None:
    expected = await asyncio.gather(*(run_alone(cluster, prompt, TOKENS) for prompt in PROMPTS))
    rank = await cluster.rank("a", 1)
    choices = Choices()
    task = asyncio.create_task(listen(cluster.url, body(PROMPTS, TOKENS, n=2, logprobs=1), 6, choices, group="a"))  # type: ignore[arg-type]
    await until(lambda: len(choices.ids) == 6 and min(map(len, choices.ids.values())) >= 30, 20, "30 tokens each")
    rank.kill()
    await task
    assert choices.error is None and choices.broken == [] and choices.done
    assert len(choices.response_ids) == 1 and choices.headers["x-infctl-recovery"].startswith("continuable")
    for number in range(6):
        whole = expected[number // 2]
        assert choices.ids[number] == whole.ids
        assert choices.text[number] == whole.text and choices.finish[number] == "length"
        assert len(choices.logprobs_of(number, "token_logprobs")) == TOKENS
    prompts = sum(whole.usage["prompt_tokens"] for whole in expected)  # type: ignore[index]
    assert choices.usage == {
        "prompt_tokens": prompts,
        "completion_tokens": 6 * TOKENS,
        "total_tokens": prompts + 6 * TOKENS,
        "completion_tokens_details": {"reasoning_tokens": 0},
        "reasoning_tokens": 0,
    }
    parent = choices.headers["x-infctl-request-id"]
    for n in range(6):
        record = await until(
            lambda n=n: read_completed_record(cluster, f"{parent}{n:02x}"), 20, "the record of its end"
        )
        assert (record.migrations, record.group) == (1, "b")


async def read_completed_record(cluster: Cluster, stream: str) -> StreamRecord | None:
    record = await cluster.stream(stream)
    return record if record is not None and record.state == "COMPLETED" else None


async def test_logprobs_survive_a_killed_rank(cluster: Cluster) -> None:
    whole = await listen(cluster.url, body(PROMPTS[0], 80, logprobs=2), 1, group="b")
    choices = Choices()
    task = asyncio.create_task(listen(cluster.url, body(PROMPTS[0], 80, logprobs=2), 1, choices, group="a"))
    await until(lambda: len(choices.ids[0]) >= 30, 20, "30 tokens")
    (await cluster.rank("a", 0)).kill()
    await task
    assert choices.error is None and choices.broken == [] and choices.ids[0] == whole.ids[0]
    for name in ("tokens", "token_logprobs", "top_logprobs", "text_offset"):
        assert choices.logprobs_of(0, name) == whole.logprobs_of(0, name), name
    offsets = choices.logprobs_of(0, "text_offset")
    assert offsets == sorted(offsets) and offsets[0] == 0
    assert all(max(top.values()) <= 0 for top in choices.logprobs_of(0, "top_logprobs"))


async def test_generate_logprobs_survive_a_killed_rank(cluster: Cluster) -> None:
    request = {
        "text": PROMPTS[0],
        "sampling_params": {"max_new_tokens": 200, "temperature": 0, "ignore_eos": True},
        "return_logprob": True,
        "logprob_start_len": 0,
        "top_logprobs_num": 2,
    }
    _, whole, _ = await post(cluster, "/generate", request)
    rank = await cluster.rank("a", 1)
    frames = []
    async with (
        aiohttp.ClientSession(read_bufsize=2**20) as http,
        http.post(
            f"{cluster.url}/generate", json={**request, "stream": True}, headers={"x-infctl-group": "a"}
        ) as answer,
    ):
        async for frame in aiter_frames(answer.content):
            frames.append(frame)
            if len(frames) == 5:
                rank.kill()
    last = frames[-1]
    assert (
        await until(lambda: read_completed_record(cluster, last["meta_info"]["id"]), 20, "its record")
    ).migrations == 1
    assert last["output_ids"] == whole["output_ids"]
    for name in ("output_token_logprobs", "output_top_logprobs", "input_token_logprobs", "input_top_logprobs"):
        assert last["meta_info"][name] == whole["meta_info"][name], name
    assert len(last["meta_info"]["output_token_logprobs"]) == 200


async def test_a_native_batch_answers_as_the_engine_would(cluster: Cluster) -> None:
    request = {"text": PROMPTS[:2], "sampling_params": {"max_new_tokens": 6, "temperature": 0, "n": 2}}
    status, answers, headers = await post(cluster, "/generate", request)
    assert status == 200 and [a["index"] for a in answers] == [0, 1, 2, 3]
    for number, answer in enumerate(answers):
        single_request = {"text": PROMPTS[number // 2], "sampling_params": {"max_new_tokens": 6, "temperature": 0}}
        _, single, _ = await post(cluster, "/generate", single_request)
        assert answer["output_ids"] == single["output_ids"] and answer["text"] == single["text"]
        assert answer["meta_info"]["id"] == f"{headers['x-infctl-request-id']}{number:02x}"


async def test_an_echoed_prompt_comes_with_its_own_log_probabilities(cluster: Cluster) -> None:
    request = {"model": "tiny", "prompt": PROMPTS[0], "max_tokens": 3, "temperature": 0, "echo": True, "logprobs": 1}
    _, whole, _ = await post(cluster, "/v1/completions", request)
    (choice,) = whole["choices"]
    logprobs = choice["logprobs"]
    assert choice["text"].startswith(PROMPTS[0])
    assert len(logprobs["tokens"]) == whole["usage"]["prompt_tokens"] + 3
    assert logprobs["token_logprobs"][0] is None and all(v <= 0 for v in logprobs["token_logprobs"][1:])
    for token, offset in zip(logprobs["tokens"], logprobs["text_offset"], strict=True):
        assert "\ufffd" in token or choice["text"][offset : offset + len(token)] == token
    choices = await listen(cluster.url, {**request, "stream": True, "return_token_ids": True}, 1)
    assert choices.text[0] == choice["text"] and choices.broken == []
    assert choices.logprobs_of(0, "token_logprobs") == logprobs["token_logprobs"]
    _, scored, _ = await post(cluster, "/v1/completions", {**request, "max_tokens": 0})
    (only,) = scored["choices"]
    assert only["text"] == PROMPTS[0] and only["finish_reason"] == "length"
    assert only["logprobs"]["token_logprobs"] == logprobs["token_logprobs"][: len(logprobs["tokens"]) - 3]
    assert scored["usage"]["completion_tokens"] == 0


async def test_best_of_ranks_by_mean_logprob(cluster: Cluster) -> None:
    request = {"model": "tiny", "prompt": PROMPTS[0], "max_tokens": 8, "temperature": 1, "best_of": 5, "n": 2}
    _, whole, _ = await post(cluster, "/v1/completions", {**request, "logprobs": 0, "ignore_eos": True})
    assert [c["index"] for c in whole["choices"]] == [0, 1]
    means = [sum(c["logprobs"]["token_logprobs"]) / 8 for c in whole["choices"]]
    assert means[0] >= means[1] and whole["usage"]["completion_tokens"] == 40


async def test_a_cancelled_request_ends_all_its_answers(cluster: Cluster) -> None:
    choices = Choices()
    task = asyncio.create_task(listen(cluster.url, body(PROMPTS, 2000, n=2), 6, choices))  # type: ignore[arg-type]
    await until(lambda: len(choices.ids) == 6, 20, "all speak")
    parent = choices.headers["x-infctl-request-id"]
    async with aiohttp.ClientSession() as http, http.delete(f"{cluster.url}/v1/streams/{parent}") as answer:
        assert answer.status == 200 and (await answer.json())["id"] == parent
    await asyncio.wait_for(task, PATIENCE)
    assert choices.error and choices.error["type"] == "cancelled" and not choices.done and choices.broken == []
    await until(lambda: is_idle(cluster), 10, "no engine works on it any more")


async def is_idle(cluster: Cluster) -> bool:
    launches = await cluster.get(cluster.admin + "/v1/launches")
    return all(launch.get("running", 0) == 0 for launch in launches.values())  # type: ignore[attr-defined]


async def test_unrecoverable_choice_fails_the_request(cluster: Cluster) -> None:
    choices = Choices()
    request = body(PROMPTS, 2000, watermark={"enabled": True})  # type: ignore[arg-type]
    task = asyncio.create_task(listen(cluster.url, request, 3, choices, group="a"))
    await until(lambda: len(choices.ids) == 3, 20, "all speak")
    assert choices.headers["x-infctl-recovery"] == "none; reason=watermark"
    (await cluster.rank("a", 1)).kill()
    await asyncio.wait_for(task, PATIENCE)
    assert choices.error and choices.error["type"] == "not_recoverable" and not choices.done
