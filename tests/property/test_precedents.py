"""Whatever a precedent orders, the usual way would have accepted, and ordered just so."""

import json

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from infctl.domain.replay import replayability
from infctl_daemon.gateway.body_completion import read_completion
from infctl_daemon.gateway.body_generate import read_generate
from infctl_daemon.gateway.caller import Caller
from infctl_daemon.gateway.fit import fit
from infctl_daemon.gateway.order import Order, Served, SurfaceName
from infctl_daemon.gateway.precedent import Precedent, can_be_followed, split, take_apart
from infctl_daemon.gateway.script import hindrance
from infctl_daemon.gateway.wishes import JournalMode
from tests.support.alike import post
from tests.unit.test_detok import TOKENIZER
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


def order_of(head, body):
    """Raises ClientError."""
    native = b"/generate" in head
    bundle = (read_generate if native else read_completion)(body)
    (one,) = bundle.answers
    ids = TOKENIZER.encode(one.prompt).ids if isinstance(one.prompt, str) else one.prompt
    job = fit(one, ids, context_length=RECORD.context_length, vocab_size=RECORD.vocab_size, deterministic=False)
    promise, surface = (
        replayability(job.sampling, deterministic=False),
        SurfaceName("generate" if native else "completion"),
    )
    job.text = TOKENIZER.decode(ids) if bundle.echo else ""
    why_not = hindrance(bundle, [job], promise[0])
    return Order(
        Caller(), surface, Served(RECORD, TOKENIZER), bundle, [job], [promise], JournalMode.INTERVAL, why_not, 1.0
    )


@settings(max_examples=100, deadline=None)
@given(
    first=st.sampled_from([("input_ids", [1, 2, 3]), ("text", "abc"), ("prompt", "abc"), ("prompt", [1, 2, 3])]),
    sampling=SETTINGS,
    extra=st.sampled_from([{}, {"priority": 1}, {"logprob_start_len": -1}, {"logprob_start_len": 3}]),
    limit=st.sampled_from(["unsaid", 5]),
)
def test_a_precedent_orders_what_the_usual_way_would(first, sampling, extra, limit):
    field, prompt = first
    example = asked(field, sampling, extra, prompt, limit)
    known, usual = take_apart(*example), order_of(*example)
    if not can_be_followed(usual):
        assert extra == {"logprob_start_len": 3} or sampling["echo"]
        return
    precedent, ordered = Precedent(usual), 0
    for other in (asked(field, sampling, extra, prompt, limit) for prompt in PROMPTS for limit in LIMITS):
        parts = take_apart(*other)
        if parts.kind == known.kind and (order := precedent.order(parts.prompt, parts.limit, 1.0)):
            assert order == order_of(*other)
            ordered += 1
    assert ordered


@pytest.mark.parametrize(
    "data",
    [post() + b" ", post()[:-1], post().replace(b"Content-", b"X-"), post().replace(b"1.1", b"1.0"), post()[:30]],
)
def test_nothing_but_one_whole_request_is_split(data):
    assert split(post()) and split(data) is None


@given(st.binary(max_size=60) | st.just(b'{"a":' + b"[" * 9000) | st.just(b'{"text":"\\ud800"}'))
def test_no_body_makes_it_fail(body):
    take_apart(b"POST /generate HTTP/1.1\r\n", body)
