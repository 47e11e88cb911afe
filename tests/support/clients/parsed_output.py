"""Joins an output parser's deltas into the answer that a client has."""

from itertools import chain
from typing import Any

from infctl.domain.parsing.deltas import Delta
from infctl.domain.parsing.output import OutputParser


def joined(batches: list[list[Delta]]) -> dict[str, Any]:
    """What a client has after these."""
    answer: dict[str, Any] = {"reasoning": "", "content": "", "calls": []}
    for kind, text in chain.from_iterable(batches):
        assert text
        if kind == "call":
            answer["calls"].append((text, ""))
        elif kind == "arguments":
            name, earlier = answer["calls"].pop()
            answer["calls"].append((name, earlier + text))
        else:
            answer["content" if kind == "text" else kind] += text
    return answer


def finish(parser: OutputParser) -> list[Delta]:
    return parser.flush() + parser.finish(is_cut=False)
