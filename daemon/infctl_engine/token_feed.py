"""Feeds a chat's tokens to its parser, in steps that another worker can repeat.

Invariant: the deltas depend only on the ids, the sizes of the steps and the finish reason. The text is therefore
decoded here, because SGLang's detokenizer sees neither a replay's carried ids nor the steps.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Protocol

from infctl_engine.protocol import Delta, Options, TokenDeltas, checksum

# A larger frame (a long --stream-interval, or an HTTP process that lags) is one step, as on SGLang's own route.
MAX_SPLIT_FRAME = 8
CONTEXT_TOKENS = 5  # decoded with the new ones, because they decide about a leading space
MAX_SILENT_STEPS = 64  # that wait for the end of a character; each decodes the tokens of all again

Finish = dict[str, Any]  # SGLang's `finish_reason`
Step = tuple[list[int], str]  # ids and their text


class ChatParser(Protocol):
    """The engine's code for one chat."""

    model_stops: Sequence[str]  # the stop strings that end a complete answer
    client_stop_ids: Sequence[int]  # the stop tokens that do not

    def decode(self, ids: list[int]) -> str: ...

    def trim_stop(self, output: Any, finish: Finish) -> Any:
        """Return the last ids or text without the stop token or string, unless the parser needs it."""

    def parse(self, ids: list[int], text: str, finish: Finish | None) -> list[Delta]: ...


class ParsedDifferently(Exception):
    """The carried ids did not give the deltas that the client has."""


class TokenFeed:
    """`input_ids` are the prompt and any carried ids. The iterators yield after each step, so a caller can pause."""

    def __init__(self, parser: ChatParser, input_ids: list[int], options: Options) -> None:
        prompt_length = len(input_ids) - sum(options.steps)
        self.is_complete = False  # the model itself has ended the answer
        self._parser = parser
        self._options = options
        self._carried = input_ids[prompt_length:]
        self._context = input_ids[max(0, prompt_length - CONTEXT_TOKENS) : prompt_length]
        self._undecoded: list[int] = []
        self._silent_steps = 0

    def replay(self) -> Iterator[TokenDeltas]:
        """Parse the carried ids. Raises ParsedDifferently."""
        deltas: list[TokenDeltas] = []
        for size in self._options.steps:
            ids = self._carried[len(deltas) : len(deltas) + size]
            deltas += _by_token(ids, self._parser.parse(ids, self._decode(ids), None))
            yield deltas[-1]
        if deltas and checksum(deltas) != self._options.checksum:
            raise ParsedDifferently

    def feed(self, ids: list[int], finish: Finish | None) -> Iterator[TokenDeltas]:
        """Parse the new ids of a frame, and yield an entry for each."""
        is_split = self._options.each_token or len(ids) <= MAX_SPLIT_FRAME
        groups = [[token] for token in ids] if is_split else [ids]
        if finish is None:
            for group in groups:
                yield from _by_token(group, self._parser.parse(group, self._decode(group), None))
            return
        *steps, (last_ids, last_text) = self._last_steps(groups or [[]], finish)
        for group, text in steps:
            yield from _by_token(group, self._parser.parse(group, text, None))
        yield from _by_token(last_ids, self._finish(last_ids, last_text, finish))

    def _last_steps(self, groups: list[list[int]], finish: Finish) -> list[Step]:
        """Decode the last frame. A stop string is wholly inside it, and becomes part of its last step."""
        *earlier, ids = groups
        steps = [(group, self._decode(group)) for group in earlier]
        text = self._decode(self._parser.trim_stop(ids, finish) if ids else [], is_last=True)
        stop = finish.get("matched")
        if isinstance(stop, str):
            frame_text = "".join([*(piece for _, piece in steps), text])
            start = frame_text.find(stop)  # an empty stop string matches at once
            while 0 <= start < len(frame_text) - len(text):
                group, piece = steps.pop()
                ids = group + ids
                text = piece + text
        return [*steps, (ids, self._parser.trim_stop(text, finish))]

    def _finish(self, ids: list[int], text: str, finish: Finish) -> list[Delta]:
        """Parse the last step. If the answer was cut, drop the arguments with which the parser would close a call."""
        parse = self._parser.parse
        stop = finish.get("matched")
        if finish["type"] == "length":
            deltas = parse(ids, text, None)
            flushed = parse([], "", finish)
        elif stop in self._parser.client_stop_ids or (isinstance(stop, str) and stop not in self._parser.model_stops):
            deltas = parse([], text, None)
            flushed = parse(ids, "", finish)  # a parser of ids trims the stop itself
        else:
            self.is_complete = True
            return parse(ids, text, finish)
        last_call = max((index for index, (kind, _) in enumerate(flushed) if kind == "call"), default=0)
        return deltas + flushed[:last_call] + [delta for delta in flushed[last_call:] if delta[0] != "arguments"]

    def _decode(self, ids: list[int], *, is_last: bool = False) -> str:
        """Return the text that `ids` complete."""
        self._undecoded += ids
        decode = self._parser.decode
        text = decode(self._context + self._undecoded)[len(decode(self._context)) :]
        is_partial = not text or text.endswith("\ufffd")
        if is_partial and not is_last and self._silent_steps < MAX_SILENT_STEPS:
            self._silent_steps += 1
            return ""
        self._context = self._undecoded
        self._undecoded = []
        self._silent_steps = 0
        return text


def _by_token(ids: list[int], deltas: list[Delta]) -> list[TokenDeltas]:
    return [*[None] * (len(ids) - 1), tuple(deltas)]
