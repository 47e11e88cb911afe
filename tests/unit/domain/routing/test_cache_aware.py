"""The cache-aware and session policies, and the prefix cache that a gateway keeps for each replica."""

import math
import subprocess
import sys
from collections import Counter
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest

from infctl.domain.model import Endpoint, Role
from infctl.domain.routing.cache.prefix import BLOCK, block_hashes, namespace
from infctl.domain.routing.cache.prefix_cache import PrefixCache
from infctl.domain.routing.cache.prefix_holds import PrefixHolds
from infctl.domain.routing.moves.capacity import LostStream, Survivor, absorb
from infctl.domain.routing.pairs import route
from infctl.domain.routing.policies.cache_aware import CacheState, cache_aware
from infctl.domain.routing.policies.session import by_session
from infctl.domain.routing.selection import Requirements

A, B, C = (Endpoint(name, "p", 1, name, "", "m", "r", "t", 99999, 100, 32, 32) for name in "abc")
BLOCKS = block_hashes(range(10 * BLOCK))


def prompt(popularity=1, **states):
    return SimpleNamespace(
        tokens=2100,
        stream_seconds=10.0,
        states=lambda endpoints: [states.get(e.group, CacheState()) for e in endpoints],
        popularity=lambda tokens: popularity,
    )


@pytest.mark.parametrize(
    ("known", "load", "chosen"),
    [
        pytest.param(prompt(b=CacheState(2000)), {"b": 8}, B, id="a chat stays with a busier group"),
        pytest.param(prompt(b=CacheState(64)), {"b": 1}, A, id="a short prefix does not count"),
        pytest.param(prompt(a=CacheState(0, 9000)), {"b": 6}, B, id="queued prefill counts without a prefix"),
        pytest.param(prompt(b=CacheState(2000, decode_delay=2.0)), {}, A, id="slow decoding outweighs the prefix"),
        pytest.param(prompt(b=CacheState(2000, 20000)), {}, A, id="a long queue outweighs the prefix"),
        pytest.param(prompt(b=CacheState(2000)), {"b": 33}, A, id="so does the wait for a slot"),
        pytest.param(prompt(32, b=CacheState(2000)), {"b": 2}, A, id="a hot prefix spreads"),
        pytest.param(prompt(32, b=CacheState(2000)), {}, B, id="but not while its group is idle"),
        pytest.param(prompt(a=CacheState(512, 0, 1000), b=CacheState(512, 0, 9000)), {"b": 1}, B, id="faster"),
        pytest.param(prompt(a=CacheState(retention=60)), {}, B, id="a new prompt goes where it evicts nothing"),
    ],
)
def test_cache_aware_choice(known, load, chosen):
    assert cache_aware(known, [A, B], load) is chosen


@pytest.mark.parametrize("tokens", [20_000, 120_000])
@pytest.mark.parametrize(
    ("sharers", "load", "chosen"),
    [
        pytest.param(0, {"b": 30}, B, id="an agent stays"),
        pytest.param(2, {"b": 30}, B, id="also with a few parallel calls"),
        pytest.param(5, {"b": 5}, A, id="a crowd gets a second copy"),
        pytest.param(20, {"a": 20, "b": 20}, B, id="but not on a group that is as busy"),
    ],
)
def test_a_long_prefix_is_copied_only_to_even_out_the_load(tokens, sharers, load, chosen):
    known = prompt(max(1, sharers), b=CacheState(tokens, sharers=sharers))
    known.tokens = tokens + 100
    assert cache_aware(known, [A, B], load) is chosen


def test_a_block_is_held_once_until_its_last_holder_ends():
    holds = PrefixHolds()
    prompts = [(BLOCKS, 0), (BLOCKS[:4], 0), (BLOCKS[:2], 0), (BLOCKS[:3], namespace("adapter"))]
    for held in prompts:
        holds.add(*held)
    assert (len(holds), holds.shared, holds.count_holders(BLOCKS[1], 0)) == (13, 4, 3)
    for held, left in zip(prompts, [(7, 2), (5, 0), (3, 0), (0, 0)], strict=True):
        holds.remove(*held)
        assert (len(holds), holds.shared) == left


def test_of_a_pair_the_prefill_worker_is_chosen_by_its_cache():
    workers = [replace(A, role=Role.PREFILL), replace(B, role=Role.PREFILL), replace(C, role=Role.DECODE)]
    pair = route(workers, Requirements("m"), {"b": 2}, policy=partial(cache_aware, prompt(b=CacheState(2000))))
    assert (pair.prefill.group, pair.decoder.group) == ("b", "c")


def test_a_full_group_is_passed_over_whatever_it_has_cached():
    policy = partial(by_session, next(s for s in "stuvwxyz" if by_session(s, [A, B], {}) is B))
    assert route([A, B], Requirements("m"), {"b": 64}, policy=policy).decoder is A


def test_sessions_spread_by_slots_and_only_those_of_a_lost_group_move():
    large = replace(C, max_running=64)
    before = {str(n): by_session(str(n), [A, B, large], {}) for n in range(1000)}
    assert 440 < Counter(before.values())[large] < 560
    assert all(by_session(session, [large, A], {}) is was for session, was in before.items() if was is not B)


def test_another_process_computes_the_same_hashes():
    code = f"from infctl.domain.routing.cache.prefix import *; print(block_hashes(range({10 * BLOCK})), namespace('x'))"
    process = subprocess.run([sys.executable, "-c", code], env={"PYTHONHASHSEED": "7"}, capture_output=True, text=True)
    assert process.stdout == f"{BLOCKS} {namespace('x')}\n"


def test_a_prefix_matches_only_from_its_start_and_in_its_namespace():
    cache = PrefixCache()
    cache.add(BLOCKS[:6], namespace("adapter"), 1.0)
    assert cache.match(BLOCKS, namespace("adapter")) == 6
    assert cache.match(block_hashes(range(BLOCK, 9 * BLOCK)), namespace("adapter")) == 0
    assert [cache.match(BLOCKS, space) for space in (0, namespace("other"), namespace("", "adapter"))] == [0, 0, 0]


def test_a_wrong_guess_does_not_change_a_match():
    for held in range(11):
        cache = PrefixCache()
        cache.add(BLOCKS[:held], 0, 1.0)
        assert {cache.match(BLOCKS, 0, guess) for guess in range(11)} == {held}


def test_history_is_bounded_and_loses_the_ends_of_old_prompts_first():
    cache = PrefixCache()
    other = block_hashes(range(1, 5 * BLOCK))
    cache.capacity = 12
    assert cache.retention(1.0) == math.inf
    cache.add(BLOCKS, 0, 1.0)
    cache.add(other, 0, 2.0)
    assert (len(cache), cache.match(BLOCKS), cache.match(other), cache.retention(5.0)) == (12, 8, 4, 4.0)


def test_a_late_removal_spares_what_was_sent_after_it():
    cache = PrefixCache()
    cache.add(BLOCKS, 0, 1.0)
    cache.add(BLOCKS[:4], 0, 3.0)
    cache.update([], BLOCKS, 2.0)
    assert cache.match(BLOCKS) == 4


@pytest.mark.parametrize(("complete", "sent", "left"), [(True, 1.0, 2), (False, 1.0, 10), (True, 3.0, 10)])
def test_only_a_complete_and_newer_snapshot_overrules_history(complete, sent, left):
    cache = PrefixCache()
    cache.add(BLOCKS, 0, sent)
    cache.replace(BLOCKS[:2], 2.0, complete=complete)
    assert cache.match(BLOCKS) == left


def test_a_plan_counts_only_uncached_tokens_but_memory_for_all():
    streams = [LostStream(name, 1000, frozenset("ab"), cached={"b": 900}) for name in "xyz"]
    after = absorb(streams, [Survivor("a", 9, None, 100.0), Survivor("b", 9, 2000, 100.0)])
    assert [(share.group, share.streams, share.tokens) for share in after.shares] == [("a", 1, 1000), ("b", 2, 200)]
