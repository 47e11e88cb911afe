"""The pieces of a chat's answer, and the rules that hold for them whichever parser found them."""

from collections.abc import Iterable
from itertools import groupby
from typing import Literal

from infctl.domain.parsing.partial_json import JsonValue, is_json

Delta = tuple[Literal["reasoning", "text", "call", "arguments"], str]
"""`call` has the name of a new tool call, and `arguments` continues the last call."""

StoredDelta = tuple[Literal["reasoning", "text", "call", "arguments", "whole"], str]
"""As the engine plugin sends it: `whole` holds all the deltas of an answer that is not streamed."""


def merge_deltas(deltas: list[Delta]) -> list[Delta]:
    """Join neighbours of the same kind."""
    if len(deltas) < 2:
        return deltas
    joined: list[Delta] = []
    for kind, run in groupby(deltas, key=lambda delta: delta[0]):
        neighbours = list(run)
        joined += neighbours if kind == "call" else [(kind, "".join([text for _, text in neighbours]))]
    return joined


class CallTracker:
    """Counts an answer's tool calls, and tells complete ones from cut and broken ones.

    No text interrupts a call, and whitespace alone makes no text next to one. With `single`, the answer ends with its
    first call.
    """

    __slots__ = ("_arguments", "_held", "_in_text", "_is_bare", "_is_discarding", "_pieces", "_single", "count",
                 "has_broken_call", "in_call")  # fmt: skip

    def __init__(self, *, single: bool) -> None:
        self.count = 0
        self.in_call = False  # the last call's arguments have not ended
        self.has_broken_call = False
        self._pieces: list[str] | None = None  # of the last call's arguments, until something else follows them
        self._single = single
        self._is_discarding = False
        self._arguments: JsonValue | None = None  # from their first character
        self._is_bare = False  # no bracket or quote will close them, as with `null`
        self._in_text = False
        self._held: list[Delta] = []

    def take(self, deltas: Iterable[Delta]) -> list[Delta]:
        """Return what the client may get now."""
        passed: list[Delta] = []
        for delta in deltas:
            kind, text = delta
            if not text or self._is_discarding:
                continue
            if kind == "arguments":
                passed += self._continue_call(text)
            elif self._single and self.count:
                self._is_discarding = kind == "call"
            elif kind == "call":
                passed += [*self._end_call(), delta]
                self.count += 1
                self.in_call = True
                self._arguments = None
                self._pieces = []
                self._in_text = False
            elif self.in_call or (kind == "text" and not self._in_text and text.isspace()):
                self._held.append(delta)
            else:
                self._check_arguments()
                passed += [*self._held, delta]
                self._held = []
                self._in_text = kind == "text"
        return passed

    def finish(self, *, is_cut: bool) -> list[Delta]:
        """Return the rest. `is_cut`: the model did not end the answer itself."""
        if not self.count:
            return self._held
        if not (is_cut and self.in_call):
            return self._end_call()
        # Clients take empty arguments for a complete call. Any held text is markup that the parser gave up on.
        return [("arguments", "{")] if self._arguments is None else []

    def _end_call(self) -> list[Delta]:
        """End the last call, if any, even with invalid arguments: the client can then tell the model so."""
        deltas = self._continue_call("{}") if self._arguments is None else []
        self._check_arguments()
        if not all(text.isspace() for _, text in self._held):
            deltas += self._held
        self._held = []
        self.in_call = False
        return deltas

    def _check_arguments(self) -> None:
        if self._pieces is not None:
            self.has_broken_call |= not is_json("".join(self._pieces))
            self._pieces = None

    def _continue_call(self, text: str) -> list[Delta]:
        """Text after the last brace is passed on too, or arguments with a brace too many would look complete."""
        if self._arguments is None:
            text = text.lstrip()
        if not text or self._pieces is None:
            return []
        if self._arguments is None:
            self._arguments = JsonValue()
            self._is_bare = text[0] not in '{["'
        if not self._is_bare:
            self._arguments.take(text, 0)
            self.in_call = not self._arguments.is_closed
        self._pieces.append(text)
        return [("arguments", text)]
