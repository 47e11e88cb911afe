"""Two real models share room for one replica, under the `openai` client without retries."""

import asyncio
import signal

import openai
import pytest

from tests.support.clusters.sleeping_models import wait_for_state
from tests.support.clusters.templated import templated
from tests.support.engines.real_engine import REAL_MODEL, fast_python, need_sglang

pytestmark = [pytest.mark.faults, pytest.mark.sglang, pytest.mark.long, pytest.mark.timeout(3000)]

MODELS = (REAL_MODEL, "HuggingFaceTB/SmolLM2-360M-Instruct")
QUESTION = [{"role": "user", "content": "What is the capital of France?"}]


async def test_no_request_fails_although_the_leader_dies_in_a_swap(tmp_path):
    need_sglang()
    flags = ["--python", str(fast_python(tmp_path / "sglang", fork=True)), "--device", "cpu", "--dtype", "float32"]
    flags += ["--max-total-tokens", "2048", "--gpus", "0", "--min", "0"]
    async with templated(tmp_path, nodes=1) as cluster:
        cluster.env["TORCHDYNAMO_DISABLE"] = "1"
        for model in MODELS:
            code, out, err = await cluster.cli("deploy", model, *flags, timeout=1200)
            print(err, out)
            assert code == 0

        async def ask(model):
            async with openai.AsyncOpenAI(base_url=f"{cluster.url}/v1", api_key="none", max_retries=0) as client:
                reply = await client.chat.completions.create(
                    model=model, messages=QUESTION, max_tokens=12, temperature=0
                )
            assert "Paris" in reply.choices[0].message.content
            assert [group.model_path for group in (await cluster.groups()).values()] == [model]

        await ask(MODELS[0])
        request = asyncio.create_task(ask(MODELS[1]))
        await wait_for_state(cluster, "smollm2-135m-instruct", "asleep", seconds=600)  # its stay is as long as its load
        leader = cluster.daemons["n1"]
        leader.signal(signal.SIGKILL)
        await leader.ended()
        leader.start()
        await request
