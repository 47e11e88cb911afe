"""A tool call's idempotency key: the id of its stream and its number in that stream."""

import re
from dataclasses import dataclass

from infctl.domain.ids import is_stream_id, request_of

_KEY = re.compile(r"call_(\w+)_(0|[1-9][0-9]{0,5})")


@dataclass(frozen=True, slots=True)
class ToolKey:
    """`number` counts from 0."""

    stream: str
    number: int

    def __str__(self) -> str:
        return f"call_{self.stream}_{self.number}"

    @property
    def request(self) -> str:
        return request_of(self.stream) or self.stream


def parse_key(text: str) -> ToolKey | None:
    """Return None for anything else, such as Kimi's call ids, which repeat in every conversation."""
    match = _KEY.fullmatch(text)
    return ToolKey(match[1], int(match[2])) if match and is_stream_id(match[1]) else None
