"""SGLang's flags and large requests through `infctl serve`, on the simulated engine."""

import asyncio
import json

import httpx
import pytest
from tokenizers import Tokenizer, normalizers

from infctl_daemon.engine.sim.model import write_model
from tests.support.clusters.serve import Home, serving
from tests.support.fakes.hub import hub_serving

pytestmark = [pytest.mark.faults, pytest.mark.timeout(400)]

CHAT = {"messages": [{"role": "user", "content": "The worker"}], "max_tokens": 4}
PREFERRED = {"max_new_tokens": 3, "logit_bias": {"300": 1000}}


def write_lowercase_tokenizer(folder):
    write_model(folder / "model")
    tokenizer = Tokenizer.from_file(str(folder / "model/tokenizer.json"))
    tokenizer.normalizer = normalizers.Lowercase()
    (folder / "lower").mkdir()
    tokenizer.save(str(folder / "lower/tokenizer.json"))
    return folder / "lower"


def assert_case_is_ignored(client):
    """The gateway tokenises a prompt, and the engine a chat."""
    for make_body in (lambda text: {"prompt": text}, lambda text: {"messages": [{"role": "user", "content": text}]}):
        upper, lower = (client.post("/tokenize", json=make_body(text)).json() for text in ("WORKER", "worker"))
        assert upper["tokens"] == lower["tokens"]


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    home = Home(tmp_path_factory.mktemp("home"))
    write_lowercase_tokenizer(home.folder)
    flags = ["--tokenizer-path", "lower", "--preferred-sampling-params", json.dumps(PREFERRED)]
    flags += ["--stream-response-default-include-usage", "--enable-response-store", "--tool-server=demo"]
    flags += ["--max-running-requests=32", "--max-queued-requests=32"]
    with (
        serving(home, "model", "--engine=sim", *flags) as started,
        httpx.Client(base_url=home.url, timeout=120, trust_env=False) as client,
    ):
        assert "--tool-server has no effect" in started.stdout + started.stderr
        yield client


def test_streams_have_usage_by_default(client):
    assert "total_tokens" in client.post("/v1/chat/completions", json=CHAT | {"stream": True}).text


def test_preferred_parameters_yield_to_the_request(client):
    assert client.post("/generate", json={"text": "The"}).json()["output_ids"] == [300] * 3
    shorter = {"text": "The", "sampling_params": {"max_new_tokens": 2}}
    assert client.post("/generate", json=shorter).json()["output_ids"] == [300] * 2
    assert client.get("/model_info").json()["preferred_sampling_params"] == PREFERRED


def test_responses_are_stored(client):
    response = client.post("/v1/responses", json={"input": "The", "max_output_tokens": 2, "unheard_of": 1})
    assert response.headers["x-infctl-ignored"] == "unheard_of"
    assert client.get(f"/v1/responses/{response.json()['id']}").json()["output"] == response.json()["output"]


def test_a_logit_processor_needs_the_flag(client):
    response = client.post("/generate", json={"text": "The", "custom_logit_processor": "code"})
    assert response.status_code == 400 and "--enable-custom-logit-processor" in response.text


def test_a_batch_may_be_larger_than_the_pool(client):
    prompts = [f"worker {number}:" for number in range(300)]
    response = client.post("/v1/completions", json={"prompt": prompts, "max_tokens": 2, "echo": True})
    assert [choice["text"].partition(":")[0] + ":" for choice in response.json()["choices"]] == prompts


def test_a_large_batch_can_be_cancelled(client):
    body = {"prompt": ["The"] * 300, "max_tokens": 2000, "ignore_eos": True, "stream": True}
    with client.stream("POST", "/v1/completions", json=body) as response:
        assert client.delete(f"/v1/streams/{response.headers['x-infctl-request-id']}").status_code == 200
        assert b"cancelled" in response.read()


def test_many_alternatives_and_large_cookies(client):
    body = CHAT | {"logprobs": True, "top_logprobs": 100}
    response = client.post("/v1/chat/completions", json=body, headers={"cookie": "a=" + "b" * 12_000})
    assert len(response.json()["choices"][0]["logprobs"]["content"][0]["top_logprobs"]) == 100


def test_a_tokenizer_from_another_folder(client):
    assert_case_is_ignored(client)


async def test_a_tokenizer_from_the_hub_and_other_limits(tmp_path):
    (tmp_path / "limits.yaml").write_text("{maxChoices: 2, maxTopLogprobs: 300, connections: {maxHeaderBytes: 50000}}")

    def use(home):
        with (
            serving(home, "model", "--engine=sim", "--tokenizer-path=org/lower", "--gateway-limits=limits.yaml"),
            httpx.Client(base_url=home.url, timeout=120, trust_env=False) as client,
        ):
            assert_case_is_ignored(client)
            body = {"prompt": "The", "max_tokens": 1, "logprobs": 300}
            assert client.post("/v1/completions", json=body, headers={"cookie": "b" * 40_000}).status_code == 200
            assert "maxChoices" in client.post("/v1/completions", json=body | {"n": 3}).text

    async with hub_serving("org/lower") as hub:
        hub.push(write_lowercase_tokenizer(tmp_path), {"tokenizer_config.json": b"{}", "model.safetensors": b"x"})
        home = Home(tmp_path, HF_ENDPOINT=hub.url, HF_HOME=str(tmp_path / "hf"), HF_HUB_OFFLINE="0")
        await asyncio.to_thread(use, home)
    assert sorted(hub.sent) == ["tokenizer.json", "tokenizer_config.json"]
