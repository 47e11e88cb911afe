"""Gives the encoders one choice of a chat as reasoning, text and tool calls, wherever it was parsed."""

import asyncio
from collections.abc import Awaitable, Sequence
from functools import partial

from tokenizers import Tokenizer

from infctl.domain.parsing.deltas import Delta, merge_deltas
from infctl.domain.parsing.output import OutputParser, ParserOptions
from infctl.domain.parsing.reasoning import FORMATS
from infctl.domain.parsing.tool_formats import call_id
from infctl.domain.tools.key import ToolKey
from infctl_daemon.gateway.protocols.chat.remote_parse import WorkerCall, parse_remotely
from infctl_daemon.gateway.request.generation import GenerationJob
from infctl_engine.protocol import streamed_deltas, whole_deltas


class ReasoningTokenCounter:
    """Counts as SGLang does: up to and including the closing delimiter, whose token ids are `closing`."""

    __slots__ = ("_closing", "_recent", "count", "has_ended")

    def __init__(self, closing: Sequence[int]) -> None:
        self._closing = list(closing)
        self._recent: list[int] = []
        self.count = 0
        self.has_ended = not closing

    def take(self, ids: Sequence[int]) -> None:
        """Count the ids that belong to the reasoning."""
        size = len(self._closing)
        for token in ids:
            if self.has_ended:
                return
            self.count += 1
            self._recent = [*self._recent, token][-size:]
            self.has_ended = self._recent == self._closing


class ChoiceParser:
    """`call_worker` parses what could not be streamed. After `close`, `last` holds the remaining output.

    Tool call ids derive from `stream`, so they stay the same after a failover or takeover.
    """

    __slots__ = ("_call_worker", "_counter", "_has_reasoning", "_job", "_options", "_output", "_position", "_stream",
                 "_tokenizer", "last")  # fmt: skip

    def __init__(
        self, options: ParserOptions, tokenizer: Tokenizer, call_worker: WorkerCall, stream: str, job: GenerationJob
    ) -> None:
        reasoning_format = FORMATS.get(options.reasoning or options.inline)
        closing = reasoning_format.closing if reasoning_format else options.reasoning_end
        self._counter = ReasoningTokenCounter(tokenizer.encode(closing, add_special_tokens=False).ids)
        self._has_reasoning = options.opened
        self._output = OutputParser(options)
        self._position = 0
        self._tokenizer = tokenizer
        self._options = options
        self._call_worker = call_worker
        self._stream = stream
        self._job = job
        self.last: list[Delta] = []

    @property
    def reasoning_tokens(self) -> int:
        return self._counter.count if self._has_reasoning or self._counter.has_ended else 0

    @property
    def in_call(self) -> bool:
        """Whether the arguments of the last tool call have not ended. After `close`, that call is cut."""
        return self._output.in_call

    @property
    def has_only_complete_calls(self) -> bool:
        """Whether there are tool calls, and none is cut or broken. Known after `close`."""
        return self._output.complete_calls > 0 and not self.in_call and not self._output.has_broken_call

    def feed(self, ids: Sequence[int], text: str) -> list[Delta]:
        deltas = self._parse(text, self._position + len(ids))
        self._count(ids, deltas)
        return deltas

    def _parse(self, text: str, end: int | None) -> list[Delta]:
        if not self._job.request.parser_state:
            return self._output.feed(text)
        if end is not None or self._position:
            return self._output.take(self._job.deltas_between(self._position, end))
        deltas = self._deltas_of_whole_answer()  # nothing was streamed
        if any(kind == "call" for kind, _ in deltas):
            return self._output.track(deltas)
        return self._output.take(deltas)  # calls may still be in the text, as after a cut

    def _deltas_of_whole_answer(self) -> list[Delta]:
        """Return what SGLang's parsers for whole texts found, unless the gateway's parser corrects them."""
        if self._options.tools and not self._options.engine_calls:
            streamed = streamed_deltas(self._job.deltas)
            trial = OutputParser(self._options)
            trial.take(merge_deltas(streamed))
            if trial.is_corrected:
                return streamed
        return whole_deltas(self._job.deltas)

    def _count(self, ids: Sequence[int], deltas: list[Delta]) -> None:
        self._position += len(ids)
        if not self._counter.has_ended:
            self._counter.take(ids)
            self._has_reasoning = self._has_reasoning or any(kind == "reasoning" for kind, _ in deltas)

    def close(self, ids: Sequence[int], text: str, *, is_cut: bool) -> Awaitable[None] | None:
        """Parse the remaining output. Any result must be awaited before `last` is complete, and raises ClientError."""
        self.last = self._parse(text, None) + self._output.flush()
        has_calls = any(kind == "call" for kind, _ in self.last)
        is_unsent = self._options.whole_answer and not self._position
        if has_calls and is_unsent and not self._output.is_corrected and self._output.unread(is_cut=is_cut):
            # The client has none of these calls yet, so SGLang may still reject them.
            self._output = OutputParser(self._options, defers_calls=True)
            self.last = self._parse(text, None) + self._output.flush()
        self._count(ids, self.last)
        if self._output.unsplit or self._output.unread(is_cut=is_cut):
            return self._parse_remotely(is_cut=is_cut)
        self._finish(is_cut=is_cut)
        return None

    async def _parse_remotely(self, *, is_cut: bool) -> None:
        self.last += await parse_remotely(self._output, self._options, self._call_worker, is_cut=is_cut)
        self._finish(is_cut=is_cut)
        if self._output.whole:  # the worker returns only the text of the reasoning
            reasoning = "".join(text for kind, text in self.last if kind == "reasoning")
            encode = partial(self._tokenizer.encode_batch_fast, add_special_tokens=False)
            self._counter.count = len((await asyncio.to_thread(encode, [reasoning]))[0])

    def _finish(self, *, is_cut: bool) -> None:
        self.last = merge_deltas(self.last + self._output.finish(is_cut=is_cut))
        self._has_reasoning = self._has_reasoning or any(kind == "reasoning" for kind, _ in self.last)

    def call_ids(self, number: int, name: str) -> tuple[str, dict[str, str]]:
        """Return a call's id, and the field with its idempotency key if the model's template needs another id."""
        key = str(ToolKey(self._stream, number))
        shown_id = call_id(self._options.calls, self._stream, number, name, self._options.earlier)
        return shown_id, {} if shown_id == key else {"idempotency_key": key}
