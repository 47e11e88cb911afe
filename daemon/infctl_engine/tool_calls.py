"""Corrects what SGLang's tool parsers make of an answer, by rules that hold for all of them (ADR 16).

1. A value has a type that its schema allows (`tool_values`).
2. Markup that the model quotes in a Markdown code span is text, and never reaches the parser.
3. A call in which the output ends stays open, whoever ended it: its arguments are not valid JSON.
4. Prose after a call goes to a new parser, because many drop it, or any call after it.
5. At the end, a stream gets the calls and the text that it lacks. Until then, calls of unknown tools wait.

Invariants: the result depends only on the steps, so a replay repeats it. The work for a step does not grow with the
answer; only the end reads all of it.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from typing import Any, Protocol

from infctl_engine.protocol import Delta
from infctl_engine.tool_values import NOT_JSON, ValueRestorer, ends_in_value, read_json, restore_calls

NAME_WITHIN = 200  # characters of a call's markup; the longest opening has about 100
PROSE_WITHIN = 100  # characters after a call's closing marker; only closing tags and whitespace come between
LONGEST_LINE = 2000  # characters in which backticks are counted; a paragraph is shorter
MAX_EMPTY_STEPS = 8  # at the end; a parser that lags by more is caught up by the parser for whole texts
_NAME = re.compile(r"""(?<=["=])[\w.-]+|(?<![\w|<-])[\w-]+(?![\w|-])""")  # a word that is not a marker's
_QUOTE_START = re.compile(r"(?<=`)[<\[\]]")
_QUOTE_END = re.compile(r"`|(?<=\n)\n")
_SINGLE_BACKTICK = re.compile(r"(?<!`)`(?!`)")
_LAST_BACKTICK = re.compile(r"(?<![\w`])`\Z")  # one that follows a word closes a span
_MARKER = r"<[^<>]+>|\[TOOL_CALLS\]"
_ONLY_MARKERS = re.compile(rf"\s*(?:(?:{_MARKER})\w*\s*)+")
_PROSE = re.compile(r"""(?:\s*</[^<>]+>)*(\s*)[^\s<>\[\]{},;"\\]""")  # no markup continues with such a character
_PROSE_AFTER_TAG = re.compile(_PROSE.pattern.replace(r"\[", ""))  # in a format of tags, `[` begins a link
# Some parsers lose or mix up what reaches them in one step, so a step ends at each tag.
_STEP_END = re.compile(r"</[^<>]+>|(?=<\w[^<>]*>)")
_MORE_TEXT = 'x"x'  # changes or breaks a name, a key or a value that has not ended
_MARKER_IN_PROSE = re.compile(rf"""\s*(?:{_MARKER})(?:[`'".,;:)?!]| +[^\W\d])""")


class ToolParser(Protocol):
    """SGLang's parsers for one answer, without its reasoning."""

    @property
    def closing(self) -> str:
        """The marker that ends a call or a block of calls, or "" if it is not known."""

    def has_markup(self, text: str) -> bool: ...

    def parse_step(self, text: str) -> list[Delta]: ...

    def flush(self) -> list[Delta]: ...

    def restart(self) -> None:
        """Forget all steps."""

    def parse_whole(self, text: str) -> list[Delta]: ...


@dataclass
class _Call:
    name: str
    pieces: list[str] = field(default_factory=list)

    @property
    def arguments(self) -> str:
        return "".join(self.pieces)

    def is_complete(self) -> bool:
        return read_json(self.arguments) is not NOT_JSON

    def equals(self, other: _Call) -> bool:
        return self.name == other.name and read_json(self.arguments) == read_json(other.arguments)

    def has_more_whitespace(self, other: _Call) -> bool:
        """Tell whether the other call has lost whitespace around one of its strings."""
        values, other_values = read_json(self.arguments), read_json(other.arguments)
        if not isinstance(values, dict) or not isinstance(other_values, dict):
            return False
        pairs = ((value, other_values.get(key)) for key, value in values.items())
        return any(
            isinstance(value, str)
            and isinstance(part, str)
            and len(part) < len(value)
            and part.strip() == value.strip()
            for value, part in pairs
        )


class CorrectedStream:
    """`schemas` has the parameters of each tool. After `finish`, `overrules_whole` is known."""

    def __init__(self, parser: ToolParser, schemas: dict[str, Any]) -> None:
        self.overrules_whole = False  # the parser for whole texts would misread this output
        self._parser = parser
        self._schemas = schemas
        self._quote: list[str] | None = None  # held until it is known to be a code span
        self._last_character = " "
        self._begin()

    def _begin(self) -> None:
        self._values = ValueRestorer(self._schemas)
        self._output = ""  # all that the parser has got
        self._answered = 0  # its length when the parser last returned something
        self._calls: list[_Call] = []
        self._texts: list[str] = []  # since the last call began
        self._is_in_unknown_call = False

    def feed(self, text: str) -> list[Delta]:
        """Parse the text of one step, and return what the client may get."""
        deltas: list[Delta] = []
        start = position = 1  # a pattern may look at the character before the step
        text = self._last_character + text
        self._last_character = text[-1]
        while True:
            boundary = (_QUOTE_START if self._quote is None else _QUOTE_END).search(text, position)
            end = boundary.start() if boundary else len(text)
            if self._quote is None:
                deltas += self._parse(text[start:end])
            else:
                self._quote.append(text[start:end])
            if boundary is None:
                return [delta for delta in deltas if delta[1]]
            start = end
            position = end + 1
            if self._quote is not None:
                deltas += self._end_quote(is_closed=boundary[0] == "`")
            elif self._has_opened_code_span():
                self._quote = []

    def _end_quote(self, *, is_closed: bool) -> list[Delta]:
        """A stray backtick must not hide a call, even if one of its arguments has another."""
        if self._quote is None:
            return []
        quote = "".join(self._quote)
        self._quote = None
        first_line = quote[: quote.find("\n") + 1] or quote
        is_call = self._parser.has_markup(quote) and any(name in quote for name in self._schemas)
        if is_call and not (is_closed and self._parser.has_markup(first_line)):
            return [delta for delta in self._parse(quote) if delta[1]]
        self.overrules_whole = True
        return _as_text(quote)

    def finish(self, text: str) -> list[Delta]:
        """Parse the last step, and return the rest. A call that gets `{` as its arguments is open."""
        deltas = self.feed(text) + self._end_quote(is_closed=False) + self._catch_up()
        is_closed_now = bool(deltas and self._calls) and deltas[-1] == ("arguments", self._calls[-1].arguments)
        if is_closed_now and self._ends_in_value():
            self.overrules_whole = True  # the parser has taken the end token for the end of the call
            return [*deltas[:-1], ("arguments", "{")]
        return deltas + self._end_parser()

    def _end_parser(self) -> list[Delta]:
        """Return what the streaming parser has not passed on."""
        deltas: list[Delta] = []
        whole = self._parser.parse_whole(self._output)
        whole_calls = self._restored_calls(whole, self._output)
        ended_calls = self._ended_calls(whole_calls)
        if self._calls and not self._calls[-1].is_complete():
            if (rest := self._rest_of_last_call(ended_calls)) is None:
                self.overrules_whole |= not (self._parser.closing and self._ends_with_closing())
                return deltas if self._calls[-1].arguments else [*deltas, ("arguments", "{")]
            self._calls[-1].pieces.append(rest)
            deltas += [("arguments", rest)] if rest else []
        missing = _without(ended_calls, self._calls)
        self.overrules_whole |= len(whole_calls) < sum(map(_Call.is_complete, self._calls))
        self.overrules_whole |= any(map(_Call.has_more_whitespace, self._calls, whole_calls))
        deltas += _as_deltas(missing)
        if len(ended_calls) < len(whole_calls):
            return deltas + self._leave_open(whole_calls[-1].name)
        if missing:
            self._calls += missing
            self._texts = []
        elif name := self._name_of_unfinished_call(whole):
            return deltas + self._leave_open(name)
        return deltas + self._held_text(whole)

    def correct_whole(self, whole: list[Delta], output: str) -> list[Delta]:
        """Correct what the parser for whole texts made of `output`."""
        if any(kind == "call" for kind, _ in whole):
            others = [delta for delta in whole if delta[0] in ("reasoning", "text")]
            return others + _as_deltas(self._restored_calls(whole, output))
        lost = _text_after(_text_in(whole), output)
        is_prose = _MARKER_IN_PROSE.match(lost) or not re.search(_MARKER, lost)
        return whole + _as_text(lost if is_prose else "")

    def _parse(self, text: str) -> list[Delta]:
        """Give the parser text that is not quoted."""
        deltas: list[Delta] = []
        start = 0
        for end in (*(tag.end() for tag in _STEP_END.finditer(text) if 0 < tag.end() < len(text)), len(text)):
            if (prose_start := self._find_prose_after_call(text[start:end])) is not None:
                deltas += self._step(text[start : start + prose_start]) + self._catch_up()
                start += prose_start
                if self._calls and self._calls[-1].is_complete():  # or the marker was inside an argument
                    deltas += self._end_parser()
                    self.overrules_whole = True
                    self._parser.restart()
                    self._begin()
            deltas += self._step(text[start:end])
            if end < len(text):
                deltas += self._catch_up()
            start = end
        return deltas

    def _find_prose_after_call(self, text: str) -> int | None:
        """Return where in the new text the markup ends, if prose begins in it."""
        closing = self._parser.closing
        earlier = self._output[-PROSE_WITHIN:]
        position = (earlier + text).rfind(closing) if closing else -1
        prose = _PROSE_AFTER_TAG.match(earlier + text, position + len(closing)) if position >= 0 else None
        if prose is None or prose.end() <= len(earlier):
            return None
        return max(0, prose.start(1) - len(earlier))

    def _catch_up(self) -> list[Delta]:
        """Some parsers return only one thing for each step."""
        deltas: list[Delta] = []
        for _ in range(MAX_EMPTY_STEPS):
            parsed = self._parser.parse_step("")
            if not parsed:
                break
            deltas += self._take(parsed)
        return deltas

    def _step(self, text: str) -> list[Delta]:
        output = self._output
        self._output = ""  # with only one reference, CPython extends it without a copy
        output += text
        self._output = output
        return self._take(self._parser.parse_step(text))

    def _take(self, parsed: list[Delta]) -> list[Delta]:
        if parsed:
            self._answered = len(self._output)
        deltas: list[Delta] = []
        for kind, text in parsed:
            if kind == "call":
                self._values.begin_call(text, self._output)
                self._is_in_unknown_call = text not in self._schemas
                if self._is_in_unknown_call:
                    continue
                self._calls.append(_Call(text))
                self._texts = []
            elif kind == "arguments":
                text = self._values.restore(text, self._output)
                if self._is_in_unknown_call or not self._calls:
                    continue
                self._calls[-1].pieces.append(text)
            else:
                self._texts.append(text)
                self.overrules_whole |= bool(self._calls and not self._parser.closing and _PROSE.match(text))
            deltas.append((kind, text))
        return deltas

    def _has_opened_code_span(self) -> bool:
        """Tell whether the parser has passed on the last backtick as text, so that it is not part of a call."""
        is_text = self._answered == len(self._output) and bool(self._texts) and self._texts[-1].endswith("`")
        return is_text and _opens_code_span(self._output, len(self._output))

    def _restored_calls(self, whole: list[Delta], output: str) -> list[_Call]:
        calls: list[tuple[str, str]] = []
        for kind, text in whole:
            if kind == "call":
                calls.append((text, "{}"))
            elif kind == "arguments":
                calls[-1] = (calls[-1][0], text)
        return [_Call(name, [arguments]) for name, arguments in restore_calls(calls, output, self._schemas)]

    def _ended_calls(self, calls: list[_Call]) -> list[_Call]:
        """Return the calls of the whole text, without a last one that more text would change."""
        if not calls or (len(calls) == len(self._calls) and calls[-1].equals(self._calls[-1])):
            return calls
        if self._ends_in_value():
            return calls[:-1]
        longer = self._output + _MORE_TEXT
        later_calls = self._restored_calls(self._parser.parse_whole(longer), longer)
        must_be_last = len(later_calls) < len(calls) and self._ends_with_closing()  # as some formats require
        return calls if later_calls == calls or must_be_last else calls[:-1]

    def _ends_in_value(self) -> bool:
        return ends_in_value(self._output) and not self._ends_with_closing()

    def _ends_with_closing(self) -> bool:
        return self._output.rstrip().endswith(self._parser.closing or ("}", "]"))

    def _rest_of_last_call(self, ended_calls: list[_Call]) -> str | None:
        """Return the arguments that the parser has not streamed, or None if the call is unfinished or broken."""
        *earlier, last = self._calls
        candidates = [call for call in _without(ended_calls, earlier) if call.name == last.name]
        has_ended = self._ends_with_closing() or "".join(self._texts).strip()
        if has_ended and candidates and candidates[0].arguments.startswith(last.arguments):
            return candidates[0].arguments[len(last.arguments) :]
        return None

    def _name_of_unfinished_call(self, whole: list[Delta]) -> str:
        """Some parsers return nothing of a call before its end."""
        start = self._answered - self._output.endswith("<", 0, self._answered)  # a token can join two tags
        markup = self._output[start:] if self._calls else self._text_held_without_calls(whole)
        if self._parser.closing:
            markup = markup.rpartition(self._parser.closing)[2]
        if _MARKER_IN_PROSE.match(markup) or read_json(markup) is not NOT_JSON:
            return ""
        if markup.lstrip()[:1].isalnum() and (self._calls or not self._parser.has_markup(markup)):
            return ""
        return next((word for word in _NAME.findall(markup[:NAME_WITHIN]) if word in self._schemas), "")

    def _leave_open(self, name: str) -> list[Delta]:
        self.overrules_whole = True
        return [("call", name), ("arguments", "{")] if name in self._schemas else []

    def _text_held_without_calls(self, whole: list[Delta]) -> str:
        """Without markup, the parser for whole texts knows better which markers only wrap the text."""
        text = self._output if self._parser.has_markup(self._output) else _text_in(whole)
        return _text_after("".join(self._texts), text)

    def _held_text(self, whole: list[Delta]) -> list[Delta]:
        """Return the text that the parser has not passed on, unless it is the beginning of a call."""
        flushed = _text_in(self._parser.flush())
        held = (self._text_held_after_calls() if self._calls else self._text_held_without_calls(whole)) or flushed
        if self._ends_with_closing():
            return _as_text(flushed if self._is_markup(held) else held)
        self.overrules_whole |= self._is_markup(held) or self._is_markup(self._output[self._answered :])
        return [] if self._is_markup(held) else _as_text(held)

    def _is_markup(self, text: str) -> bool:
        if _MARKER_IN_PROSE.match(text) or not re.search(r"<|\[TOOL_CALLS", text):
            return False
        return self._parser.has_markup(text) or bool(_ONLY_MARKERS.fullmatch(text))

    def _text_held_after_calls(self) -> str:
        streamed = "".join(self._texts)
        if not streamed.strip() or streamed not in self._output:
            return ""
        held = self._output.rpartition(streamed)[2]
        return "" if re.search(_MARKER, held) else held


def _opens_code_span(text: str, end: int) -> bool:
    """Tell whether the character before `end` is a backtick that opens a code span."""
    line = text[max(0, end - LONGEST_LINE) : end].rpartition("\n")[2]
    return bool(_LAST_BACKTICK.search(line)) and len(_SINGLE_BACKTICK.findall(line)) % 2 == 1


def _as_deltas(calls: list[_Call]) -> list[Delta]:
    deltas: list[Delta] = []
    for call in calls:
        deltas += [("call", call.name), ("arguments", call.arguments)]
    return deltas


def _without(calls: list[_Call], streamed: list[_Call]) -> list[_Call]:
    """Return the calls that were not streamed. Each streamed one stands for an equal call, or else one of its name."""
    rest = list(calls)
    unmatched = []
    for call in streamed:
        if match := next(filter(call.equals, rest), None):
            rest.remove(match)
        else:
            unmatched.append(call.name)
    for name in unmatched:
        if match := next((call for call in rest if call.name == name), None):
            rest.remove(match)
    return rest


def _text_in(deltas: list[Delta]) -> str:
    return "".join(text for kind, text in deltas if kind == "text")


def _as_text(text: str) -> list[Delta]:
    return [("text", text)] if text else []


def _text_after(beginning: str, text: str) -> str:
    """Return what follows `beginning` in `text`, or "" if it does not begin so. Leading whitespace does not count."""
    if not beginning:
        return text
    beginning = beginning.lstrip()
    text = text.lstrip()
    return text[len(beginning) :] if text.startswith(beginning) else ""
