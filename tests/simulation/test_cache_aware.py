"""The control follows sglang-router's rule."""

import pytest

from tests.simulation import cache_aware
from tests.simulation.cache_aware import CacheAware

pytestmark = pytest.mark.simulation

PROMPT = list(range(1600))
OTHER = list(range(2000, 3600))


@pytest.fixture
def policy():
    """It has sent PROMPT to b."""
    policy = CacheAware()
    assert policy.route(PROMPT, {"a": 1, "b": 0}) == "b"
    return policy


@pytest.mark.parametrize(("shared", "engine"), [(0, "a"), (480, "a"), (496, "b"), (1600, "b")])
def test_prompt_follows_a_match_of_more_than_three_tenths(policy, shared, engine):
    assert policy.route(PROMPT[:shared] + OTHER[shared:], {"a": 0, "b": 9}) == engine


@pytest.mark.parametrize(("low", "high", "engine"), [(0, 64, "b"), (0, 65, "a"), (200, 300, "b"), (200, 301, "a")])
def test_load_beyond_both_thresholds_outweighs_a_match(policy, low, high, engine):
    assert policy.route(PROMPT, {"a": low, "b": high}) == engine


def test_conversation_stays_where_its_last_step_ran(policy):
    assert policy.route(PROMPT + OTHER[:100], {"a": 0, "b": 65}) == "a"
    assert policy.route(PROMPT + OTHER[:200], {"b": 0, "a": 9}) == "a"


def test_forgotten_engine_matches_nothing(policy):
    policy.forget("b")
    assert policy.route(PROMPT, {"a": 0, "b": 1}) == "a"


@pytest.mark.parametrize(("room", "engine"), [(2400, "b"), (2000, "a")])
def test_full_tree_loses_the_end_of_its_oldest_prompt(policy, monkeypatch, room, engine):
    monkeypatch.setattr(cache_aware, "MAX_TREE_TOKENS", room)
    policy.route(OTHER, {"b": 0})
    assert policy.route(PROMPT, {"a": 0, "b": 1}) == engine
