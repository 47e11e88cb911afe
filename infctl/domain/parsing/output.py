"""Splits streamed output into reasoning, content and tool calls.

The result depends only on the text, not on how it was chunked or which worker produced it. Formats that only SGLang can
parse are buffered until the end and then sent to a worker.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from infctl.domain.parsing.reasoning import FORMATS, ReasoningParser
from infctl.domain.parsing.tool_calls import Delta, ToolCallParser
from infctl.domain.parsing.tool_formats import FORCED, format_of


@dataclass(frozen=True, slots=True)
class ParserOptions:
    """How to parse a request's output; plain values that can be stored with the request.

    `reasoning` and `calls` name SGLang parsers ("": none). `opened`: the prompt ends inside a reasoning block.
    `forced`: a grammar forces a list of tool calls. `earlier` counts the tool calls in the chat history.
    `inline` names the format of reasoning that stays in the content, and is only counted. `single`: the output
    ends with its first tool call.
    """

    reasoning: str = ""
    calls: str = ""
    tools: Sequence[dict[str, Any]] = ()
    opened: bool = False
    forced: bool = False
    stream_reasoning: bool = True
    earlier: int = 0
    inline: str = ""
    single: bool = False


class OutputParser:
    """Parses one choice. After `finish`, `unsplit` or `unread` may hold text that a worker must parse."""

    __slots__ = ("_calls", "_kept", "_stream_reasoning", "_thinking", "unsplit", "whole")

    def __init__(self, parsing: ParserOptions) -> None:
        self.unsplit = ""  # text in a reasoning format that only the engine can split
        self._kept = ""  # reasoning buffered to be sent in one piece
        self._stream_reasoning = parsing.stream_reasoning
        self._calls: ToolCallParser | None = None
        if parsing.tools and (parsing.calls or parsing.forced):
            names = frozenset(tool["function"]["name"] for tool in parsing.tools)
            calls = FORCED if parsing.forced else format_of(parsing.calls)
            self._calls = ToolCallParser(calls, names, single=parsing.single)
        form = FORMATS.get(parsing.reasoning)
        self._thinking = ReasoningParser(form, opened=parsing.opened) if form else None
        self.whole = form is None and bool(parsing.reasoning)  # emit nothing before the end

    @property
    def thinking(self) -> bool:
        """Whether all text so far may be reasoning."""
        return self._thinking is not None and self._thinking.thinking is not False

    @property
    def thought(self) -> bool:
        """Whether the output is known to start with reasoning."""
        return self._thinking is not None and self._thinking.opened

    @property
    def calls(self) -> int:
        """The number of tool calls so far."""
        return self._calls.count if self._calls is not None else 0

    @property
    def complete_calls(self) -> int:
        return self._calls.complete if self._calls is not None else 0

    @property
    def unread(self) -> str:
        """Tool-call text that only the engine can parse."""
        return self._calls.deferred if self._calls is not None else ""

    def feed(self, text: str) -> Delta:
        """Parse more text and return what can be emitted."""
        out = Delta()
        if self.whole:
            self.unsplit += text
        elif self._thinking is None:
            self._answer(text, out)
        else:
            self._split(*self._thinking.feed(text), out)
        return out

    def finish(self) -> Delta:
        """Flush the buffered text at the end of the output."""
        out = Delta()
        if not self.whole:
            if self._thinking is not None:
                self._split(*self._thinking.finish(), out)
                out.reasoning, self._kept = self._kept + out.reasoning, ""
            self._end(out)
        return out

    def _split(self, reasoning: str, answer: str, out: Delta) -> None:
        if self._stream_reasoning:
            out.reasoning += reasoning
        else:
            self._kept += reasoning
            if not self.thinking:
                out.reasoning, self._kept = self._kept, ""
        self._answer(answer, out)

    def _answer(self, text: str, out: Delta) -> None:
        if self._calls is None:
            out.content += text
        elif text:
            self._calls.feed(text, out)

    def _end(self, out: Delta) -> None:
        if self._calls is not None:
            self._calls.finish(out)

    # results of parsing by a worker
    def split(self, reasoning: str, answer: str) -> Delta:
        """Take a worker's result for `unsplit`."""
        self.unsplit = ""
        out = Delta(reasoning=reasoning)
        self._answer(answer, out)
        self._end(out)
        return out

    def read(self, content: str, calls: Iterable[tuple[str, str]]) -> Delta:
        """Take a worker's result for `unread`; each call is a name and its arguments."""
        out = Delta(content=content)
        if self._calls is not None:
            self._calls.deferred = ""
            for name, arguments in calls:
                out.call(self._calls.count, name, arguments)
                self._calls.count += 1
                if self._calls.single:
                    break
        return out
