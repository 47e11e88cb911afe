"""One replica of real SGLang with a standby keeps its streams over crashes."""

import asyncio
import time

import openai
import pytest

from tests.support.clusters.serve import Home, serving
from tests.support.clusters.standby import try_gate_without_key
from tests.support.engines.real_engine import REAL_MODEL, fast_python, need_sglang
from tests.support.network.listeners import open_to_other_hosts

pytestmark = [pytest.mark.faults, pytest.mark.sglang, pytest.mark.long, pytest.mark.timeout(1800)]

GROUP = "smollm2-0"
DISHES = ("bread", "rice", "soup", "pasta", "pancakes", "tea", "pizza", "salad")
KILL_AT_CHUNK = 5


def wait_for_standby(home):
    deadline = time.monotonic() + 600
    while (standby := home.groups()[GROUP]["standby"])["phase"] != "waiting":
        assert standby["phase"] != "failed" and time.monotonic() < deadline, standby
        time.sleep(2)
    return standby


async def stream_answers(home, interrupt):
    """Run a stream for each dish, and call `interrupt` once all are under way."""
    chunks = {dish: [] for dish in DISHES}

    async def ask(client, dish):
        messages = [{"role": "user", "content": f"Explain in detail how to make {dish}."}]
        request = {"model": home.model, "messages": messages, "max_tokens": 32, "temperature": 0}
        async for chunk in await client.chat.completions.create(**request, stream=True):
            chunks[dish].append(chunk.choices[0].delta.content or "")
            if len(chunks[dish]) == KILL_AT_CHUNK == min(map(len, chunks.values())):
                interrupt()

    async with openai.AsyncOpenAI(base_url=f"{home.url}/v1", api_key="none", max_retries=0) as client:
        await asyncio.gather(*(ask(client, dish) for dish in DISHES))
    return {dish: "".join(texts) for dish, texts in chunks.items()}


async def test_only_replica_survives_two_kills(tmp_path):
    need_sglang()
    home = Home(tmp_path)
    python = fast_python(tmp_path / "sglang", fork=True)
    flags = ("--device", "cpu", "--dtype", "float32", "--max-total-tokens", "8192", "--python", str(python))
    with serving(home, REAL_MODEL, "--standby", *flags):
        expected = await stream_answers(home, lambda: None)
        for _ in range(2):
            standby = wait_for_standby(home)
            assert try_gate_without_key(standby["pid"]) == {401}
            assert not open_to_other_hosts(home.processes())
            assert await stream_answers(home, home.scheduler(GROUP).kill) == expected
            status = home.groups()[GROUP]
            assert (status["launch"], status["pid"]) == (standby["launch"], standby["pid"])
            assert status["startSeconds"]["weights"] > 0
    assert not home.processes()
