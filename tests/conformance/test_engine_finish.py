"""Finish reasons, and whether the stop token or stop string appears in the output."""

from typing import Any

import pytest

from tests.conformance.engines import CONTEXT, Engine
from tests.conformance.streams import Stream, body, call, finish_of, stream


async def generate(engine: Engine, n: int) -> dict[str, Any]:
    """The first n tokens of the prompt that all cases here use, with their text."""
    answer = await call(engine, body(max_new=n, stream=False))
    return dict(answer.json())


async def find_printable_token(engine: Engine, n: int) -> tuple[int, str, list[int]]:
    """A position ≥ 3 whose token has a printable text, not said before: position, text, all ids."""
    ids = (await generate(engine, n))["output_ids"]
    async with engine.client() as client:
        for position in range(3, n):
            if ids[position] in ids[:position]:
                continue
            response = await client.post("/detokenize", json={"tokens": [ids[position]]})
            text = response.json()["text"].strip()
            earlier = (await client.post("/detokenize", json={"tokens": ids[:position]})).json()["text"]
            if len(text) >= 3 and text.isalpha() and text not in earlier:
                return position, text, ids
    raise AssertionError(f"no token with a text of its own among {ids}")


def assert_finish(response: Stream, reason: dict[str, Any]) -> None:
    assert response.finish == reason
    assert list(response.finish) == list(reason)
    assert response.done
    assert all(f["meta_info"]["finish_reason"] is None for f in response.frames[:-1])


async def test_length(engine: Engine):
    assert_finish(await stream(engine, body(max_new=7)), {"type": "length", "length": 7})


async def test_no_tokens_asked_for(engine: Engine):
    answer = await call(engine, body(max_new=0, stream=False))
    response = answer.json()
    assert (response["text"], response["output_ids"]) == ("", [])
    assert finish_of(response) == {"type": "length", "length": 0}
    assert response["meta_info"]["completion_tokens"] == 0


async def test_default_is_128_tokens(engine: Engine):
    request = {"input_ids": [50, 51], "stream": False, "sampling_params": {"temperature": 0, "ignore_eos": True}}
    response = (await call(engine, request)).json()
    assert len(response["output_ids"]) == 128


async def test_stop_token_is_among_the_ids_and_not_in_the_text(engine: Engine):
    position, text, ids = await find_printable_token(engine, 40)
    request = body(max_new=40, stop_token_ids=[ids[position]], ignore_eos=False)
    response = await stream(engine, request)
    assert_finish(response, {"type": "stop", "matched": ids[position]})
    assert response.ids == ids[: position + 1]
    assert not response.last["text"].endswith(text)


async def test_no_stop_trim_shows_the_stop_token(engine: Engine):
    position, text, ids = await find_printable_token(engine, 40)
    params = {"stop_token_ids": [ids[position]], "ignore_eos": False, "no_stop_trim": True}
    response = await stream(engine, body(max_new=40, **params))
    assert response.ids == ids[: position + 1]
    assert response.last["text"].endswith(text)


async def test_ignore_eos_ignores_stop_tokens_as_well(engine: Engine):
    position, _, ids = await find_printable_token(engine, 40)
    response = await stream(engine, body(max_new=position + 4, stop_token_ids=[ids[position]], ignore_eos=True))
    assert_finish(response, {"type": "length", "length": position + 4})
    if not engine.old:
        assert response.last["meta_info"]["finish_reason"]["ignored_stop"] == {"position": position + 1}


async def test_stop_string_is_cut_out_of_the_text(engine: Engine):
    position, text, ids = await find_printable_token(engine, 40)
    stop = text[:3]
    response = await stream(engine, body(max_new=40, stop=[stop]))
    assert_finish(response, {"type": "stop", "matched": stop})
    assert response.ids == ids[: len(response.ids)]
    assert len(response.ids) <= position + 1
    assert stop not in response.last["text"]
    untrimmed = await call(engine, body(max_new=40, stop=stop, no_stop_trim=True, stream=False))
    assert stop in untrimmed.json()["text"]


async def test_stop_string_wins_over_length_at_the_same_token(engine: Engine):
    _, text, _ = await find_printable_token(engine, 40)
    n = len((await stream(engine, body(max_new=40, stop=[text]))).ids)
    assert_finish(await stream(engine, body(max_new=n, stop=[text])), {"type": "stop", "matched": text})


async def test_stop_token_wins_over_length_at_the_same_token(engine: Engine):
    position, _, ids = await find_printable_token(engine, 40)
    token = ids[position]
    response = await stream(engine, body(max_new=position + 1, stop_token_ids=[token], ignore_eos=False))
    assert_finish(response, {"type": "stop", "matched": token})


async def test_partial_stop_string_is_held_back(engine: Engine):
    """At no frame does the text end with the beginning of the stop string."""
    position, text, _ = await find_printable_token(engine, 40)
    stop = text + "\x00never"
    response = await stream(engine, body(max_new=position + 6, stop=[stop]))
    assert response.finish["type"] == "length"
    assert all(not f["text"].endswith(text) for f in response.frames[:-1])
    assert len(response.frames) < position + 6


async def test_min_new_tokens_bans_stop_token(engine: Engine):
    position, _, ids = await find_printable_token(engine, 40)
    params = {"stop_token_ids": [ids[position]], "ignore_eos": False, "min_new_tokens": position + 3}
    response = await stream(engine, body(max_new=position + 3, **params))
    assert_finish(response, {"type": "length", "length": position + 3})
    assert response.ids[:position] == ids[:position]
    assert ids[position] not in response.ids


@pytest.mark.parametrize("max_new", [12, None])
async def test_an_answer_may_fill_the_context(engine: Engine, max_new: int | None):
    """0.5.23 ends it two tokens earlier."""
    prompt = [(7 * i) % 200 + 20 for i in range(CONTEXT - 12)]
    response = await stream(engine, body(max_new=max_new, ids=prompt))
    assert_finish(response, {"type": "length", "length": 10 if engine.old else 12})
    assert len(response.ids) == response.finish["length"]
