"""Planning the request that continues a stream on another worker."""

import math
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from infctl.domain.model import Contract
from infctl.domain.request.replay import CONTEXT_RESERVE, Continue, FinishHere, Sampling, plan_replay, replayability

EOS = frozenset({2})
GREEDY = Sampling(max_new=100, temperature=0.0)


def plan(sampling: Sampling, *committed: int, prompt: int = 10, context: int = 1000) -> Continue | FinishHere:
    return plan_replay(sampling, prompt_tokens=prompt, committed=committed, eos_ids=EOS, context_length=context)


def test_limits_subtract_committed_tokens() -> None:
    assert plan(replace(GREEDY, min_new=10), 5, 6, 7) == Continue(97, 7, ())


def test_before_the_first_token_nothing_is_adjusted() -> None:
    sampling = replace(GREEDY, min_new=10, frequency_penalty=0.5, logit_bias=((9, 1.5),))
    assert plan(sampling) == Continue(100, 10, ((9, 1.5),))


@pytest.mark.parametrize(("k", "left"), [(1, 0), (4, 0), (2, 0)])
def test_min_new_never_falls_below_zero(k: int, left: int) -> None:
    replay = plan(replace(GREEDY, min_new=1), *range(5, 5 + k))
    assert isinstance(replay, Continue) and replay.min_new == left


@pytest.mark.parametrize(
    ("sampling", "committed", "expected"),
    [
        (GREEDY, (5, 2), FinishHere("stop", 2)),
        (replace(GREEDY, stop_token_ids=frozenset({7})), (5, 7), FinishHere("stop", 7)),
        (replace(GREEDY, max_new=2), (5, 6), FinishHere("length")),
        (replace(GREEDY, max_new=2), (5, 2), FinishHere("stop", 2)),
        (replace(GREEDY, max_new=2), (5, 6, 7), FinishHere("length")),
        (replace(GREEDY, max_new=0), (5,), FinishHere("length")),
    ],
)
def test_a_stream_that_is_complete_needs_no_worker(
    sampling: Sampling, committed: tuple[int, ...], expected: FinishHere
) -> None:
    assert plan(sampling, *committed) == expected


@pytest.mark.parametrize(
    ("sampling", "committed"),
    [
        (replace(GREEDY, ignore_eos=True), (5, 2)),
        (replace(GREEDY, ignore_eos=True, stop_token_ids=frozenset({7})), (5, 7)),
        (replace(GREEDY, min_new=3), (5, 2)),
        (GREEDY, (2, 5)),
    ],
    ids=["eos ignored", "the engine ignores stop ids too", "below min_new", "stop id not last"],
)
def test_inactive_stop_id_does_not_finish(sampling: Sampling, committed: tuple[int, ...]) -> None:
    assert isinstance(plan(sampling, *committed), Continue)


@pytest.mark.parametrize(
    ("room", "finishes"), [(CONTEXT_RESERVE + 1, False), (CONTEXT_RESERVE, True), (0, True), (-3, True)]
)
def test_a_prefix_that_the_engine_would_not_admit_ends_as_length(room: int, finishes: bool) -> None:
    replay = plan(GREEDY, 5, 6, prompt=10, context=12 + room)
    assert (replay == FinishHere("length")) is finishes


def test_an_unknown_context_length_cuts_nothing_short() -> None:
    assert plan(GREEDY, 5, 6, context=0) == Continue(98, 0, ())


def test_frequency_penalty_becomes_bias() -> None:
    replay = plan(replace(GREEDY, frequency_penalty=0.5, logit_bias=((5, 1.0), (9, 3.0))), 5, 6, 5)
    assert isinstance(replay, Continue)
    assert dict(replay.logit_bias) == {5: 0.0, 6: -0.5, 9: 3.0}


def test_without_a_penalty_the_bias_travels_unchanged() -> None:
    replay = plan(replace(GREEDY, logit_bias=((5, 1.0),)), 5, 5)
    assert isinstance(replay, Continue) and replay.logit_bias == ((5, 1.0),)


@settings(max_examples=150)
@given(
    st.integers(1, 30),
    st.integers(0, 10),
    st.lists(st.integers(3, 6), max_size=40),
    st.integers(1, 29),
    st.sampled_from([0.0, 0.25]),
)
def test_two_moves_ask_for_the_same_as_one(
    max_new: int, min_new: int, tokens: list[int], cut: int, penalty: float
) -> None:
    """Moving after `cut` tokens and again at the end leaves the limits that one move at the end leaves."""
    sampling = Sampling(max_new, min_new, temperature=0.0, frequency_penalty=penalty)
    once = plan(sampling, *tokens)
    first = plan(sampling, *tokens[:cut])
    if not isinstance(first, Continue) or cut > len(tokens):
        return
    between = replace(sampling, max_new=first.max_new, min_new=first.min_new, logit_bias=first.logit_bias)
    twice = plan(between, *tokens[cut:], prompt=10 + cut)
    if isinstance(once, FinishHere) or isinstance(twice, FinishHere):
        assert once == twice
        return
    assert (once.max_new, once.min_new) == (twice.max_new, twice.min_new)
    bias_once = dict(once.logit_bias)
    bias_twice = dict(twice.logit_bias)
    assert bias_once.keys() == bias_twice.keys() and all(math.isclose(bias_once[t], bias_twice[t]) for t in bias_once)


@pytest.mark.parametrize(
    ("sampling", "deterministic", "contract", "reason"),
    [
        (GREEDY, True, Contract.EXACT, ""),
        (GREEDY, False, Contract.CONTINUABLE, "endpoint-not-deterministic"),
        (replace(GREEDY, temperature=0.7), True, Contract.CONTINUABLE, "sampled-without-seed"),
        (replace(GREEDY, temperature=0.7, seed=1), True, Contract.EXACT, ""),
        (replace(GREEDY, temperature=0.7, seed=0), True, Contract.EXACT, ""),
        (replace(GREEDY, repetition_penalty=1.1), True, Contract.NONE, "repetition-penalty"),
        (replace(GREEDY, presence_penalty=0.1), True, Contract.NONE, "presence-penalty"),
        (replace(GREEDY, frequency_penalty=0.1), True, Contract.CONTINUABLE, "frequency-penalty"),
        (replace(GREEDY, extras=frozenset({"regex"})), True, Contract.NONE, "grammar"),
        (replace(GREEDY, extras=frozenset({"return_logprob", "regex"})), False, Contract.NONE, "grammar"),
        (replace(GREEDY, extras=frozenset({"lora_path"})), True, Contract.NONE, "adapter"),
        (replace(GREEDY, extras=frozenset({"top_p"})), True, Contract.EXACT, ""),
    ],
)
def test_contract_and_reason(sampling: Sampling, deterministic: bool, contract: Contract, reason: str) -> None:
    assert replayability(sampling, deterministic=deterministic) == (contract, reason)


def test_known_adapter_is_replayable() -> None:
    sampling = replace(GREEDY, extras=frozenset({"lora_path"}))
    assert replayability(sampling, deterministic=True, adapter=True) == (Contract.EXACT, "")
    sampling = replace(GREEDY, extras=frozenset({"lora_path", "regex"}))
    assert replayability(sampling, deterministic=True, adapter=True) == (Contract.NONE, "grammar")


def test_zero_token_request_is_dispatched() -> None:
    assert plan(replace(GREEDY, max_new=0)) == Continue(0, 0, ())


ALL_CAPABILITIES = frozenset({"grammar", "penalties", "stop_regex", "thinking_budget", "seed"})


@pytest.mark.parametrize(
    ("changes", "capability", "reason"),
    [
        ({"extras": frozenset({"structural_tag"})}, "grammar", "grammar"),
        ({"extras": frozenset({"stop_regex"})}, "stop_regex", "stop-regex"),
        ({"extras": frozenset({"max_thinking_tokens"})}, "thinking_budget", "thinking-budget"),
        ({"repetition_penalty": 1.1}, "penalties", "repetition-penalty"),
        ({"presence_penalty": 0.1}, "penalties", "presence-penalty"),
        ({"extras": frozenset({"regex"}), "frequency_penalty": 0.1}, "penalties", "frequency-penalty"),
    ],
)
def test_stateful_feature_needs_capability(changes, capability, reason):
    sampling = replace(GREEDY, **changes)
    others = ALL_CAPABILITIES - {capability}
    assert replayability(sampling, deterministic=True, capabilities=ALL_CAPABILITIES) == (Contract.EXACT, "")
    assert replayability(sampling, deterministic=True, capabilities=others) == (Contract.NONE, reason)
    unseen = replayability(sampling, deterministic=True, capabilities=others, unseen=True)
    assert unseen == (Contract.RESTART_ONLY, reason)
    assert plan(replace(sampling, min_new=5), 5, 6) == Continue(98, 3, (), carried=2)
    assert plan(sampling).carried == 0


def test_a_grammar_that_has_ended_is_not_replayed_even_with_ignore_eos():
    eos = min(EOS)
    assert plan(replace(GREEDY, ignore_eos=True, extras=frozenset({"regex"})), 5, eos) == FinishHere("stop", eos)
