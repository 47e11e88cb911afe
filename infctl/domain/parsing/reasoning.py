"""Separates reasoning from content in streamed output. Formats are named as in SGLang's `--reasoning-parser`.

The result does not depend on chunking. Reasoning can only precede the content; later markers are plain text. Whitespace
is preserved.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from infctl.domain.parsing.tool_calls import overlap


@dataclass(frozen=True, slots=True)
class ReasoningFormat:
    """`broken_off_by` ends the reasoning without its closing marker.

    `always`: output starts inside the reasoning, even if the prompt did not open it. `opt_in`: there is none unless the
    prompt opened it. `special`: the markers are special tokens, which decoding skips by default.
    """

    opening: str = "<think>"
    closing: str = "</think>"
    broken_off_by: str = ""
    always: bool = False
    opt_in: bool = False
    special: bool = False
    only_prompt_opens: bool = False  # the model's own opening marker is text
    switch: str = ""  # the template argument that turns it on or off, where the prompt's end may not show that


_TAGGED = ReasoningFormat(broken_off_by="<tool_call>")
_ALWAYS = ReasoningFormat(always=True)

# The formats that stream without the plugin. tests/parity/test_untidy_output.py compares each with SGLang's parser.
FORMATS = {
    "deepseek-r1": _ALWAYS,
    "step3": _ALWAYS,
    "step3p5": _ALWAYS,
    "qwen3": _TAGGED,
    "qwen3-thinking": ReasoningFormat(broken_off_by="<tool_call>", always=True),
    "qwen4": ReasoningFormat(special=True, only_prompt_opens=True, switch="enable_thinking"),
    "minimax": ReasoningFormat(broken_off_by="<tool_call>", always=True),
    "deepseek-v3": ReasoningFormat(broken_off_by="<tool_call>", opt_in=True),
    "dots": _TAGGED,
    "glm45": _TAGGED,
    "interns1": _TAGGED,
    "mimo": _TAGGED,
    "nanbeige": _TAGGED,
    "nemotron_3": _TAGGED,
    "kimi_k2": ReasoningFormat(broken_off_by="<|tool_calls_section_begin|>"),
    "kimi": ReasoningFormat("◁think▷", "◁/think▷"),
}

# Parsers whose output only the engine splits. These entries tell only whether the output begins with reasoning.
_ENGINE_FORMATS = {
    **dict.fromkeys(("gigachat35", "minimax-append-think", "step5"), _ALWAYS),
    **dict.fromkeys(
        ("granite_thinking_parser", "iquest_q1", "ling3", "xing4_0"), ReasoningFormat(switch="enable_thinking")
    ),
    **dict.fromkeys(("deepseek-v4", "deepseek-v41"), ReasoningFormat(opt_in=True, switch="thinking")),
    "apertus2509": ReasoningFormat("<|inner_prefix|>", "<|inner_suffix|>", switch="enable_thinking"),
    "beam": ReasoningFormat("<|channel|>analysis<|message|>", "<|channel|>final<|message|>"),
    "cohere_command4": ReasoningFormat("<|START_THINKING|>", "<|END_THINKING|>", switch="reasoning"),
    "ergo": ReasoningFormat("<ctrl1>", "<ctrl2>", opt_in=True, switch="thinking"),
    "ernie55": ReasoningFormat("<ernie:think>", "</ernie:think>", switch="enable_thinking"),
    "gemma4": ReasoningFormat("<|channel>", "<channel|>", opt_in=True, switch="enable_thinking"),
    "gigachat4": ReasoningFormat(switch="reasoning"),
    "gpt-oss": ReasoningFormat("<|channel|>analysis<|message|>", "<|channel|>final<|message|>"),
    "hunyuan": ReasoningFormat(opt_in=True, switch="thinking"),
    "inkling": ReasoningFormat("<|content_thinking|>", "<|content_text|>"),
    "k2_horizon": ReasoningFormat("<ifm|think>", "</ifm|think>"),
    "kimi_k3": ReasoningFormat("<|open|>think<|sep|>", "<|close|>think<|sep|>", switch="thinking"),
    "minimax-m3": ReasoningFormat("<mm:think>", "</mm:think>", opt_in=True),
    "mistral": ReasoningFormat("[THINK]", "[/THINK]", opt_in=True),
    "muse": ReasoningFormat("to=self<|message|>", "<|eom|>"),
    "poolside_v1": ReasoningFormat(opt_in=True, switch="enable_thinking"),
}
# For any other parser a grammar waits only if the prompt opens the reasoning: one that waits in vain never applies.
_UNKNOWN = ReasoningFormat(opt_in=True)


def reasoning_format(parser: str) -> ReasoningFormat:
    return FORMATS.get(parser) or _ENGINE_FORMATS.get(parser, _UNKNOWN)


def opened_by(form: ReasoningFormat, prompt: str, continued: str = "") -> bool:
    """Check whether the output starts inside the reasoning, given the end of the prompt.

    `continued` is the start of the response, if the client supplied one.
    """
    opening_at = continued.rfind(form.opening)
    closing_at = continued.rfind(form.closing)
    if opening_at != closing_at:
        return opening_at > closing_at
    end = prompt.rstrip()
    return end.endswith(form.opening) or (form.always and not end.endswith(form.closing))


def reasons_first(parser: str, prompt: str, continued: str, switches: Mapping[str, object]) -> bool:
    """Tell whether the model will reason before it answers, so that a grammar must wait for the end of that.

    `prompt` and `continued` are as in `opened_by`; `switches` are the arguments of the chat template.
    """
    form = reasoning_format(parser)
    if opened_by(form, prompt, continued):
        return True
    if continued or prompt.rstrip().endswith(form.closing):
        return False
    switch = switches.get(form.switch)
    return switch if isinstance(switch, bool) else not form.opt_in


class ReasoningParser:
    """`opened`: the output starts with reasoning. `thinking` is None until the text shows whether it does."""

    __slots__ = ("_form", "_text", "opened", "thinking")

    def __init__(self, form: ReasoningFormat, *, opened: bool) -> None:
        self._form = form
        self.opened = opened
        self._text = ""
        self.thinking: bool | None = False if form.only_prompt_opens and not opened else None

    def feed(self, text: str) -> tuple[str, str]:
        """Return the new reasoning and the new content."""
        if self.thinking is False:
            return "", text
        self._text += text
        if self.thinking is None and not self._detect_start():
            return "", ""
        if not self.thinking:
            return "", self._take_text()
        text = self._text
        form = self._form
        marks = [mark for mark in (form.closing, form.broken_off_by) if mark]
        first_mark = min(((at, mark) for mark in marks if (at := text.find(mark)) >= 0), default=None)
        if first_mark is None:
            keep = max(overlap(text, mark) for mark in marks)
            self._text = text[len(text) - keep :]
            return text[: len(text) - keep], ""
        self.thinking = False
        at, mark = first_mark
        self._text = text[at + len(mark) :] if mark == form.closing else text[at:]
        return text[:at], self._take_text()

    def _detect_start(self) -> bool:
        """Decide whether reasoning has started; return False while the text may still become its opening marker."""
        while True:
            text = self._text.lstrip()
            opening = self._form.opening
            if text.startswith(opening):
                self.opened = True
                self._text = text[len(opening) :]
            elif opening.startswith(text):
                return False
            else:
                self.thinking = self.opened
                return True

    def finish(self) -> tuple[str, str]:
        """Flush the buffered text at the end of the output."""
        rest = self._take_text()
        return (rest, "") if self.thinking or (self.thinking is None and self.opened) else ("", rest)

    def _take_text(self) -> str:
        rest = self._text
        self._text = ""
        return rest
