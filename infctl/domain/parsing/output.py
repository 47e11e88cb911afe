"""Splits streamed output into reasoning, text and tool calls, as far as the engine has not done so (ADR 16).

The result depends only on the input, not on how it was chunked. Text that only SGLang can parse is buffered until the
end and then sent to a worker.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from infctl.domain.parsing.deltas import CallTracker, Delta, merge_deltas
from infctl.domain.parsing.reasoning import FORMATS, ReasoningParser
from infctl.domain.parsing.tool_calls import ToolCallParser
from infctl.domain.parsing.tool_formats import FORCED, UNKNOWN, format_of


@dataclass(frozen=True, slots=True)
class ParserOptions:
    """How to parse a request's output; plain values that can be stored with the request.

    `reasoning` and `calls` name SGLang parsers ("": none). `opened`: the prompt ends inside a reasoning block.
    `forced`: a grammar forces a list of tool calls. `earlier` counts the tool calls in the chat history.
    `inline` names the format of reasoning that stays in the content, and is only counted. `single`: the output
    ends with its first tool call. `engine_calls`: the engine parses the calls. `reasoning_end` closes reasoning that
    the engine parses. `whole_answer`: the client does not stream.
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
    engine_calls: bool = False
    reasoning_end: str = ""
    whole_answer: bool = False


class OutputParser:
    """Parses one choice, from its text (`feed`) or from the engine's deltas (`take`).

    After `flush`, `unsplit` or `unread` may hold text that a worker must parse. `finish` comes last.
    With `defers_calls`, that is all of the content.
    """

    __slots__ = ("_calls", "_held_reasoning", "_stream_reasoning", "_thinking", "_tracker", "unsplit", "whole")

    def __init__(self, options: ParserOptions, *, defers_calls: bool = False) -> None:
        self.unsplit = ""  # text in a reasoning format that only the engine can split
        self._held_reasoning = ""  # to be sent in one piece
        self._stream_reasoning = options.stream_reasoning
        self._calls: ToolCallParser | None = None
        if options.tools and (options.calls or options.forced) and not options.engine_calls:
            names = frozenset(tool["function"]["name"] for tool in options.tools)
            call_format = FORCED if options.forced else format_of(options.calls)
            self._calls = ToolCallParser(UNKNOWN if defers_calls else call_format, names)
        self._tracker = CallTracker(single=options.single) if self._calls or options.engine_calls else None
        form = FORMATS.get(options.reasoning)
        self._thinking = ReasoningParser(form, opened=options.opened) if form else None
        self.whole = form is None and bool(options.reasoning)  # emit nothing before the end

    @property
    def in_call(self) -> bool:
        """Whether the arguments of the last tool call have not ended."""
        return self._tracker is not None and self._tracker.in_call

    @property
    def complete_calls(self) -> int:
        if self._tracker is None:
            return 0
        return self._tracker.count - 1 if self.in_call else self._tracker.count

    @property
    def has_broken_call(self) -> bool:
        """Whether a call has ended with arguments that are not valid JSON."""
        return self._tracker is not None and self._tracker.has_broken_call

    @property
    def is_corrected(self) -> bool:
        """Whether SGLang's parser for whole texts would misread the output so far."""
        return self._calls is not None and self._calls.is_corrected

    def unread(self, *, is_cut: bool) -> str:
        """Return the tool-call text that only the engine can parse."""
        return self._calls.unread(is_cut=is_cut) if self._calls is not None else ""

    def merge(self, text: str, calls: Sequence[tuple[str, str]], *, is_cut: bool) -> list[Delta]:
        """Take what the engine found in the unread text, and return what can be emitted."""
        assert self._calls is not None
        return self.track(self._calls.merge(text, calls, is_cut=is_cut))

    def feed(self, text: str) -> list[Delta]:
        """Parse more text and return what can be emitted."""
        if self.whole:
            self.unsplit += text
            return []
        if self._thinking is None:
            return self.take([("text", text)])
        reasoning, answer = self._thinking.feed(text)
        self._held_reasoning += reasoning
        if not self._stream_reasoning and self._thinking.thinking is not False:
            return []
        return self._take_with_reasoning(answer)

    def take(self, deltas: Iterable[Delta]) -> list[Delta]:
        """Take output whose reasoning is set apart, and return what can be emitted."""
        parsed: list[Delta] = []
        for delta in deltas:
            if self._calls is not None and delta[0] == "text":
                self._calls.feed(delta[1], parsed)
            elif delta[1]:
                parsed.append(delta)
        return self.track(parsed)

    def track(self, deltas: list[Delta]) -> list[Delta]:
        """Take output that is fully parsed, and return what can be emitted."""
        return merge_deltas(deltas if self._tracker is None else self._tracker.take(deltas))

    def flush(self) -> list[Delta]:
        """Parse the text that the reasoning parser holds at the end."""
        if self._thinking is None:
            return []
        reasoning, answer = self._thinking.finish()
        self._held_reasoning += reasoning
        return self._take_with_reasoning(answer)

    def finish(self, *, is_cut: bool) -> list[Delta]:
        """Return the rest. `is_cut`: the model did not end the answer itself."""
        if self._tracker is None:
            return []
        rest: list[Delta] = []
        if self._calls is not None:
            self._calls.finish(rest)
        return self._tracker.take(rest) + self._tracker.finish(is_cut=is_cut)

    def _take_with_reasoning(self, answer: str) -> list[Delta]:
        reasoning = self._held_reasoning
        self._held_reasoning = ""
        return self.take([("reasoning", reasoning), ("text", answer)])
