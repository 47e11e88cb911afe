"""Whatever a precedent sends to an engine, the usual way would have accepted, and sent byte for byte."""

import json

from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from infctl.domain.replay import plan_replay
from infctl_daemon.gateway.body_completion import read_completion
from infctl_daemon.gateway.body_generate import read_generate
from infctl_daemon.gateway.engine_request import request_body
from infctl_daemon.gateway.fit import fit
from infctl_daemon.gateway.precedent import precedent_of, split, take_apart
from tests.unit.test_detok import TOKENIZER
from tests.unit.test_head_start import post
from tests.unit.test_metrics import endpoint

RECORD = replace(endpoint("a"), context_length=140)
PROMPTS = ["", "a", "é😀", "a" * 131, None, 5, {}, ["a"], [[1]], [], [0], [299], [1, 300], [1, -1], [1, True], [1, 1.0]]
PROMPTS += [[1] * length for length in (5, 11, 13, 130, 134, 139)]
LIMITS = ["unsaid", None, True, 2.0, "2", -1, 0, 1, 2, 3, 128, 139, 10**30]
SETTINGS = st.fixed_dictionaries(
    {},
    optional={
        "temperature": st.sampled_from([0, 0.7]),
        "min_new_tokens": st.just(2),
        "min_tokens": st.just(2),
        "logit_bias": st.just({"7": 1, "07": 2}),
        "frequency_penalty": st.just(0.5),
        "stop": st.just("x"),
        "echo": st.booleans(),
    },
)


def asked(field, sampling, extra, prompt, limit):
    name = "max_tokens" if field == "prompt" else "max_new_tokens"
    sampling = sampling if limit == "unsaid" else {name: limit, **sampling}
    if field == "prompt":
        return split(post(json.dumps({"model": "m", field: prompt, **sampling}), path="/v1/completions"))
    return split(post(json.dumps({field: prompt, "sampling_params": sampling, **extra})))


def job_of(head, body):
    (one,) = (read_generate if b"/generate" in head else read_completion)(body).answers
    ids = TOKENIZER.encode(one.prompt).ids if isinstance(one.prompt, str) else one.prompt
    return fit(one, ids, context_length=RECORD.context_length, vocab_size=RECORD.vocab_size, deterministic=False)


@settings(max_examples=100, deadline=None)
@given(
    first=st.sampled_from([("input_ids", [1, 2, 3]), ("text", "abc"), ("prompt", "abc"), ("prompt", [1, 2, 3])]),
    sampling=SETTINGS,
    extra=st.sampled_from([{}, {"priority": 1}, {"logprob_start_len": -1}, {"logprob_start_len": 3}]),
    limit=st.sampled_from(["unsaid", 5]),
)
def test_what_is_covered_fits_and_is_asked_in_the_same_words(first, sampling, extra, limit):
    field, prompt = first
    example = asked(field, sampling, extra, prompt, limit)
    known = take_apart(*example)
    precedent = precedent_of(job_of(*example), RECORD, TOKENIZER, names_limit=known.limit is not None)
    if precedent is None:
        assert extra == {"logprob_start_len": 3}
        return
    sent = 0
    for other in (asked(field, sampling, extra, prompt, limit) for prompt in PROMPTS for limit in LIMITS):
        parts = take_apart(*other)
        if parts.kind == known.kind and (covered := precedent.covers(parts.prompt, parts.limit)):
            job, sent = job_of(*other), sent + 1
            plan = plan_replay(job.sampling, prompt_tokens=1, committed=(), eos_ids=frozenset(), context_length=140)
            usual = request_body("r", job.prompt_ids, job.asked.sampling, plan, job.asked.extra)
            assert precedent.body("r", *covered) == usual
    assert sent


@given(st.binary(max_size=60) | st.just(b'{"a":' + b"[" * 9000) | st.just(b'{"text":"\\ud800"}'))
def test_no_body_makes_it_fail(body):
    take_apart(b"POST /generate ", body)
