"""A real model on the real SGLang, with every timer at its default, through the commands that a new user runs."""

import json
import os
import re
import subprocess
import sys
import time

import httpx
import pytest

from infctl.client.local.plan import sglang_python
from tests.support.needs import need

pytestmark = [pytest.mark.faults, pytest.mark.sglang, pytest.mark.timeout(1500)]

REAL = ("--engine", "sglang", "--model", "HuggingFaceTB/SmolLM2-135M-Instruct")


@pytest.fixture(scope="module")
def infctl(tmp_path_factory):
    need("" if sglang_python().exists() else "no SGLang here: make sglang builds it")
    home = tmp_path_factory.mktemp("real-model")
    env = {**os.environ, "XDG_STATE_HOME": str(home / "state"), "XDG_CONFIG_HOME": str(home / "config")}

    def run(*args):
        argv = [sys.executable, "-m", "infctl.cli.entry", *args]
        done = subprocess.run(argv, capture_output=True, text=True, timeout=1200, env=env)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    return run


def test_the_demo_streams_a_readable_chat_over_a_killed_scheduler(infctl):
    out = infctl("demo", *REAL)
    answer, _, report = out.partition("timeline")
    assert {"flour", "dough", "yeast"} & set(re.findall(r"[a-z]+", answer.lower())), answer
    assert "SIGKILL to sglang::scheduler" in report
    assert "tokens 256, lost 0, repeated 0, equal to an uninterrupted run: yes" in report


def test_no_ordinary_or_oversized_request_ends_a_launch(infctl):
    def launches():
        groups = json.loads(infctl("get", "groups", "-o", "json"))["items"]
        return [group["status"]["launch"] for group in groups if group["status"]["ready"]]

    def chat(text, **more):
        body = {"model": "demo", "messages": [{"role": "user", "content": text}], "max_tokens": 16, **more}
        return httpx.post(f"{url}/v1/chat/completions", json=body, timeout=300, trust_env=False)

    try:
        url = re.search(r"gateway\s+(\S+)", infctl("dev", "up", *REAL))[1]
        before = launches()
        penalised = chat("Name three colours.", repetition_penalty=1.05)
        assert penalised.status_code == 200 and penalised.json()["choices"][0]["message"]["content"]
        long = chat("the lease holds " * 700)
        assert long.status_code == 200 and long.json()["usage"]["prompt_tokens"] > 2000
        oversized = chat("the lease holds " * 500_000)
        assert (oversized.status_code, oversized.json()["error"]["retryable"]) == (400, False)

        deadline = time.monotonic() + 60
        while len(after := launches()) < 2 and time.monotonic() < deadline:
            time.sleep(0.5)
        assert len(before) == 2 and after == before
        events = infctl("get", "events", "-o", "json")
        assert "endpoint.published" in events and "launch.failed" not in events and "unfit" not in events
    finally:
        infctl("dev", "down")
