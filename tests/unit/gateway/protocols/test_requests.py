"""Request validation: each error names its field, and input that can crash an engine is rejected."""

import json

import pytest

from infctl.domain.model import Contract
from infctl.domain.request.replay import replayability
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.protocols.completions.request import read_completion
from infctl_daemon.gateway.protocols.generate.request import read_generate
from infctl_daemon.gateway.request.validation import validate

FITS = {"context_length": 100, "vocab_size": 50, "deterministic": False}


def completion(**fields):
    """Return the only choice of a request."""
    (request,) = completions(**fields).answers
    return request


def native(**fields):
    (request,) = natives(**fields).answers
    return request


def completions(**fields):
    return read_completion(json.dumps({"model": "m", "prompt": [1, 2, 3], **fields}).encode())


def natives(**fields):
    return read_generate(json.dumps({"input_ids": [1, 2, 3], **fields}).encode())


def refused(call, *args, **kwargs) -> ClientError:
    with pytest.raises(ClientError) as caught:
        call(*args, **kwargs)
    assert caught.value.body["error"]["type"] == "invalid_request"
    assert caught.value.body["error"]["retryable"] is False
    return caught.value


@pytest.mark.parametrize(
    ("body", "param"),
    [
        (b"", None),
        (b"{", None),
        (b"[]", None),
        (b'{"model":"m"}', "prompt"),
        (b'{"model":1,"prompt":"x"}', "model"),
        (b'{"model":"m","prompt":"x","max_tokens":"many"}', "max_tokens"),
        (b'{"model":"m","prompt":"x","n":0}', "n"),
        (b'{"model":"m","prompt":"x","n":-1}', "n"),
        (b'{"model":"m","prompt":"x","n":129}', "n"),
        (json.dumps({"prompt": ["a"] * 200, "n": 100}).encode(), "n"),
        (b'{"model":"m","prompt":"x","best_of":2,"stream":true}', "best_of"),
        (b'{"model":"m","prompt":"x","logprobs":-1}', "logprobs"),
        (b'{"model":"m","prompt":"x","logprobs":-2}', "logprobs"),
        (b'{"model":"m","prompt":["a",[1]]}', "prompt"),
        (b'{"model":"m","prompt":["a",1]}', "prompt"),
        (b'{"model":"m","prompt":[[1],1]}', "prompt"),
        (b'{"model":"m","prompt":"x","custom_logit_processor":1}', "custom_logit_processor"),
        (b'{"model":"m","prompt":"x","temperature":NaN}', None),
        (b'{"model":"m","prompt":' + b"[" * 5000 + b"]" * 5000 + b"}", None),
    ],
)
def test_a_bad_completion_body_names_its_field(body, param):
    error = refused(read_completion, body)
    if param:
        assert error.param == param


@pytest.mark.parametrize(
    "fields",
    [
        {"sampling_params": {"custom_params": [1]}},
        {"sampling_params": {"n": 0}},
        {"sampling_params": {"n": "2"}},
        {"sampling_params": [{}]},
        {"input_ids": [[1], 2]},
        {"input_ids": [[1], [2]], "sampling_params": [{}]},
        {"input_ids": [[1], [2]], "sampling_params": [{"n": 1}, {"n": 2}]},
        {"input_ids": [[1], [2]], "top_logprobs_num": [1]},
        {"sampling_params": {"max_new_tokens": 1.5}},
    ],
)
def test_a_bad_native_body_is_refused(fields):
    refused(native, **fields)


@pytest.mark.parametrize("value", ["1e400", "NaN", '"\\ud800"', "{"])
def test_invalid_json_is_rejected_in_forwarded_fields(value):
    with pytest.raises(ClientError) as refused:
        read_generate(b'{"text": "x", "extra_key": %s}' % value.encode())
    assert refused.value.status == 400


def test_fields_that_affect_the_output_are_forwarded_or_rejected():
    response_format = {"type": "json_schema", "json_schema": {"name": "n", "schema": {"type": "integer"}}}
    request = completion(response_format=response_format, lora_path="sql", priority=3)
    assert json.loads(request.sampling["json_schema"]) == {"type": "integer"}
    assert request.extra == {"lora_path": "sql", "priority": 3}
    for bad in ({"type": "xml"}, {"type": "json_schema"}, {"type": "json_schema", "json_schema": {"schema": 1}}):
        with pytest.raises(ClientError) as caught:
            completion(response_format=bad)
        assert caught.value.param == "response_format"
    assert completion(logprobs=0).extra == {"return_logprob": True, "top_logprobs_num": 0}
    assert completion(logprobs=2, echo=True).extra["logprob_start_len"] == 0


def test_ids_that_the_gateway_assigns_are_not_forwarded():
    request = native(rid="victim", bootstrap_room=7, priority=3, extra_key="k")
    assert request.extra == {"priority": 3, "extra_key": "k"}


@pytest.mark.parametrize("token", [-1, 50, 10**12])
def test_ids_outside_the_vocabulary_never_reach_an_engine(token):
    (request,) = read_generate(json.dumps({"input_ids": [1, token]}).encode()).answers
    assert str(token) in refused(validate, request, [1, token], **FITS).message


@pytest.mark.parametrize("limit", [0, -1, -100])
def test_negative_limits_are_refused(limit):
    assert refused(validate, completion(max_tokens=limit), [1, 2, 3], **FITS).param == "max_tokens"


def test_a_prompt_over_the_context_is_refused():
    assert refused(validate, completion(), [1] * 200, **FITS).code == "context_length_exceeded"


def test_max_tokens_over_the_context_is_refused():
    assert refused(validate, completion(max_tokens=99), [1, 2, 3], **FITS).code == "context_length_exceeded"


def test_an_open_limit_fills_the_context():
    assert validate(completion(max_tokens=None), [1, 2, 3], **FITS).sampling.max_new == 100 - 2 - 3


@pytest.mark.parametrize(
    ("fields", "param"),
    [
        ({"min_tokens": -1}, "min_tokens"),
        ({"min_tokens": 17}, "min_tokens"),
        ({"temperature": -0.1}, "temperature"),
        ({"logit_bias": {"50": 1.0}}, "logit_bias"),
        ({"logit_bias": {"x": 1.0}}, "logit_bias"),
    ],
)
def test_sampling_out_of_range_is_refused(fields, param):
    assert refused(validate, completion(**fields), [1, 2, 3], **FITS).param == param


@pytest.mark.parametrize(("name", "given"), [("temperature", 10**400), ("logit_bias", {"1": 10**400})], ids=["1", "2"])
def test_a_number_that_overflows_a_float_is_rejected(name, given):
    assert refused(validate, native(sampling_params={name: given}), [1, 2, 3], **FITS).param == name


@pytest.mark.parametrize(
    ("fields", "param"),
    [
        ({"top_logprobs_num": -1}, "top_logprobs_num"),
        ({"top_logprobs_num": 51}, "top_logprobs_num"),
        ({"logprob_start_len": -2}, "logprob_start_len"),
        ({"logprob_start_len": 4}, "logprob_start_len"),
        ({"top_logprobs_num": [2]}, "top_logprobs_num"),
        ({"return_logprob": "maybe"}, "return_logprob"),
        ({"return_logprob": [True]}, "return_logprob"),
        ({"token_ids_logprob": [50]}, "token_ids_logprob"),
        ({"token_ids_logprob": 5}, "token_ids_logprob"),
        ({"sampling_params": {"stop": 5}}, "stop"),
        ({"sampling_params": {"stop": {"a": 1}}}, "stop"),
    ],
)
def test_log_probabilities_and_stops_out_of_range_are_refused(fields, param):
    assert refused(lambda: validate(native(**{"return_logprob": True, **fields}), [1, 2, 3], **FITS)).param == param


def test_zero_max_tokens_requires_echo():
    assert validate(completion(max_tokens=0, echo=True), [1], **FITS).sampling.max_new == 0
    refused(validate, completion(max_tokens=0), [1], **FITS)


def test_each_choice_becomes_a_stream_in_prompt_order():
    batch = completions(prompt=["a", "b"], n=2, best_of=3, seed=7)
    assert [choice.prompt for choice in batch.answers] == ["a"] * 3 + ["b"] * 3
    assert [choice.sampling["sampling_seed"] for choice in batch.answers] == [7, 8, 9] * 2
    assert (batch.per_prompt, batch.keep) == (3, 2)
    assert all(choice.extra["return_logprob"] for choice in batch.answers), "best_of ranks by log probability"


def test_a_native_batch_gives_each_prompt_its_own_fields():
    batch = natives(
        input_ids=[[1], [2]],
        sampling_params=[{"n": 2, "max_new_tokens": 3}, {"n": 2, "max_new_tokens": 4}],
        return_logprob=[True, False],
        token_ids_logprob=[5],
    )
    assert [(choice.prompt, choice.max_new, choice.extra["return_logprob"]) for choice in batch.answers] == [
        ([1], 3, True),
        ([1], 3, True),
        ([2], 4, False),
        ([2], 4, False),
    ]
    assert all(choice.extra["token_ids_logprob"] == [5] for choice in batch.answers)
    assert batch.listed and all("n" not in choice.sampling for choice in batch.answers)
    assert natives(input_ids=[[1]]).listed and not natives().listed


def test_min_p_is_rejected_in_deterministic_mode():
    request = completion(min_p=0.1)
    assert validate(request, [1], **FITS).sampling.max_new == 16
    assert refused(validate, request, [1], **{**FITS, "deterministic": True}).param == "min_p"


@pytest.mark.parametrize(
    ("generation", "contract", "reason"),
    [
        (completion(), Contract.CONTINUABLE, "endpoint-not-deterministic"),
        (completion(regex="a+"), Contract.NONE, "grammar"),
        (completion(structural_tag="{}"), Contract.NONE, "grammar"),
        (completion(response_format={"type": "json_object"}), Contract.NONE, "grammar"),
        (completion(lora_path="sql"), Contract.NONE, "adapter"),
        (completion(session_params={"id": "s"}), Contract.NONE, "session"),
        (completion(response_format={"type": "text"}, priority=3), Contract.CONTINUABLE, "endpoint-not-deterministic"),
        (completion(repetition_penalty=1.2), Contract.NONE, "repetition-penalty"),
        (native(return_logprob=True), Contract.CONTINUABLE, "endpoint-not-deterministic"),
        (native(sampling_params={"stop_regex": "x"}), Contract.NONE, "stop-regex"),
    ],
)
def test_recovery_contract_by_request(generation, contract, reason):
    job = validate(generation, [1, 2, 3], **FITS)
    assert replayability(job.sampling, deterministic=False) == (contract, reason)


def test_stream_interval_is_not_forwarded():
    (request,) = read_generate(b'{"input_ids": [1], "sampling_params": {"stream_interval": 200, "top_k": 3}}').answers
    assert request.sampling == {"top_k": 3}
