"""The gateway against plain SGLang, field by field: the same bodies go to both."""

import ast
import re
import uuid

import httpx
import pytest

from infctl.store.records.cluster import HttpOptions
from infctl_daemon.gateway.protocols.chat.history import ROLES
from tests.conformance.bodies import BODIES, CHAT, COMPLETION, END, GENERATE, SMALLEST, WITH_PROCESSOR
from tests.conformance.comparison import NOT_COMPARED, missing, outcome
from tests.conformance.engines import real_engine
from tests.conformance.gateway_process import gateway
from tests.support.engines.sglang_source import MODELS, PROTOCOL, fields_of, read_source

pytestmark = pytest.mark.sglang

# With several choices, SGLang prefills the prompt once more, and some fields describe only its first choice.
ONE_CHOICE_ONLY = {"cached_tokens", "cached_tokens_details", "weight_versions", "spec_tokens_details"}


def test_every_role_of_sglang_is_known():
    (roles,) = re.findall(r"_GenericMessageRole = Literal\[(.*?)\]", ast.unparse(ast.parse(read_source(PROTOCOL))))
    assert set(ast.literal_eval(roles)) <= set(ROLES)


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
