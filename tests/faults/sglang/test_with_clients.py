"""Other people's clients against `infctl serve` with a real model. The last test kills a scheduler."""

import json
import subprocess

import httpx
import pytest

from tests.support.clients.client_libraries import need_clients, through_a_kill
from tests.support.engines.real_engine import SGLANG_PYTHON

pytestmark = [pytest.mark.faults, pytest.mark.sglang, pytest.mark.timeout(1500)]

BACKENDS = ("sglang", "sglang-oai", "sglang-oai-chat")
# `python -m` for each backend, in one interpreter because the imports take longer than the runs. 1.0.1 renamed it.
BENCHMARK = f"""
import importlib.util, runpy, sys
module = next(filter(importlib.util.find_spec, ["sglang.bench_serving", "sglang.benchmark.server_traffic"]))
words = sys.argv
for backend in {BACKENDS}:
    sys.argv = [*words, "--backend", backend]
    runpy.run_module(module, run_name="__main__", alter_sys=True)
"""


def test_sglangs_benchmark_runs_with_each_backend(smollm):
    results = smollm.folder / "benchmark.jsonl"
    arguments = [
        "--base-url",
        smollm.url,
        "--dataset-name",
        "random-ids",
        "--num-prompts",
        "3",
        "--output-file",
        results,
    ]
    arguments += ["--random-input-len", "16", "--random-output-len", "4", "--random-range-ratio", "1"]
    env = smollm.env | {"HF_HUB_OFFLINE": "1"}
    process = subprocess.run([SGLANG_PYTHON, "-c", BENCHMARK, *arguments], env=env, capture_output=True, text=True)
    assert process.returncode == 0, process.stdout + process.stderr
    runs = [json.loads(line) for line in results.read_text().splitlines()]
    assert [(run["backend"], run["completed"], run["total_output_tokens"]) for run in runs] == [
        (backend, 3, 12) for backend in BACKENDS
    ]


@pytest.mark.long
async def test_every_library_gets_the_uninterrupted_text_over_a_killed_scheduler(smollm):
    need_clients()
    prompts = {"text": "Explain in detail how to bake bread.", "parse": "Describe Paris."}
    job = {"model": smollm.model, "max_tokens": 64}
    async with httpx.AsyncClient(timeout=300, trust_env=False) as http:
        body = {**job, "temperature": 0, "messages": [{"role": "user", "content": prompts["text"]}]}
        (choice,) = (await http.post(f"{smollm.url}/v1/chat/completions", json=body)).json()["choices"]
    (gateway,) = json.loads(smollm.infctl("get", "gateways", "-o", "json"))["items"]
    job |= {"url": smollm.url, "prompts": prompts, "pattern": "^[a-z ]{200}$"}  # long enough to outlast the kill
    kill = smollm.scheduler("smollm2-0").kill
    outcomes = await through_a_kill(job, admin=gateway["status"]["admin"], group="smollm2-0", kill=kill, after=4)

    for provider in ("openai", "anthropic"):
        assert outcomes.pop(f"litellm {provider}, too long")["error"] == "ContextWindowExceededError"
    parsed = outcomes.pop("openai, parse")
    assert len(parsed.get("text", "")) == 200, parsed
    assert choice["finish_reason"] == "length" and len(outcomes) == 10
    assert outcomes == {name: {"text": choice["message"]["content"], "calls": []} for name in outcomes}
