"""Turns the tokenizer manager's cumulative outputs into frames that carry only what is new (ADR 17)."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Iterator
from typing import Any

import msgspec

from infctl_engine.protocol import (
    OUTPUT_LISTS,
    PARSED_DIFFERENTLY,
    PARSER_FAILED,
    PROMPT_PREFIX,
    Options,
    TokenDeltas,
    WireFrame,
)
from infctl_engine.token_feed import ParsedDifferently, TokenFeed

TIME_SLICE = 0.005  # seconds of parsing between two turns of the event loop
_next_slice = asyncio.Lock()  # one slice for each turn, however many replays arrive together

Output = dict[str, Any]


class ParserFailed(Exception):
    """SGLang's parser raised the exception that is the cause of this one."""


async def frames_of(
    outputs: AsyncGenerator[Output, None], rid: str, options: Options, feed: TokenFeed | None
) -> AsyncGenerator[WireFrame, None]:
    """Raises ParserFailed, ParsedDifferently, and ValueError if SGLang refuses the request."""
    if feed is not None and options.steps:
        output = await _replay_during_prefill(outputs, feed)
    else:
        output = await anext(outputs, None)
    position = 0
    listed = 0  # entries of the output lists that were sent
    while output is not None:
        meta = output["meta_info"]
        finish = meta["finish_reason"]
        if finish is not None and finish["type"] == "abort":
            yield WireFrame(rid, position, [], meta={"finish_reason": finish})
        else:
            # An unfinished output shares its lists with the tokenizer manager, which may have added to them since.
            end = meta["completion_tokens"] if finish is None else None
            if end is not None and len(output["output_ids"]) < end:
                raise ValueError("this build of SGLang does not repeat an answer's earlier tokens in its outputs")
            frame = WireFrame(rid, position, output["output_ids"][position:end])
            if options.always_meta or finish is not None or not position:
                frame.meta = _new_meta(meta, listed, end)
                listed = position + len(frame.ids)
            if feed is not None:
                frame.deltas = await parse_in_slices(feed.feed(frame.ids, finish), TIME_SLICE)
            position += len(frame.ids)
            yield frame
        output = await anext(outputs, None)


def error_event(rid: str, error: Exception) -> bytes:
    """Encode an exception of `frames_of`."""
    if isinstance(error, ParsedDifferently):
        fields = {"type": PARSED_DIFFERENTLY, "message": "this engine parses the carried tokens differently"}
    elif isinstance(error, ParserFailed):
        fields = {"type": PARSER_FAILED, "message": type(error.__cause__).__name__}  # its message may quote the output
    else:
        fields = {"type": "invalid_request_error", "message": str(error)}
    return b"data: %b\n\n" % msgspec.json.encode(WireFrame(rid, 0, [], error=fields))


def _new_meta(meta: dict[str, Any], start: int, end: int | None) -> dict[str, Any]:
    """Return `meta_info` without what the frames of the first `start` tokens had."""
    new = {name: value for name, value in meta.items() if not (start and name.startswith(PROMPT_PREFIX))}
    for name in OUTPUT_LISTS:
        if new.get(name):
            new[name] = new[name][start:end]
    return new


async def _replay_during_prefill(outputs: AsyncGenerator[Output, None], feed: TokenFeed) -> Output | None:
    """Parse the carried ids while the scheduler computes them, and return its first output."""
    first = asyncio.ensure_future(anext(outputs, None))
    try:
        await parse_in_slices(feed.replay(), 0.0)
        return await first
    finally:
        first.cancel()
        await asyncio.gather(first, return_exceptions=True)


async def parse_in_slices(steps: Iterator[TokenDeltas], first_slice: float) -> list[TokenDeltas]:
    """Run the parser without pausing other streams."""
    deltas: list[TokenDeltas] = []
    pause_at = time.monotonic() + first_slice
    try:
        for entry in steps:
            if deltas and time.monotonic() > pause_at:
                async with _next_slice:
                    await asyncio.sleep(0)
                pause_at = time.monotonic() + TIME_SLICE
            deltas.append(entry)
    except ParsedDifferently:
        raise
    except Exception as error:
        raise ParserFailed from error
    return deltas
