"""The basis of stream migration: a prompt plus the first k output tokens continues exactly."""

import asyncio

import pytest

from tests.conformance.engines import Engine
from tests.conformance.streams import body, call, stream

TOKENS = 144


_WHOLE: dict[str, tuple[list[int], list[int]]] = {}


@pytest.fixture
async def whole(engine: Engine) -> tuple[list[int], list[int]]:
    """Prompt ids and the uninterrupted output, the same for every start of one kind of engine."""
    if engine.kind in _WHOLE:
        return _WHOLE[engine.kind]
    async with engine.client() as client:
        prompt = (await client.post("/tokenize", json={"prompt": "one rank of the group is lost"})).json()["tokens"]
    response = await stream(engine, body(max_new=TOKENS, ids=prompt))
    assert len(response.ids) == TOKENS
    return _WHOLE.setdefault(engine.kind, (prompt, response.ids))


async def test_greedy_replay_is_exact_at_every_cut(engine: Engine, whole: tuple[list[int], list[int]]):
    prompt, ids = whole
    cuts = (1, 7, 64, 127, TOKENS - 1)
    replies = await asyncio.gather(
        *(call(engine, body(max_new=TOKENS - k, ids=prompt + ids[:k], stream=False)) for k in cuts)
    )
    for k, reply in zip(cuts, replies, strict=True):
        assert reply.json()["output_ids"] == ids[k:], f"cut at {k}"
        assert reply.json()["meta_info"]["prompt_tokens"] == len(prompt) + k


async def test_output_has_no_short_period(whole: tuple[list[int], list[int]]):
    """Otherwise a wrong continuation could look right."""
    _, ids = whole
    for period in range(1, 17):
        tail = ids[-4 * period :]
        assert any(a != b for a, b in zip(tail, tail[period:], strict=False)), f"repeats every {period}"
    assert len(set(ids)) > 40


async def test_other_streams_beside_it_change_nothing(engine: Engine, whole: tuple[list[int], list[int]]):
    prompt, ids = whole
    responses = await asyncio.gather(
        stream(engine, body(max_new=24, ids=prompt)),
        stream(engine, body(max_new=24, text="another prompt beside it")),
        stream(engine, body(max_new=24, ids=prompt)),
    )
    assert responses[0].ids == responses[2].ids == ids[:24]


async def test_seed_works_without_deterministic_mode(engine: Engine):
    """0.5.23 ignores the seed."""

    async def sample(seed: int | None, ids: list[int]) -> list[int]:
        return (await stream(engine, body(max_new=27 - len(ids), ids=ids, temperature=1.0, sampling_seed=seed))).ids

    prompt = [70, 71, 72]
    seeded = await sample(7, prompt)
    assert (await sample(7, prompt) == seeded) is not engine.old
    assert (await sample(7, prompt + seeded[:5]) == seeded[5:]) is not engine.old
    assert await sample(8, prompt) != seeded
    assert await sample(None, prompt) != await sample(None, prompt)


async def test_a_cache_salt_has_a_prefix_cache_of_its_own(engine: Engine):
    async def cached(salt: str) -> int:
        answer = await call(engine, body(max_new=1, ids=list(range(60, 80)), stream=False) | {"cache_salt": salt})
        return int(answer.json()["meta_info"]["cached_tokens"])

    assert [await cached(salt) for salt in ("a", "a", "b")] == [0, 19, 0]
