"""The simulator's KV memory: prefix caching, eviction and retraction."""

import random
from functools import reduce
from typing import Any
from unittest.mock import Mock

import pytest

from infctl_daemon.engine.sim.argv import Options
from infctl_daemon.engine.sim.ipc import pack_ids
from infctl_daemon.engine.sim.model import write_model
from infctl_daemon.engine.sim.ranks import kv
from infctl_daemon.engine.sim.ranks.attention_rank import AttentionRank
from infctl_daemon.engine.sim.ranks.kv import Memory
from infctl_daemon.engine.sim.ranks.request import Request
from infctl_daemon.engine.sim.sampling.tokens import Vocabulary, fold
from infctl_engine.cost_curve import CostCurve
from tests.unit.engine.sim.generation_parameters import PARAMS


@pytest.fixture(scope="module")
def vocab(tmp_path_factory: pytest.TempPathFactory) -> Vocabulary:
    out = tmp_path_factory.mktemp("model")
    write_model(out)
    return Vocabulary(out)


def request(vocab: Vocabulary, ids: list[int], generated: int = 0, **params: Any) -> Request:
    new_request = Request("r", pack_ids(ids), {**PARAMS, **params}, vocab, lambda _: "", 0)
    new_request.out = [300] * generated
    return new_request


def test_a_prompt_is_cached_up_to_its_last_token_once_it_was_computed(vocab: Vocabulary):
    memory = Memory(100, 7, keep=True)
    first = request(vocab, [1, 2, 3, 4])
    assert memory.enter(first) == 4
    memory.remember(first)
    again = request(vocab, [1, 2, 3, 4])
    longer = request(vocab, [1, 2, 3, 4, 5])
    assert (memory.enter(again), again.cached, again.state) == (1, 3, first.state)
    assert (memory.enter(longer), longer.cached) == (1, 4)
    assert memory.enter(request(vocab, [1, 9, 3, 4])) == 3


@pytest.mark.parametrize("other", [{"adapter": "one"}, {"space": 5}])
def test_another_adapter_or_key_has_a_cache_of_its_own(vocab: Vocabulary, other: dict[str, Any]):
    memory = Memory(100, 7, keep=True)
    first = request(vocab, [1, 2, 3])
    memory.enter(first)
    memory.remember(first)
    assert memory.enter(request(vocab, [1, 2, 3], **other)) == 3


def test_log_probabilities_of_the_prompt_need_it_computed(vocab: Vocabulary):
    memory = Memory(100, 7, keep=True)
    first = request(vocab, [1, 2, 3, 4])
    memory.enter(first)
    memory.remember(first)
    assert memory.enter(request(vocab, [1, 2, 3, 4], logs=(2, 0, ()))) == 2
    assert memory.enter(request(vocab, [1, 2, 3, 4], logs=(-1, 0, ()))) == 1


def test_without_a_cache_everything_is_computed(vocab: Vocabulary):
    memory = Memory(100, 7, keep=False)
    first = request(vocab, [1, 2, 3])
    memory.enter(first)
    memory.remember(first)
    assert memory.enter(request(vocab, [1, 2, 3])) == 3


def test_eviction_is_lru(vocab: Vocabulary):
    memory = Memory(8, 7, keep=True)
    old = request(vocab, [1, 2, 3, 4])
    new = request(vocab, [5, 6, 7, 8])
    for cached in (old, new):
        memory.enter(cached)
        memory.remember(cached)
        memory.release(cached)
    memory.trim(4)
    assert memory.enter(request(vocab, [5, 6, 7, 8])) == 1
    assert memory.enter(request(vocab, [1, 2, 3, 4])) == 4


def prefill(capacity: int, requests: list[Request], **options: Any) -> AttentionRank:
    memory = Memory(capacity, 7, keep=True)
    rank = AttentionRank(Options(model_path="", tokenizer_path="", **options), memory, CostCurve())
    rank.waiting += requests
    while step := rank.begin_prefill():
        rank.end_prefill(*step)
    return rank


def test_shortest_outputs_are_retracted_first(vocab: Vocabulary):
    batch = [request(vocab, [n] * 5, generated=n) for n in (9, 2, 6)]
    rank = prefill(50, batch)
    rank.make_room(7)
    assert list(rank.waiting) == [batch[1]]
    rank.make_room(100)
    assert rank.running == batch[:1]
    assert batch[0].out_of_memory


def test_a_shared_prefix_is_computed_and_held_once(vocab: Vocabulary):
    rank = prefill(200, [request(vocab, [1] * 100 + [n]) for n in range(2, 12)], max_running_requests=8)
    loads = rank.publish(0)
    assert (loads.running, loads.used_tokens, loads.prefilled) == (8, 108, 108)
    assert (loads.waiting, loads.uncached_tokens) == (2, 2 * 108 // 8)  # estimated from the eight before them


def test_cached_tokens_are_not_hashed_again(vocab: Vocabulary, monkeypatch: pytest.MonkeyPatch):
    counted_fold = Mock(wraps=fold)
    monkeypatch.setattr(kv, "fold", counted_fold)
    memory = Memory(1000, 7, keep=True)
    for length in range(100, 1001, 100):
        growing = request(vocab, list(range(length)))
        memory.enter(growing)
        memory.remember(growing)
        memory.release(growing)
    assert counted_fold.call_count == 1000


def test_states_and_usage_survive_splits_and_evictions(vocab: Vocabulary):
    rng = random.Random(0)
    memory = Memory(60, 7, keep=True)
    running: list[Request] = []
    for _ in range(2000):
        new = request(vocab, rng.choices([1, 2], [5, 1], k=rng.randint(1, 12)))
        memory.enter(new)
        assert new.state == reduce(fold, new.ids, 7)
        memory.remember(new)
        running.append(new)
        if len(running) > 3:
            memory.release(running.pop(rng.randrange(4)))
        memory.trim(memory.used)
        assert memory.used == len({tuple(r.ids[: n + 1]) for r in running for n in range(len(r.ids))})


def test_retracted_request_is_recomputed(vocab: Vocabulary):
    memory = Memory(100, 7, keep=True)
    retracted = request(vocab, [1, 2, 3], adjust=(1.0, 0.0, 1.0, {}))
    memory.enter(retracted)
    memory.remember(retracted)
    for _ in range(4):
        retracted.step(token_fault=None)
    state = retracted.state
    retracted.retract()
    memory.release(retracted)
    assert retracted.retractions == 1
    assert memory.enter(retracted) == 4
    assert retracted.state == state
