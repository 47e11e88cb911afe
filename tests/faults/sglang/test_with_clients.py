"""Other people's clients against `infctl serve` with a real model. The last test kills a scheduler."""

import importlib.resources
import json
import subprocess

import httpx
import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.support.clients.client_libraries import need_clients, through_a_kill
from tests.support.engines.real_engine import SGLANG_PYTHON
from tests.support.processes.wait import wait_for

pytestmark = [pytest.mark.faults, pytest.mark.sglang, pytest.mark.timeout(1500)]

GROUPS = ("smollm2-0", "smollm2-1")
BACKENDS = ("sglang", "sglang-oai", "sglang-oai-chat")
# `python -m` for each run, in one interpreter because the imports take longer than the runs. 1.0.1 renamed both.
BENCHMARKS = f"""
import importlib.util, runpy, sys
common = [*sys.argv, "--dataset-name", "random-ids"]

def run(names, flags):
    sys.argv = common + flags.split()
    runpy.run_module(next(filter(importlib.util.find_spec, names)), run_name="__main__", alter_sys=True)

for backend in {BACKENDS}:
    run(
        ["sglang.benchmark.server_traffic", "sglang.bench_serving"],
        "--flush-cache --num-prompts 3 --random-input-len 16 --random-output-len 4 --random-range-ratio 1 "
        "--output-file traffic.jsonl --backend " + backend,
    )
model = "" if importlib.util.find_spec("sglang.benchmark.server_batch") else "--model-path None "
run(
    ["sglang.benchmark.server_batch", "sglang.benchmark.one_batch_server"],
    model + "--batch-size 2 --input-len 16 --output-len 4 --skip-warmup --result-filename batch.jsonl",
)
"""


@pytest.fixture
def http(smollm):
    with httpx.Client(base_url=smollm.url, timeout=300, trust_env=False) as client:
        yield client


def generate_on_each_group(http):
    """Return the cached tokens of each."""
    body = {"input_ids": [77] * 9, "sampling_params": {"max_new_tokens": 1}}
    answers = [http.post("/generate", json=body, headers={"x-infctl-group": group}) for group in GROUPS]
    return [answer.raise_for_status().json()["meta_info"]["cached_tokens"] for answer in answers]


def test_sglangs_benchmarks_run_unchanged_and_flush_every_group(smollm, http, tmp_path):
    generate_on_each_group(http)
    assert generate_on_each_group(http) == [8, 8]
    # server_batch imports this, but only SGLang's `test` extra installs it
    (tmp_path / "tabulate").symlink_to(importlib.resources.files("tabulate"))
    argv = [SGLANG_PYTHON, "-c", BENCHMARKS, "--base-url", smollm.url]
    env = smollm.env | {"HF_HUB_OFFLINE": "1"}
    process = subprocess.run(argv, env=env, cwd=tmp_path, capture_output=True, text=True)
    assert process.returncode == 0, process.stdout + process.stderr
    runs = [json.loads(line) for line in (tmp_path / "traffic.jsonl").read_text().splitlines()]
    assert [(run["backend"], run["completed"], run["total_output_tokens"]) for run in runs] == [
        (backend, 3, 12) for backend in BACKENDS
    ]
    batch = json.loads((tmp_path / "batch.jsonl").read_text())
    assert batch["batch_size"] == 2 and batch["last_gen_throughput"] >= 0  # from /server_info
    assert generate_on_each_group(http) == [0, 0]


def test_the_metrics_have_every_group(http):
    def find_groups():
        families = list(text_string_to_metric_families(http.get("/metrics").text))
        assert len({family.name for family in families}) == len(families)
        samples = [sample for family in families for sample in family.samples]
        return {
            sample.labels["group"] for sample in samples if sample.name == "sglang:e2e_request_latency_seconds_bucket"
        }

    generate_on_each_group(http)
    wait_for(lambda: find_groups() == set(GROUPS))  # on a busy machine, an engine may miss a scrape


def test_every_group_writes_its_own_profile(http, tmp_path):
    settings = {"output_dir": str(tmp_path), "profile_id": "run", "activities": ["CPU"], "with_stack": False}
    http.post("/start_profile", json=settings).raise_for_status()
    try:
        generate_on_each_group(http)
    finally:
        http.post("/stop_profile").raise_for_status()
    assert {path.name for path in tmp_path.iterdir()} == {f"run-{group}-TP-0.trace.json.gz" for group in GROUPS}


def test_a_request_that_the_engines_cannot_follow_names_them_and_does_no_harm(http):
    assert http.post("/start_expert_distribution_record").status_code == 400
    assert "failed on 2 of 2 groups" in http.post("/stop_profile").text
    assert http.post("/flush_cache?timeout=120").status_code == 200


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
