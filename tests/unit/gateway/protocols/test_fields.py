"""Request fields are handled as docs/clients/api.md says. tests/conformance compares them with real SGLang."""

import json

import msgspec
import pytest

from infctl.domain.request.replay import Sampling
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.protocols.chat.fallback import fallback_batch
from infctl_daemon.gateway.protocols.chat.request import ChatBody, read_chat
from infctl_daemon.gateway.protocols.chat.response import ChatResponseEncoder
from infctl_daemon.gateway.protocols.completions.request import CompletionBody, read_completion
from infctl_daemon.gateway.protocols.generate.request import GenerateBody, read_generate
from infctl_daemon.gateway.protocols.refused_fields import GUARDED, MAX_NAMES, WHOLE_ONLY, ignored_header
from infctl_daemon.gateway.protocols.usage import Usage
from infctl_daemon.gateway.request.generation import GenerationJob
from infctl_daemon.gateway.request.prepared import ServedVariant
from infctl_daemon.gateway.request.validation import validate
from infctl_daemon.gateway.tokenizer.byte_vocab import bytes_of
from tests.unit.gateway.byte_tokenizers import FALLBACK, TOKENIZER
from tests.unit.gateway.protocols.chats import ENDPOINT, TOOL, USER, chat, forced_schema

READERS = {
    ChatBody: (read_chat, {"messages": [USER]}),
    CompletionBody: (read_completion, {"prompt": "x"}),
    GenerateBody: (read_generate, {"text": "x"}),
}
FITS = {"context_length": 100, "vocab_size": 50, "deterministic": False}


def read(body, **fields):
    reader, required = READERS[body]
    return reader(json.dumps(required | fields).encode())


@pytest.mark.parametrize("body", READERS)
def test_null_means_left_out(body):
    for name in set(body.__struct_fields__) - READERS[body][1].keys() - {"max_tokens"}:
        assert read(body, **{name: None}) == read(body), name


@pytest.mark.parametrize("body", READERS)
def test_refused_fields_are_named_unless_they_are_empty(body):
    for name in ("input_embeds", *WHOLE_ONLY):
        with pytest.raises(ClientError, match=f"^{name} is not supported") as caught:
            read(body, **{name: "x"})
        assert caught.value.param == name
        assert all(read(body, **{name: empty}) == read(body) for empty in (None, False, "", [], {}))


@pytest.mark.parametrize("body", READERS)
def test_guarded_fields_are_only_named(body):
    for name in GUARDED:
        request = read(body, **{name: 0})
        assert request.ignored.pop() == name and request == read(body)


@pytest.mark.parametrize("body", READERS)
@pytest.mark.parametrize("key", ["infctl_k", "__req__", "supernode_peer", "uocr_doc_after"])
def test_a_logit_processor_unlocks_no_reserved_parameter(body, key):
    params = {"custom_params": {key: 1}}
    with pytest.raises(ClientError, match="for the engine's own use"):
        read(body, custom_logit_processor="code", **({"sampling_params": params} if body is GenerateBody else params))


def test_only_a_thinking_budget_needs_no_logit_processor():
    batch = read(CompletionBody, custom_params={"thinking_budget": 0, "other": 1})
    assert batch.answers[0].sampling["custom_params"] == {"thinking_budget": 0}
    assert batch.ignored == ["custom_params.other"]
    assert "max_thinking_tokens" in validate(batch.answers[0], [1], **FITS).sampling.extras


def test_the_header_of_ignored_fields_is_short_and_plain():
    assert ignored_header(["a", "b\r\nc: d", "漢", "a"]) == "a, *"
    assert ignored_header(map(str, range(200))).endswith(f" {MAX_NAMES - 1}, *")


def test_types_are_converted_as_pydantic_converts_them():
    lax = {"max_tokens": 2.0, "n": " 2 ", "echo": "Yes", "stream": 1, "logprobs": True, "top_p": "0.5", "stop": "1"}
    exact = {"max_tokens": 2, "n": 2, "echo": True, "stream": True, "logprobs": 1, "top_p": 0.5, "stop": "1"}
    assert msgspec.json.encode(read(CompletionBody, **lax)) == msgspec.json.encode(read(CompletionBody, **exact))


@pytest.mark.parametrize(
    "fields",
    [{"max_tokens": 2.5}, {"stream": 2}, {"stop": 1}, {"temperature": "nan"}, {"logit_bias": {"1": "inf"}}],
    ids=str,
)
def test_lossy_conversion_is_refused(fields):
    with pytest.raises(ClientError) as caught:
        validate(read(CompletionBody, **fields).answers[0], [1], **FITS)
    assert caught.value.param in fields


@pytest.mark.parametrize(("prompt", "new"), [(200, 1), (3, 99)])
def test_a_context_error_has_the_sentence_that_clients_match(prompt, new):
    with pytest.raises(ClientError, match=r"^This model's maximum context length is 100 tokens"):
        validate(read(CompletionBody, max_tokens=new).answers[0], [1] * prompt, **FITS)


def test_prompt_fields_reach_the_template():
    template_fields = {"reasoning_effort": 0.0, "reasoning": {"enabled": True}, "task": "title", "tool_choice": "none"}
    schema = {"type": "json_schema", "schema": {"title": "T"}}
    rendering = chat(**template_fields, response_format=schema, add_generation_prompt=False).rendering
    named = {"type": "json_schema", "json_schema": {"name": "T", "schema": {"title": "T"}}}
    assert rendering == {"messages": [USER], **template_fields, "response_format": named}


def test_tools_of_a_system_message_can_be_called():
    request = chat(messages=[{"role": "System", "tools": [TOOL]}, USER], tool_choice="required")
    assert request.parsing.tools == [TOOL]
    assert len(forced_schema(request)["items"]["anyOf"]) == 1


def test_a_byte_token_reports_its_own_byte():
    assert [bytes_of(tokenizer)[tokenizer.encode("😀").ids[0]] for tokenizer in (TOKENIZER, FALLBACK)] == [
        b"\xf0",
        b"\xf0",
    ]


@pytest.mark.parametrize(("states", "last"), [([[[1], [2]]], [2]), ([[[1], [2]], [3], [4]], [4])])
def test_optional_engine_outputs_are_returned(states, last):
    wanted = dict.fromkeys(("return_hidden_states", "return_routed_experts", "return_spec_tokens_details"), True)
    batch = fallback_batch(chat(**wanted), [1], ServedVariant(ENDPOINT, TOKENIZER))
    meta = {"hidden_states": states, "routed_experts": "AAAA", "spec_verify_ct": 3}
    encoder = ChatResponseEncoder(batch, 1, TOKENIZER, "r1")
    choice = encoder.choice_encoder(0, "r1", GenerationJob(batch.answers[0], [1], Sampling(9), (), meta=meta))
    body = encoder.body([choice.choice([5], "x", "length", None)], Usage.of(1, 1))
    assert body["choices"][0]["hidden_states"] == last
    assert (body["sglext"]["routed_experts"], body["sglext"]["spec_tokens_details"]["spec_verify_ct"]) == ("AAAA", 3)
    frames = [json.loads(frame[6:]) for frame in encoder.final_frames(Usage.of(1, 1)).split(b"\n\n")[:2]]
    assert frames[0]["choices"][0]["delta"]["hidden_states"] == last and "sglext" in frames[1]
