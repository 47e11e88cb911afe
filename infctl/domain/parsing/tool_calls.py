"""Streams tool calls for as long as the model keeps to their exact syntax. SGLang decides about anything else.

The result does not depend on chunking, so a migrated or re-read stream yields the same calls. Arguments get their last
brace only when their call has ended properly, because clients run a call as soon as its arguments parse.
Markup that begins a Markdown code span is quoted, and so is text, as is prose that follows a call.
"""

import json
import re
from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass, field

from infctl.domain.parsing.deltas import Delta
from infctl.domain.parsing.partial_json import JsonValue, is_json
from infctl.domain.parsing.tool_formats import SPACE, ToolFormat

# Markup is matched again for each token. This is several times the longest markers with a name of 64 characters.
LONGEST_MARKUP = 512
LONGEST_LINE = 2000  # characters in which backticks are counted; a paragraph is shorter
_SINGLE_BACKTICK = re.compile(r"(?<!`)`(?!`)")
_LAST_BACKTICK = re.compile(r"(?<![\w`])`\Z")  # one that follows a word closes a span
_QUOTE_END = re.compile(r"`|(?<=\n)\n")
_WORD = re.compile(r"[\w-]+")
_BEFORE_PROSE = r"""(?=[^\s<>\[\]{},;"\\])"""  # no markup continues with such a character
_BEFORE_PROSE_OR_LINK = rf"(?:{_BEFORE_PROSE}|(?=\[))"  # in a format of tags, neither does it with `[`


def overlap(text: str, mark: str) -> int:
    """Return how many characters at the end of `text` could be the start of `mark`."""
    for size in range(min(len(mark) - 1, len(text)), 0, -1):
        if text.endswith(mark[:size]):
            return size
    return 0


def _opens_code_span(text: str) -> bool:
    """Tell whether the text ends with a backtick that opens a code span."""
    line = text.rpartition("\n")[2]
    return bool(_LAST_BACKTICK.search(line)) and len(_SINGLE_BACKTICK.findall(line)) % 2 == 1


@dataclass(slots=True)
class _StreamedCall:
    name: str
    sent: list[str] = field(default_factory=list)
    held: str = ""  # the last brace

    def rest_of(self, name: str, arguments: str) -> str | None:
        """Return the text that makes this the given call, or None if it is another."""
        if name != self.name:
            return None
        sent = "".join(self.sent)
        if arguments.startswith(sent):
            return arguments[len(sent) :]
        try:
            is_same = json.loads(sent + self.held) == json.loads(arguments)
        except ValueError, RecursionError:
            return None
        return self.held if is_same else None


class ToolCallParser:
    """Parses content without reasoning; `names` are the available tools.

    At the end, SGLang's parser for whole texts must read any `unread` text, and `merge` takes its result.
    """

    __slots__ = ("_calls", "_form", "_gap", "_markup", "_names", "_prose", "_state", "_syntaxes", "_text", "_value",
                 "_was_corrected")  # fmt: skip

    def __init__(self, form: ToolFormat, names: Container[str]) -> None:
        self._was_corrected = False
        self._form = form
        self._names = names
        self._syntaxes = form.syntaxes  # the first call leaves one
        self._text = ""  # not parsed yet
        self._prose = ""  # the end of the text that was passed on
        self._gap = ""  # whitespace before the opening
        self._markup: list[str] = []  # all text from the last opening on
        self._calls: list[_StreamedCall] = []  # in that markup
        self._value = JsonValue()
        self._state: Callable[[list[Delta]], bool] = self._at_start

    @property
    def is_corrected(self) -> bool:
        """Whether SGLang would run a quoted call, drop text after a call, or misread a call that has not ended."""
        return self._was_corrected or self._is_in_unfinished_call()

    def _is_in_unfinished_call(self) -> bool:
        """After a marker, the model has ended the call, and only its JSON goes on."""
        marks_each_call = bool(self._syntaxes and self._syntaxes[0].marker) and not self._form.bare_openings
        return self._state == self._in_arguments and marks_each_call and not self._has_marker(self._calls[-1])

    def feed(self, text: str, out: list[Delta]) -> None:
        self._text += text
        if self._markup:
            self._markup.append(text)
        while self._text and self._state(out):
            pass

    def unread(self, *, is_cut: bool) -> str:
        """Return the text from the opening on, unless all of it kept to the syntax."""
        if self._state == self._at_call and self._calls and re.fullmatch(self._syntaxes[0].ending, self._text):
            return ""
        if self._state == self._in_arguments and is_cut and not self._has_marker(self._calls[-1]):
            return ""
        return "" if self._is_in_unfinished_call() else "".join(self._markup)

    def merge(self, text: str, calls: Sequence[tuple[str, str]], *, is_cut: bool) -> list[Delta]:
        """Take the content and the calls in the unread text, and return what the client lacks."""
        deltas: list[Delta] = []
        delivered = 0
        for call in self._calls:
            rest = call.rest_of(*calls[delivered]) if delivered < len(calls) else None
            if rest is not None:
                delivered += 1
                deltas.append(("arguments", rest))
            elif not call.sent:  # clients take empty arguments for a complete call
                deltas.append(("arguments", "{"))
        repeats_calls = is_cut and self._calls and not calls  # some parsers give up at a cut, and return all markup
        if text and not repeats_calls:
            deltas.append(("text", self._gap + text))
        for name, arguments in calls[delivered:]:
            deltas += [("call", name), ("arguments", arguments)]
        return deltas

    def finish(self, out: list[Delta]) -> None:
        """Flush at the end: an incomplete opening is content."""
        if not self._markup:
            out.append(("text", self._text))
            self._text = ""

    def _has_marker(self, call: _StreamedCall) -> bool:
        marker = self._syntaxes[0].marker
        return bool(marker) and marker in "".join(call.sent)

    def _consume(self, pattern: str) -> bool:
        """Skip markup. If it is not there, wait for more text."""
        if match := re.match(pattern, self._text[:LONGEST_MARKUP]):
            self._text = self._text[match.end() :]
            return True
        return self._wait()

    def _wait(self) -> bool:
        if len(self._text) >= LONGEST_MARKUP:
            self._state = self._defer
        return False

    def _pass_text(self, text: str, out: list[Delta]) -> None:
        out.append(("text", text))
        self._prose = (self._prose + text)[-LONGEST_LINE:]

    def _begin_markup(self) -> None:
        self._markup = [self._text]
        self._state = self._at_call

    # states: each consumes from `_text` and returns whether parsing can continue
    def _at_start(self, out: list[Delta]) -> bool:
        self._state = self._in_text
        if self._text.startswith(self._form.bare_openings):
            self._begin_markup()
        return True

    def _in_text(self, out: list[Delta]) -> bool:
        text = self._text
        opening = self._form.opening
        start = text.find(opening) if opening else -1
        end = start if start >= 0 else len(text) - overlap(text, opening)
        content = text[:end].rstrip()
        self._pass_text(content, out)
        if start < 0:
            self._text = text[len(content) :]
            return False
        self._gap = text[len(content) : start]
        self._text = text[start:]
        self._begin_markup()
        if not self._gap and _opens_code_span(self._prose):
            self._state = self._in_quote
        return True

    def _in_quote(self, out: list[Delta]) -> bool:
        """Markup that names a tool is no quote without a closing backtick in its paragraph. It stays unread."""
        if not _QUOTE_END.search(self._text):
            self._text = self._text[-1]
            return False
        markup = "".join(self._markup)
        quote = _QUOTE_END.split(markup, maxsplit=1)[0]
        if markup[len(quote)] != "`" and any(word in self._names for word in _WORD.findall(quote)):
            self._state = self._defer
            return True
        self._pass_text(quote, out)
        self._text = markup[len(quote) :]
        self._markup = []
        self._was_corrected = True
        self._state = self._in_text
        return True

    def _defer(self, out: list[Delta]) -> bool:
        self._text = ""
        return False

    def _at_call(self, out: list[Delta]) -> bool:
        for syntax in self._syntaxes:
            before = syntax.separator if self._calls else syntax.beginning
            match = re.match(before + syntax.name, self._text[:LONGEST_MARKUP])
            if match and match[1] in self._names:
                out.append(("call", match[1]))
                self._calls.append(_StreamedCall(match[1]))
                self._syntaxes = (syntax,)
                self._text = self._text[match.end() :]
                self._state = self._before_arguments
                return True
        if self._calls and self._form.opening:
            has_tags = self._form.opening.startswith("<") and not self._form.bare_openings
            before_prose = _BEFORE_PROSE_OR_LINK if has_tags else _BEFORE_PROSE
            ending = re.match(self._syntaxes[0].ending + before_prose, self._text[:LONGEST_MARKUP])
            if ending:
                self._text = self._text[len(ending[0].rstrip()) :]
                self._markup = []
                self._calls = []
                self._prose = ""
                self._was_corrected = True
                self._state = self._in_text
                return True
        return self._wait()

    def _before_arguments(self, out: list[Delta]) -> bool:
        if not self._consume(self._syntaxes[0].before_arguments + SPACE + r"(?=\{)"):
            return False
        self._value = JsonValue()
        self._state = self._in_arguments
        return True

    def _in_arguments(self, out: list[Delta]) -> bool:
        value = self._value
        call = self._calls[-1]
        escape = value.held
        end = value.take(self._text, 0)
        piece = (escape + self._text[:end]).removesuffix(value.held)
        self._text = self._text[end:]
        if value.done and is_json("".join(call.sent) + piece):
            call.held = piece[-1]
            piece = piece[:-1]
        call.sent.append(piece)
        out.append(("arguments", piece))
        if not value.done:
            return False
        self._state = self._after_arguments if call.held and not self._has_marker(call) else self._defer
        return self._state(out)  # even without more text: some calls end with their arguments

    def _after_arguments(self, out: list[Delta]) -> bool:
        if not self._consume(self._syntaxes[0].after_arguments):
            return False
        call = self._calls[-1]
        out.append(("arguments", call.held))
        call.sent.append(call.held)
        call.held = ""
        self._state = self._at_call
        return True
