"""The simulated distribution agrees with the chosen token, with a replay, and with the penalty formulas."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from infctl_daemon.engine.sim.api.logprobs import LogprobLists, LogprobOptions
from infctl_daemon.engine.sim.ipc import pack_ids
from infctl_daemon.engine.sim.model import write_model
from infctl_daemon.engine.sim.ranks.request import Request
from infctl_daemon.engine.sim.sampling.logits import Distribution, LogitAdjustments, LogprobRequest
from infctl_daemon.engine.sim.sampling.tokens import Vocabulary, fold, origin

STATES = st.integers(0, 2**64 - 1)


@pytest.fixture(scope="module")
def vocab(tmp_path_factory: pytest.TempPathFactory) -> Vocabulary:
    out = tmp_path_factory.mktemp("model")
    write_model(out)
    return Vocabulary(out)


def request(vocab: Vocabulary, ids: list[int], n: int, *, adjust: tuple = (0.0, 0.0, 1.0, {}), logs=None) -> Request:
    params = {
        "max_new": n, "min_new": 0, "stop_ids": [], "stops": [], "ignore_eos": True, "no_stop_trim": False,
        "skip_special": True, "every": 1, "salt": 0, "adjust": adjust, "logs": logs, "space": 0, "adapter": None,
        "features": [],
    }  # fmt: skip
    new_request = Request("r", pack_ids(ids), params, vocab, lambda _: "", 0)
    state = origin(0, "a")
    for token in ids:
        state = fold(state, token)
    new_request.state = state
    return new_request


def generate(vocab: Vocabulary, ids: list[int], n: int, adjust: tuple = (0.0, 0.0, 1.0, {})) -> list[int]:
    new_request = request(vocab, ids, n, adjust=adjust)
    while new_request.step(token_fault=None) is None:
        pass
    return new_request.out


@settings(deadline=None, max_examples=60)
@given(state=STATES, missing=st.integers(0, 2), top=st.integers(1, 20))
def test_first_of_the_ranking_is_the_choice(vocab: Vocabulary, state: int, missing: int, top: int):
    distribution = Distribution(vocab, state, missing)
    ranked = distribution.top(top)
    assert distribution.best() == ranked[0][1] == vocab.choose(state, 0, missing)
    assert [t for _, t in ranked] == [t for _, t in distribution.top(top + 5)][:top]
    values = [v for v, _ in ranked]
    assert values == sorted(values, reverse=True)
    assert len({t for _, t in ranked}) == top
    assert all(v <= 0 for v in values)


@settings(deadline=None, max_examples=30)
@given(state=STATES)
def test_probabilities_sum_to_about_one(vocab: Vocabulary, state: int):
    total = sum(2.718281828**v for v, _ in Distribution(vocab, state, 0).top(vocab.size))
    assert 0.9 < total < 1.2


@pytest.mark.parametrize(
    "adjust", [(1.5, 0.0, 1.0, {}), (0.0, 1.5, 1.0, {}), (0.0, 0.0, 1.6, {}), (-1.0, 0.0, 1.0, {})]
)
def test_penalties_see_output_only_so_a_naive_replay_differs(vocab: Vocabulary, adjust: tuple):
    prompt = [300, 301, 302]
    plain = generate(vocab, prompt, 200)
    whole = generate(vocab, prompt, 200, adjust)
    assert whole != plain
    assert generate(vocab, prompt, 200, adjust) == whole
    naive = [generate(vocab, prompt + whole[:cut], 200 - cut, adjust) == whole[cut:] for cut in (60, 100, 140)]
    assert not all(naive)


def test_a_bias_replaces_a_frequency_penalty_exactly(vocab: Vocabulary):
    prompt = [300, 301, 302]
    penalty = 1.5
    whole = generate(vocab, prompt, 200, (penalty, 0.0, 1.0, {}))
    for cut in (60, 140):
        bias: dict[int, float] = {}
        for token in whole[:cut]:
            bias[token] = bias.get(token, 0.0) - penalty
        assert generate(vocab, prompt + whole[:cut], 200 - cut, (penalty, 0.0, 1.0, bias)) == whole[cut:]


def test_a_penalty_counts_before_the_factor_and_the_bias_after_it():
    adjust = LogitAdjustments(frequency=0.5, presence=0.25, repetition=2.0, bias={7: 1.0}, counts={7: 2, 8: 1})
    assert adjust.adjust(7, 3.25) == (3.25 - 1.25) / 2 + 1.0
    assert adjust.adjust(8, 0.25) == (0.25 - 0.75) * 2
    assert adjust.adjust(9, 3.0) == 3.0


def test_banning_likely_tokens_picks_unlikely_one(vocab: Vocabulary):
    likely = [t for _, t in Distribution(vocab, 5, 0).top(8)]
    distribution = Distribution(vocab, 5, 0, adjust=LogitAdjustments(bias=dict.fromkeys(likely, -100.0)))
    assert distribution.best() not in likely
    assert distribution.top(1)[0][1] == distribution.best()


def test_replay_and_prompt_give_the_values_of_the_first_run(vocab: Vocabulary):
    prompt = [300, 301, 302]
    first = request(vocab, prompt, 60, logs=(-1, 2, (40,)))
    while first.step(token_fault=None) is None:
        pass
    again = request(vocab, prompt + first.out[:20], 40, logs=(0, 2, (40,)))
    again.log_input(origin(0, "a"))
    while again.step(token_fault=None) is None:
        pass
    assert again.output_logs == first.output_logs[20:]
    assert again.input_logs[0] == (None, 300, None, None)
    assert again.input_logs[3:] == first.output_logs[:20]


def test_lists_as_they_stand_in_a_frame():
    lists = LogprobLists(LogprobOptions(0, 1, (5,), text=True), lambda token: f"<{token}>\n")
    assert lists.body().startswith(
        b'"input_token_logprobs":[],"output_token_logprobs":[],"output_token_logprobs_length":0'
    )
    entry = (-0.5, 9, [(-0.25, 8)], [(-3.0, 5)])
    lists.take([(None, 7, None, None), entry], [entry])
    chosen = b'[-0.5,9,"<9>\\n"]'
    top = b'[[-0.25,8,"<8>\\n"]]'
    ids = b'[[-3.0,5,"<5>\\n"]]'
    assert lists.body() == b"".join(
        (
            b'"input_token_logprobs":[[null,7,"<7>\\n"],', chosen, b'],"output_token_logprobs":[', chosen,
            b'],"output_token_logprobs_length":1,"input_top_logprobs":[null,', top, b'],"output_top_logprobs":[', top,
            b'],"input_token_ids_logprobs":[null,', ids, b'],"output_token_ids_logprobs":[', ids, b"],",
        )
    )  # fmt: skip


def test_entry_without_top_logprobs(vocab: Vocabulary):
    value, token, top, ids = LogprobRequest().entry(Distribution(vocab, 5, 0), 300)
    assert (token, top, ids) == (300, None, None)
    assert value is not None
    assert value < 0
