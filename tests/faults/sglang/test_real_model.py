"""A real model on the real SGLang with default timers, through the commands that a new user runs.

Both tests warm up with torch.compile. The demo is the one test in which SGLang spawns its ranks, as it does in
production.
"""

import re

import httpx
import pytest

from tests.support.clusters.serve import Home
from tests.support.engines.real_engine import REAL_MODEL, fast_python, need_sglang

pytestmark = [pytest.mark.faults, pytest.mark.sglang, pytest.mark.timeout(1500)]


@pytest.mark.long
def test_the_demo_streams_a_readable_chat_over_a_killed_scheduler(tmp_path):
    need_sglang()
    fast_python(tmp_path, fork=False)
    arguments = ("demo", "--engine", "sglang", "--model", REAL_MODEL, "--tokens", "96", "--at", "40")
    answer, _, report = Home(tmp_path).infctl(*arguments, INFCTL_SGLANG_ENV=str(tmp_path)).partition("timeline")
    assert {"flour", "dough", "yeast"} & set(re.findall(r"[a-z]+", answer.lower())), answer
    assert "SIGKILL to sglang::scheduler" in report
    assert "tokens 96, lost 0, repeated 0, equal to an uninterrupted run: yes" in report


def test_no_ordinary_or_oversized_request_ends_a_launch(smollm):
    def launches():
        return [status["launch"] for status in smollm.wait_ready(60).values()]

    def troubles():
        return re.findall("launch.failed|unfit", smollm.infctl("get", "events", "-o", "json"))

    def chat(text, **more):
        body = {"model": smollm.model, "messages": [{"role": "user", "content": text}], "max_tokens": 16, **more}
        return httpx.post(f"{smollm.url}/v1/chat/completions", json=body, timeout=300, trust_env=False)

    before = launches(), troubles()
    penalised = chat("Name three colours.", repetition_penalty=1.05, temperature=0)
    assert penalised.status_code == 200 and penalised.json()["choices"][0]["message"]["content"]
    long = chat("the lease holds " * 700)
    assert long.status_code == 200 and long.json()["usage"]["prompt_tokens"] > 2000
    oversized = chat("the lease holds " * 500_000)
    assert (oversized.status_code, oversized.json()["error"]["retryable"]) == (400, False)
    assert len(before[0]) == 2 and (launches(), troubles()) == before
