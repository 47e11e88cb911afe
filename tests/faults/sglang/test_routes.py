"""Every route of the installed SGLang works through the gateway, or has a reason in the manual's table."""

import json
import re
import time
from pathlib import Path

import httpx
import psutil
import pytest
import yaml

from infctl.domain.engine.flags import value_of
from tests.support.engines.real_engine import SGLANG_PYTHON
from tests.support.not_served import has_reason

pytestmark = [pytest.mark.faults, pytest.mark.sglang, pytest.mark.timeout(1500)]
OPENAPI = Path(__file__).parents[3] / "docs/reference/openapi.yaml"
PROMPT = "The capital of France is"
MESSAGES = [{"role": "user", "content": "Name a colour."}]
OLLAMA = {"model": "any", "options": {"temperature": 0, "num_predict": 3}}
GREEDY = {"temperature": 0, "max_new_tokens": 3}
SCORE = {"query": PROMPT, "items": [" Paris", " Rome"], "label_token_ids": [30, 28], "apply_softmax": True}
EXAMPLES = [
    ("/api/chat", OLLAMA | {"messages": MESSAGES, "stream": False}),
    ("/api/generate", OLLAMA | {"prompt": PROMPT, "stream": False}),
    ("/invocations", {"messages": MESSAGES, "temperature": 0, "max_tokens": 3}),
    ("/invocations", {"messages": MESSAGES, "temperature": 0, "max_tokens": 3, "stream": True}),
    ("/vertex_generate", {"instances": [{"text": PROMPT}], "parameters": {"sampling_params": GREEDY}}),
    ("/separate_reasoning", {"text": "<think>a</think>b", "reasoning_parser": "qwen3"}),
]


@pytest.fixture
def gateway(smollm):
    with httpx.Client(base_url=smollm.url, trust_env=False, timeout=300) as http:
        yield http


@pytest.fixture
def engine(smollm):
    """The first group's engine, with the key that relayed requests carry."""
    argv = psutil.Process(smollm.groups()["smollm2-0"]["pid"]).cmdline()
    key = yaml.safe_load(Path(value_of(argv, "--config")).read_text())["api-key"]
    url = f"http://127.0.0.1:{value_of(argv, '--port')}"
    with httpx.Client(base_url=url, headers={"authorization": f"Bearer {key}"}, trust_env=False, timeout=300) as http:
        yield http


def routes_of(openapi):
    paths = openapi["paths"].items()
    return {(method.upper(), re.sub("{.*?}", "x", path)) for path, methods in paths for method in methods}


def list_routes(engine):
    """The schema lacks hidden routes and WebSockets, and the table of levels also has those of other servers."""
    routes = routes_of(engine.get("/openapi.json").json())
    source = next(Path(SGLANG_PYTHON).parents[1].glob("lib/*/site-packages/sglang/srt"))
    levels = source / "utils/auth_levels.json"  # since 1.0
    for path in json.loads(levels.read_text()) if levels.exists() else ():
        if "{" not in path and (allowed := engine.options(path).headers.get("allow")):
            routes |= {(method, path) for method in allowed.split(", ")}
    sockets = re.findall(r'\.websocket\("(.+?)"', (source / "entrypoints/http_server.py").read_text())
    return sorted({route for route in routes if route[0] != "HEAD"} | {("GET", path) for path in sockets})


def test_every_route_works_or_has_a_reason(gateway, engine, subtests):
    own_routes = routes_of(yaml.safe_load(OPENAPI.read_text()))  # they have tests of their own
    routes = list_routes(engine)
    assert ("POST", "/v1/score") in routes
    for method, path in routes:
        with subtests.test(f"{method} {path}"):
            if (method, path) in own_routes:
                assert not has_reason("route", path)
                continue
            response = gateway.request(method, path, json={})
            if has_reason("route", path):
                assert response.status_code == 404
                assert re.search("is not served: .*; .*(use|send) ", response.json()["error"]["message"])
            else:
                assert response.headers.get("x-infctl-recovery") == "restart-only; reason=relay", response.text
                assert response.status_code == engine.request(method, path, json={}).status_code


def text_of(response):
    assert response.status_code == 200, response.text
    return "".join(re.findall(r'"(?:content|response|text)": ?"(.*?)"', response.text))


def test_relayed_answers_equal_the_engines(gateway, engine):
    for path, body in EXAMPLES:
        reference = engine.post(path, json=body)
        response = gateway.post(path, json=body)
        assert text_of(response) == text_of(reference) != ""
        assert response.headers["content-type"] == reference.headers["content-type"]
        contract = "restart-only" if "content-length" in reference.headers else "none"
        assert response.headers["x-infctl-recovery"] == f"{contract}; reason=relay"

    # SGLang leaves the text out of the last line, and how much that is depends on timing.
    body = OLLAMA | {"messages": MESSAGES}
    streamed = gateway.post("/api/chat", json=body)
    assert streamed.headers["content-type"] == "application/x-ndjson"
    assert json.loads(streamed.text.splitlines()[-1])["done"]
    assert text_of(engine.post("/api/chat", json=body | {"stream": False})).startswith(text_of(streamed))

    form = {"files": {"file": ("a.wav", b"[" * 1000)}, "data": {"response_format": "other"}}
    response = gateway.post("/v1/audio/transcriptions", **form)
    assert "verbose_json" in response.text
    assert response.text == engine.post("/v1/audio/transcriptions", **form).text


def test_a_large_batch_runs_in_turns(gateway, engine):
    expected = [pytest.approx(scores, abs=1e-3) for scores in engine.post("/v1/score", json=SCORE).json()["scores"]]
    repeats = engine.get("/server_info").json()["max_running_requests"] // 2 + 1
    response = gateway.post("/v1/score", json=SCORE | {"items": SCORE["items"] * repeats})
    assert response.json()["scores"] == expected * repeats


def test_bad_bodies_are_refused_and_hurt_no_engine(smollm, gateway, tmp_path):
    launches = [status["launch"] for status in smollm.groups().values()]
    image = {"type": "image_url", "image_url": {"url": str(tmp_path / "a.png")}}
    flat = {"return_logprob": True, "top_logprobs_num": 2, "return_flat_raw_output_top_logprobs": True}
    for path, body, problem in [
        ("/v1/score", SCORE | {"query": [10**9], "items": [[1]]}, "vocabulary"),
        ("/invocations", {"messages": MESSAGES, "input_ids": [-1]}, "vocabulary"),
        ("/invocations", {"messages": [{"role": "user", "content": [image]}]}, "media_not_allowed"),
        ("/vertex_generate", {"instances": [{"input_ids": [10**9]}]}, "vocabulary"),
        ("/v1/score", SCORE | {"query": "", "items": [""]}, "empty"),
        ("/generate", flat | {"text": ""}, "empty"),
        ("/generate", flat | {"text": "a", "top_logprobs_num": [1, 2]}, "integer"),
        ("/generate", flat | {"text": "a", "top_logprobs_num": 10**6}, "top_logprobs"),
        ("/generate", flat | {"text": "a", "logprob_start_len": -5}, "integer"),
        ("/generate", flat | {"text": "a", "sampling_params": {"logit_bias": {"5": 1e300}}}, "logit_bias"),
        ("/generate", flat | {"text": "a", "token_ids_logprob": [[1], [2]]}, "flat list"),
        ("/generate", flat | {"text": "a", "sampling_params": {"logit_bias": {"5": "nan"}}}, "error"),
        ("/api/generate", OLLAMA | {"prompt": "a", "options": {"num_predict": 1.5}}, "integer"),
        ("/api/generate", OLLAMA | {"prompt": "a " * 20_000}, "context length"),
    ]:
        response = gateway.post(path, json=body)
        assert (response.status_code, problem in response.text) == (400, True), response.text
    assert [status["launch"] for status in smollm.groups().values()] == launches


def test_the_client_key_opens_no_admin_route(engine):
    assert engine.get("/list_external_corpora").status_code == 401
    listed = engine.get("/infctl/routes").json()
    assert "POST /v1/score" in listed
    assert not [route for route in listed if re.search("infctl|weight|flush|abort", route)]


def test_a_client_that_leaves_frees_the_engine(gateway, engine):
    def count_running():
        return engine.get("/v1/loads").json()["loads"][0]["num_running_reqs"]

    body = {"messages": MESSAGES, "temperature": 0, "max_tokens": 4000, "ignore_eos": True, "stream": True}
    with gateway.stream("POST", "/invocations", json=body, headers={"x-infctl-group": "smollm2-0"}) as response:
        assert any(count_running() for _ in response.raise_for_status().iter_lines())
    deadline = time.monotonic() + 30
    while count_running():
        assert time.monotonic() < deadline
        time.sleep(0.1)
