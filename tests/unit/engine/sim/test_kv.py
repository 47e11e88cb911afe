"""The simulator's KV memory: prefix caching, eviction and retraction."""

from typing import Any

import pytest

from infctl_daemon.engine.sim.model import write_model
from infctl_daemon.engine.sim.ranks.kv import Memory, to_retract
from infctl_daemon.engine.sim.ranks.request import Request
from infctl_daemon.engine.sim.sampling.tokens import Vocabulary

PARAMS: dict[str, Any] = {
    "max_new": 50, "min_new": 0, "stop_ids": [], "stops": [], "ignore_eos": True, "no_stop_trim": False,
    "skip_special": True, "every": 1, "salt": 0, "adjust": (0.0, 0.0, 1.0, {}), "logs": None, "space": 0,
    "adapter": None, "features": [],
}  # fmt: skip


@pytest.fixture(scope="module")
def vocab(tmp_path_factory: pytest.TempPathFactory) -> Vocabulary:
    out = tmp_path_factory.mktemp("model")
    write_model(out)
    return Vocabulary(out)


def request(vocab: Vocabulary, ids: list[int], generated: int = 0, **params: Any) -> Request:
    new_request = Request("r", ids, {**PARAMS, **params}, vocab, lambda _: "", 0)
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
    memory.trim(4)
    assert memory.enter(request(vocab, [5, 6, 7, 8])) == 1
    assert memory.enter(request(vocab, [1, 2, 3, 4])) == 4


def test_shortest_outputs_are_retracted_first(vocab: Vocabulary):
    memory = Memory(30, 7, keep=True)
    batch = [request(vocab, [1] * 5, generated=n) for n in (9, 2, 6)]
    assert to_retract(batch, 1, memory) == [batch[1]]
    assert to_retract(batch[:1], 100, memory) == []
    assert to_retract([request(vocab, [1] * 40), request(vocab, [1] * 40)], 1, memory) != []
    assert len(to_retract([request(vocab, [1] * 40), request(vocab, [1] * 40)], 1, memory)) == 1


def test_retracted_request_is_recomputed(vocab: Vocabulary):
    memory = Memory(100, 7, keep=True)
    retracted = request(vocab, [1, 2, 3], adjust=(1.0, 0.0, 1.0, {}))
    memory.enter(retracted)
    memory.remember(retracted)
    for _ in range(4):
        retracted.step(token_fault=None)
    state = retracted.state
    retracted.retract()
    assert retracted.retractions == 1
    assert memory.enter(retracted) == 4
    assert retracted.state == state
