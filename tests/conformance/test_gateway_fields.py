"""The gateway against plain SGLang, field by field: the same bodies go to both."""

import ast
import re
import uuid

import httpx
import pytest

from infctl.store.records.cluster import HttpOptions
from infctl_daemon.gateway.protocols.chat.history import ROLES
from tests.conformance.bodies import BODIES, CHAT, COMPLETION, END, GENERATE, SMALLEST, WITH_PROCESSOR
from tests.conformance.test_gateway_on_engine import gateway
from tests.support.clients.frames import parse_frames
from tests.support.engines.sglang_source import MODELS, PROTOCOL, fields_of, read_source

pytestmark = pytest.mark.sglang
real_engine = pytest.mark.parametrize("kind", ["sglang"], indirect=True)

VOLATILE = {"created", "e2e_latency"}
NOT_COMPARED = {"text_offset", "response_sent_to_client_ts"}  # SGLang's offsets are all -1
# With several choices, SGLang prefills the prompt once more, and some fields describe only its first choice.
ONE_CHOICE_ONLY = {"cached_tokens", "cached_tokens_details", "weight_versions", "spec_tokens_details"}
CONTEXT_ERROR = "maximum context length is"


def test_every_role_of_sglang_is_known():
    (roles,) = re.findall(r"_GenericMessageRole = Literal\[(.*?)\]", ast.unparse(ast.parse(read_source(PROTOCOL))))
    assert set(ast.literal_eval(roles)) <= set(ROLES)


def missing(actual, expected, skip, path=""):
    """Yield each place where `actual` lacks or contradicts `expected`. It may have more."""
    if isinstance(expected, dict) and isinstance(actual, dict):
        for key in expected.keys() - skip:
            generated = key == "id" and re.fullmatch("[0-9a-f]{32}", str(expected[key]))
            if key not in actual:
                yield f"{path}.{key} is missing"
            elif key not in VOLATILE and not generated:
                yield from missing(actual[key], expected[key], skip, f"{path}.{key}")
    elif isinstance(expected, list) and isinstance(actual, list) and len(actual) == len(expected):
        for number, pair in enumerate(zip(actual, expected, strict=True)):
            yield from missing(*pair, skip, f"{path}[{number}]")
    elif expected is None and path.endswith(("prompt_tokens_details", "completion_tokens_details")):
        return  # the gateway always has both, and SGLang 0.5 leaves the second empty
    elif actual != (pytest.approx(expected, abs=0.01) if isinstance(expected, float) else expected):
        yield f"{path} is {actual!r:.200}, not {expected!r:.200}"


def merged(whole, chunk):
    """Add a chunk to what a client has so far: texts and lists grow, and other values are replaced."""
    for key, value in chunk.items():
        if key == "choices":
            for choice in value:
                merged(whole.setdefault(f"choice {choice['index']}", {}), choice)
        elif isinstance(value, dict):
            whole[key] = merged(whole.get(key) or {}, value)
        elif whole.get(key) and value is not None and (key in ("text", "content") or isinstance(value, list)):
            whole[key] += value
        elif value is not None or key not in whole:
            whole[key] = value
    return whole


def outcome(route, response):
    """Return a response's content, however it was cut into frames, or only how it failed."""
    is_stream = "event-stream" in response.headers["content-type"]
    frames = parse_frames(response.text) if is_stream else [response.json()]
    if response.status_code != 200 or "error" in frames[-1]:
        return {"status": max(400, response.status_code), "context error": CONTEXT_ERROR in response.text}
    if route == GENERATE or "event-stream" not in response.headers["content-type"]:
        return frames[-1] if isinstance(frames[-1], dict) else {"outputs": frames[-1]}
    whole = {}
    for frame in frames:
        merged(whole, frame)
    return {key: value for key, value in whole.items() if value is not None}


@real_engine
@pytest.mark.timeout(720)
async def test_the_gateway_answers_as_sglang_does(engine, tmp_path):
    if engine.old:
        pytest.skip("the bodies are those of SGLang 1.0.1")
    problems = []

    async def compare(route, fields, *, repeat=1, lenient=False):
        """Each side has its own prefix cache. `lenient`: SGLang gets the body without these fields."""
        answers = []
        for http in (direct, through):
            body = SMALLEST[route] | ({} if lenient and http is direct else fields) | {"cache_salt": uuid.uuid4().hex}
            answers.append([await http.post(route, json=body) for _ in range(repeat)][-1])
        expected, actual = (outcome(route, answer) for answer in answers)
        several = "'n': 2" in str(fields) or len(expected.get("choices", ())) > 1
        if differences := list(missing(actual, expected, NOT_COMPARED | ONE_CHOICE_ONLY if several else NOT_COMPARED)):
            problems.append(
                f"{route} {fields!s:.300}: {differences} {[answer.text[:250] for answer in answers if answer.is_error]}"
            )
        return expected

    async with (
        gateway(engine, tmp_path, eos_ids=[END], http_options=HttpOptions(logit_processors=True)) as url,
        engine.client() as direct,
        httpx.AsyncClient(base_url=url, timeout=60) as through,
    ):
        for route, bodies in BODIES.items():
            for fields in bodies:
                await compare(route, fields)
            nulls = dict.fromkeys(fields_of(*MODELS[route]).keys() - SMALLEST[route].keys())
            if route == GENERATE:
                sampling = dict.fromkeys(fields_of(*MODELS["sampling_params"]))
                nulls["sampling_params"] = sampling | SMALLEST[route]["sampling_params"]
            await compare(route, nulls, lenient=True)
            cached = await compare(route, {"return_cached_tokens_details": True}, repeat=2)
            assert re.search(r"'cached_tokens': [1-9]", str(cached))
        processed = await compare(COMPLETION, WITH_PROCESSOR)
        assert processed["choices"][0]["text"] == "aaaa"
        await compare(CHAT, WITH_PROCESSOR)
    assert not problems, "\n".join(problems)
