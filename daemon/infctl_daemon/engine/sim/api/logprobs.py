"""Encode log probabilities for a response's meta_info.

The lists are cumulative and as long as the output ids. The prompt's entries are complete in the first frame and
repeated in each one. Encoded lists are cached, so the cost of a frame does not grow with its length.
"""

import json
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True)
class LogprobOptions:
    """What a request asked for: see `LogprobRequest`; `text` says whether each entry shows its token's text."""

    start: int
    top: int
    ids: tuple[int, ...]
    text: bool


class LogprobLists:
    """The lists of one answer, encoded. `decode` gives the text of one token."""

    __slots__ = ("_decode", "_ids", "_input", "_output", "_top", "count")

    def __init__(self, options: LogprobOptions, decode: Callable[[int], str]) -> None:
        self._decode = decode if options.text else None
        self._top = options.top > 0
        self._ids = bool(options.ids)
        self._input = (bytearray(), bytearray(), bytearray())
        self._output = (bytearray(), bytearray(), bytearray())
        self.count = 0

    def take(self, prompt: Sequence[Any] | None, output: Sequence[Any]) -> None:
        """More entries as `LogprobRequest.entry` makes them; `prompt` comes once."""
        for entry in prompt or ():
            self._append(self._input, entry)
        for entry in output:
            self._append(self._output, entry)
        self.count += len(output)

    def _append(self, lists: tuple[bytearray, bytearray, bytearray], entry: Any) -> None:
        value, token, top, ids = entry
        rows = (
            self._encode_entry(value, token),
            self._encode_row(top) if self._top else b"",
            self._encode_row(ids) if self._ids else b"",
        )
        for encoded, row in zip(lists, rows, strict=True):
            if row:
                encoded += b"," + row if encoded else row

    def _encode_entry(self, value: float | None, token: int) -> bytes:
        text = "null" if self._decode is None else json.dumps(self._decode(token), ensure_ascii=False)
        return f"[{'null' if value is None else repr(value)},{token},{text}]".encode()

    def _encode_row(self, entries: Iterable[tuple[float, int]] | None) -> bytes:
        if entries is None:
            return b"null"
        return b"[" + b",".join(self._encode_entry(*entry) for entry in entries) + b"]"

    def clear(self) -> None:
        """Forget the entries that an incremental frame has carried."""
        for entries in (*self._input, *self._output):
            entries.clear()

    def body(self) -> bytes:
        """The keys of meta_info, each with a comma behind it."""
        input_tokens, input_top, input_ids = self._input
        output_tokens, output_top, output_ids = self._output
        parts: list[bytes | bytearray] = [
            b'"input_token_logprobs":[', input_tokens, b'],"output_token_logprobs":[', output_tokens,
            b'],"output_token_logprobs_length":%d,' % self.count,
        ]  # fmt: skip
        if self._top:
            parts += [b'"input_top_logprobs":[', input_top, b'],"output_top_logprobs":[', output_top, b"],"]
        if self._ids:
            parts += [b'"input_token_ids_logprobs":[', input_ids, b'],"output_token_ids_logprobs":[', output_ids, b"],"]
        return b"".join(parts)
