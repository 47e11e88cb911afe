"""Each request field and flag of the installed SGLang works, or has a reason in docs/operate/parity.md.

The fields that the gateway reads itself need a model, so tests/conformance/test_gateway_fields.py compares those.
"""

import re
from fnmatch import filter as matching

import httpx
import pytest

from infctl.domain.engine.flags import BREAKS_RECOVERY, NO_EFFECT, RESERVED
from infctl_daemon.gateway.protocols.chat.request import ChatBody
from infctl_daemon.gateway.protocols.completions.request import CompletionBody
from infctl_daemon.gateway.protocols.generate.request import GenerateBody
from infctl_daemon.gateway.protocols.messages.request import MessagesBody
from infctl_daemon.gateway.protocols.refused_fields import GUARDED
from infctl_daemon.gateway.protocols.responses.request import ResponsesBody
from infctl_daemon.gateway.protocols.sampling import StreamOptions
from infctl_daemon.gateway.request.media import MEDIA_FIELDS
from infctl_daemon.gateway.upstream.request import cache_salt
from tests.conformance.bodies import CHAT, COMPLETION, GENERATE, SMALLEST, params
from tests.conformance.comparison import NOT_COMPARED, missing, outcome
from tests.parity.families import END, QWEN_3
from tests.support.engines.real_engine import is_sglang_0
from tests.support.engines.sglang_source import MODELS, PROTOCOL, fields_of, read_source
from tests.support.not_served import has_reason, patterns

pytestmark = [pytest.mark.sglang, pytest.mark.asyncio(loop_scope="session")]

READ_BY_GATEWAY = {
    CHAT: ChatBody.__struct_fields__,
    COMPLETION: CompletionBody.__struct_fields__,
    GENERATE: (*GenerateBody.__struct_fields__, *MEDIA_FIELDS),
    "sampling_params": ("n",),
}
# One of these fits most fields, also those that SGLang has yet to add.
VALUES = {"bool": [True, False], "int": [2, [2], [[2]]], "float": [0.5], "str": ["a", ["a"]], "": [{"a": 1}]}
SPECIAL_VALUES = {
    "custom_labels": [{"team": "a"}],
    "custom_params": [{"thinking_budget": 2}],
    "logit_bias": [{"5": 1}],
    "mm_routing_labels": [[]],
    "return_hidden_states": [True],
    "sampling_logprobs_mode": ["support"],
    "watermark": [{"enabled": False}],
}
NEEDS = {
    "return_flat_raw_output_top_logprobs": {"return_meta_info": True},
    "return_flat_raw_sampling_mask": {"return_meta_info": True},
    "return_flat_raw_sampling_mask_b64": {"return_meta_info": True, "return_flat_raw_sampling_mask": True},
    "sampling_logprobs_mode": {"return_sampling_mask": True},
    "return_flat_raw_top_logprobs_b64": {"return_flat_raw_top_logprobs": True},
}
# flags that the engines of these tests run with, and their values
FLAGS = {
    "--completion-template": ["qwen_coder"],
    "--default-chat-template-kwargs": ['{"thinking": true}'],
    "--enable-custom-logit-processor": [],
    "--return-input-ids": [],
    "--return-output-ids": [],
    "--stream-response-default-include-usage": [],
    "--tokenizer-metrics-allowed-custom-labels": ["team"],
    "--tokenizer-metrics-custom-labels-header": ["x-labels"],
    "--trust-request-chat-template": [],
}
# Gateways implement these, and tests/faults has their tests.
IN_GATEWAY = """--allow-auto-truncate --enable-cache-report --enable-lora --enable-metrics --enable-response-store
--incremental-streaming-output --preferred-sampling-params --tokenizer-path"""
# These act on the engine's start, its own server or its chat layer, whoever its client is.
IN_ENGINE = """--chat-template --debug-tensor-dump-input-file --enable-encoder-swa-bounded-replay
--enable-http-worker-reuseport --enable-mis --enable-trace --gc-threshold --inkling2-tool-call-author-name-mode
--language-model-only --language-only --log-level --log-level-http --otlp-service-name --otlp-traces-endpoint
--reasoning-parser --revision --skip-server-warmup --tokenizer-worker-num --tool-call-parser --trace-modules
--grammar-backend --load-format --warmups"""
NOT_SCRIPTED = NOT_COMPARED | {"metadata", "weight_version", "reasoning_tokens"}


class Sides:
    """Sends requests to an engine's own routes, and to the gateway in front of it."""

    def __init__(self, rig, engine):
        self.engine = engine
        self.direct = engine.record.url
        self.gateway = rig.stage.cluster.url

    async def post(self, url, route, fields, headers=None):
        """Return the response, and what reached the scheduler."""
        await self.engine.dictate("A</think>B" + END)
        body = SMALLEST[route] | fields
        if route == COMPLETION:
            body.setdefault("suffix", "")  # SGLang's templates write a missing one as "None"
        async with self.engine.http.post(url + route, json=body, headers=headers) as reply:
            response = httpx.Response(reply.status, headers=dict(reply.headers), content=await reply.read())
        if response.is_error:
            return response, {}
        (sampling,) = await self.engine.requests()
        scheduled = await self.engine.last_fields() | {f"sampling.{name}": value for name, value in sampling.items()}
        for name in ("rid", "received_time", "text", "input_ids", "sampling_params"):
            scheduled.pop(name, None)
        return response, scheduled

    async def differences(self, route, fields, headers=None):
        """Return what the gateway does differently with these fields, or None if SGLang refuses them."""
        expected, wanted = await self.post(self.direct, route, fields, headers)
        if expected.is_error:
            return None
        _, plain = await self.post(self.direct, route, {})
        changed = {name: value for name, value in wanted.items() if value != plain.get(name)}
        if changed.pop("cache_salt", None):  # the engine gets a digest of it
            changed["cache_salt"] = cache_salt("", fields)
        actual, scheduled = await self.post(self.gateway, route, fields, headers)
        if actual.is_error:
            return [actual.text]
        return [
            *missing(scheduled, changed, set()),
            *missing(outcome(route, actual), outcome(route, expected), NOT_SCRIPTED),
        ]


async def start_with_flags(rig):
    words = [word for flag, values in FLAGS.items() if flag in rig.installed["flags"] for word in (flag, *values)]
    routes = (f"POST {CHAT}", f"POST {GENERATE}")
    return Sides(rig, await rig.start(QWEN_3, more_flags=tuple(words), routes=routes))


async def check_field(sides, model, name, declaration):
    """Return the differences for the first value that SGLang takes."""
    guesses = [value for kind, values in VALUES.items() if kind in declaration.lower() for value in values]
    for value in SPECIAL_VALUES.get(name, guesses):
        if declaration.endswith(f"= {value}"):
            continue
        if model == "sampling_params":
            differences = await sides.differences(GENERATE, params(**{name: value}))
        else:
            differences = await sides.differences(model, {name: value, **NEEDS.get(name, {})})
        if differences is not None:
            return differences
    return ["SGLang takes none of the values; add one to SPECIAL_VALUES"]


async def test_every_field_works_or_has_a_reason(rig):
    sides = await start_with_flags(rig)
    problems = []
    for model, source in MODELS.items():
        for name, declaration in fields_of(*source).items():
            if name not in READ_BY_GATEWAY[model] and not has_reason("field", name):
                problems += [f"{model} {name}: {why}" for why in await check_field(sides, model, name, declaration)]
    translated = {
        ResponsesBody: (PROTOCOL, "ResponsesRequest"),
        MessagesBody: ("entrypoints/anthropic/protocol.py", "AnthropicMessagesRequest"),
        StreamOptions: (PROTOCOL, "StreamOptions"),
    }
    for body, source in translated.items():
        unread = fields_of(*source).keys() - body.__struct_fields__
        problems += [f"{source[1]} {name} is not read" for name in unread if not has_reason("field", name)]
    problems += [f"{name} has no reason" for name in GUARDED if not has_reason("field", name)]
    assert not problems, "\n".join(problems)


async def test_every_flag_works_or_has_a_reason(rig):
    """A flag goes to the engine unchanged, which is enough unless the routes that gateways replace read it."""
    source = "".join(read_source(f"entrypoints/{path}.py") for path in ("http_server", "openai/**/*", "anthropic/*"))
    reads = re.findall(r"(?:server_args|get_\w+\(\))((?:\s*\.\w+)+)|config_value\(\s*\"(\w+)", source)
    names = {"--" + name.replace("_", "-") for read in reads for name in re.findall(r"\w+", "".join(read))}
    read_by_routes = names & set(rig.installed["flags"])
    assert "--stream-response-default-include-usage" in read_by_routes, "SGLang reads its flags in a new way"
    working = {*FLAGS, *RESERVED, *IN_GATEWAY.split(), *IN_ENGINE.split()}
    unserved = (read_by_routes - working) | {*BREAKS_RECOVERY, *NO_EFFECT}
    assert [flag for flag in unserved if not has_reason("flag", flag)] == []
    assert [pattern for pattern in patterns("flag") if not matching(unserved, pattern)] == []


async def test_flags_and_headers_do_what_they_do_in_sglang(rig):
    sides = await start_with_flags(rig)
    headers = {"x-labels": '{"team": "a", "other": "b"}', "x-sgl-routing-key": "k"}
    for route in (CHAT, COMPLETION):
        for fields in ({}, {"stream": True}, {"stream": True, "stream_options": {"include_usage": False}}):
            expected = [".usage is missing"] if is_sglang_0() and "stream_options" in fields else []  # 0.5 ignores it
            assert await sides.differences(route, fields, headers) == expected, (route, fields)
            response, _ = await sides.post(sides.gateway, route, fields)
            assert ("total_tokens" in response.text) == ("stream_options" not in fields)
    assert await sides.differences(CHAT, {"chat_template_kwargs": {"chat_template": "{{ thinking }}"}}) == []
    processor = {"custom_logit_processor": "code", "custom_params": {"a": 1}}
    for route in (CHAT, COMPLETION):
        assert await sides.differences(route, processor) == []
        for stream, contract in ((True, "none"), (False, "restart-only")):
            response, _ = await sides.post(sides.gateway, route, processor | {"stream": stream})
            assert response.headers["x-infctl-recovery"] == f"{contract}; reason=logit-processor"


@pytest.mark.parametrize("has_plugin", [True, False])
async def test_a_field_without_effect_is_named(rig, has_plugin):
    sides = Sides(rig, await rig.start(QWEN_3, ("frames", "chat") if has_plugin else ()))
    fields = {"unheard_of": 1, "suffix": "a", "bootstrap_room": 7, "images_config": {"a": 1}, "left_out": None}
    ignored = {"unheard_of", "suffix", "bootstrap_room", *(() if has_plugin else ["images_config"])}
    for route in (CHAT, COMPLETION):
        response, scheduled = await sides.post(sides.gateway, route, fields)
        assert set(response.headers["x-infctl-ignored"].split(", ")) == ignored
        assert scheduled["bootstrap_room"] is None
    response, scheduled = await sides.post(sides.gateway, GENERATE, {"custom_labels": {"team": "a"}})
    assert response.headers["x-infctl-ignored"] == "custom_labels" and scheduled["custom_labels"] is None
