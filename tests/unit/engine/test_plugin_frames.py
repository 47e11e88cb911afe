"""The plugin's frames carry only what is new, and parsing them does not pause other streams."""

import asyncio
from itertools import count
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from infctl_engine import frames
from infctl_engine.protocol import PARSED_DIFFERENTLY, PARSER_FAILED, Options, WireFrame, checksum
from infctl_engine.token_feed import ParsedDifferently, TokenFeed
from tests.unit.engine.byte_parser import LENGTH, PROMPT, ByteParser, parse


async def outputs_of(ids, finish=LENGTH):
    """Yield an output for each token. As in SGLang, its lists may have grown since."""
    lists = {"input_token_logprobs": [0], "output_token_logprobs": [-token for token in ids]}
    for length in range(1, len(ids) + 1):
        reason = finish if length == len(ids) else None
        yield {"output_ids": ids, "meta_info": {"completion_tokens": length, "finish_reason": reason, **lists}}


async def collect(outputs, options, feed=None):
    return [frame async for frame in frames.frames_of(outputs, "r1", options, feed)]


async def test_frames_have_new_ids_and_meta_at_both_ends():
    sent = await collect(outputs_of([5, 6, 7]), Options())
    assert [(frame.at, frame.ids) for frame in sent] == [(0, [5]), (1, [6]), (2, [7])]
    assert [frame.meta is not None for frame in sent] == [True, False, True]


async def test_logprobs_are_sent_once():
    sent = await collect(outputs_of([5, 6, 7]), Options(always_meta=True))
    assert [frame.meta["output_token_logprobs"] for frame in sent] == [[-5], [-6], [-7]]
    assert ["input_token_logprobs" in frame.meta for frame in sent] == [True, False, False]


async def test_abort_has_no_ids():
    abort = {"type": "abort"}
    sent = await collect(outputs_of([5, 5], abort), Options())
    assert sent[-1] == WireFrame("r1", 1, [], meta={"finish_reason": abort})


async def test_prefill_runs_during_a_long_replay(monkeypatch):
    clock = count(step=frames.TIME_SLICE / 4)
    monkeypatch.setattr(frames, "time", SimpleNamespace(monotonic=lambda: next(clock)))
    carried = b"a" * 100
    options = Options(steps=[1] * len(carried), checksum=checksum(parse(carried)))
    parser = Mock(wraps=ByteParser())
    steps_per_turn = []

    async def prefill():
        while sum(steps_per_turn) < len(carried):
            steps_per_turn.append(parser.parse.call_count - sum(steps_per_turn))
            await asyncio.sleep(0)
        async for output in outputs_of(list(b"b")):
            yield output

    (frame,) = await collect(prefill(), options, TokenFeed(parser, [*PROMPT, *carried], options))
    assert frame.deltas == [(("reasoning", "b"),)]
    assert max(steps_per_turn) <= 5


async def test_checksum_mismatch_fails_before_any_frame():
    options = Options(steps=[1, 1], checksum=1)
    feed = TokenFeed(ByteParser(), PROMPT, options)
    with pytest.raises(ParsedDifferently) as caught:
        await anext(frames.frames_of(outputs_of([5]), "r1", options, feed))
    assert PARSED_DIFFERENTLY in frames.error_event("r1", caught.value).decode()


async def test_parser_error_does_not_quote_the_output():
    parser = ByteParser()
    parser.parse = Mock(side_effect=ValueError("private words"))
    with pytest.raises(frames.ParserFailed) as caught:
        await collect(outputs_of([5]), Options(), TokenFeed(parser, PROMPT, Options()))
    event = frames.error_event("r1", caught.value).decode()
    assert PARSER_FAILED in event
    assert "private" not in event
