"""What the plugin does to a relayed request before SGLang's scheduler gets it."""

import asyncio
import sys
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

import pytest

from infctl_daemon.gateway.upstream.request import cache_salt
from infctl_engine.relay_guard import Guard
from infctl_engine.relay_protocol import RelayRequest


@dataclass
class Generation:
    text: Any = "a"
    input_ids: Any = None
    sampling_params: Any = None
    cache_salt: Any = None
    lora_path: Any = None
    token_ids_logprob: Any = None
    stream: bool = False

    def normalize_batch_and_arguments(self):
        self.batch_size = len(self.text)

    def __getitem__(self, number):
        return Generation(self.text[number])


@pytest.fixture
def guard(monkeypatch):
    monkeypatch.setitem(sys.modules, "sglang.srt.managers.io_struct", SimpleNamespace(GenerateReqInput=Generation))
    request = RelayRequest(
        route="", query="", content_type="", body=b"", vocab_size=10, max_batch=2, max_choices=4, deterministic=True,
        cache_salt="weights", adapter="tuned",
    )  # fmt: skip
    return Guard(request)


async def run(guard, inputs, *, is_generation=True, finish_reason=None):
    queue = []

    async def generate(prompt):
        queue.append(prompt)
        await asyncio.sleep(0)
        assert len(queue) <= 2
        queue.remove(prompt)
        counts = {"prompt_tokens": 3, "completion_tokens": 2}
        yield {"meta_info": {"id": prompt.text, "finish_reason": finish_reason, **counts}}

    return [output async for output in guard.run(SimpleNamespace(is_generation=is_generation), inputs, generate)]


async def test_an_embedding_model_gets_no_generation(guard):
    with pytest.raises(ValueError, match="does not generate"):
        await run(guard, Generation(), is_generation=False)


@pytest.mark.parametrize(
    "sampling",
    [
        {"n": 3},
        {"min_p": 0.1},
        {"stop_token_ids": [10]},
        {"top_k": 0.5},
        {"logit_bias": {"5": "nan"}},
        {"temperature": 10**30},
    ],
)
async def test_dangerous_sampling_is_refused(guard, sampling):
    with pytest.raises(ValueError, match=r"must be|deterministic|vocabulary"):
        await run(guard, Generation(["a", "b"], sampling_params=sampling))


@pytest.mark.parametrize("ids", [0, [[1], 0], [[1], ""], [[1], [10]]])
async def test_dangerous_token_ids_are_refused(guard, ids):
    with pytest.raises(ValueError, match="token id"):
        await run(guard, Generation(["a", "b"], token_ids_logprob=ids))


@pytest.mark.parametrize("salt", [None, "mine"])
async def test_salt_and_adapter_are_as_on_other_routes(guard, salt):
    inputs = Generation(cache_salt=salt)
    await run(guard, inputs)
    assert (inputs.cache_salt, inputs.lora_path) == (cache_salt("weights", {"cache_salt": salt}), "tuned")


async def test_a_batch_keeps_its_order_and_leaves_room_in_the_queue(guard):
    (results,) = await run(guard, Generation(list("abcde")))
    assert [result["meta_info"]["id"] for result in results] == list("abcde")
    assert (guard.prompt_tokens, guard.output_tokens) == (15, 10)


async def test_a_full_queue_is_no_answer(guard):
    with pytest.raises(ValueError, match="aborted"):
        await run(guard, Generation(), finish_reason={"type": "abort", "status_code": 503})
    assert guard.is_shed
