"""Parses one choice of a chat into reasoning, content and tool calls, for any API that renders a chat template."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Sequence
from functools import partial

from tokenizers import Tokenizer

from infctl.domain.parsing.output import OutputParser, ParserOptions
from infctl.domain.parsing.reasoning import FORMATS
from infctl.domain.parsing.tool_calls import CallDelta, Delta
from infctl.domain.parsing.tool_formats import call_id
from infctl.domain.tools.key import ToolKey
from infctl_daemon.gateway.protocols.chat.reasoning_tokens import ReasoningTokenCounter
from infctl_daemon.gateway.protocols.chat.remote_parse import WorkerCall, parse_remotely


class ChoiceParser:
    """`call_worker` is for formats that only the engine can parse. After `close`, `last` holds the remaining output.

    Tool call ids derive from `stream`, so they stay the same after a failover or takeover.
    """

    __slots__ = ("_call_worker", "_counter", "_options", "_reader", "_reasoning", "_stream", "_tokenizer", "last")

    def __init__(self, options: ParserOptions, tokenizer: Tokenizer, call_worker: WorkerCall, stream: str) -> None:
        form = FORMATS.get(options.reasoning or options.inline)
        closing = tokenizer.encode(form.closing, add_special_tokens=False).ids if form else []
        self._counter = ReasoningTokenCounter(closing)
        self._reader = OutputParser(options)
        self._reasoning = self._reader  # tells whether the output begins with reasoning
        if options.inline:
            self._reasoning = OutputParser(ParserOptions(options.inline, opened=options.opened))
        self._tokenizer = tokenizer
        self._options = options
        self._call_worker = call_worker
        self._stream = stream
        self.last = Delta()

    @property
    def reasoning_tokens(self) -> int:
        return self._counter.count if self._reasoning.thought or self._reader.whole else 0

    @property
    def calls(self) -> int:
        """The number of tool calls so far."""
        return self._reader.calls

    def feed(self, ids: Sequence[int], text: str) -> Delta:
        if not self._counter.over and self._reasoning.thinking:
            self._counter.take(ids)
            if self._reasoning is not self._reader:
                self._reasoning.feed(text)
        return self._reader.feed(text)

    def count(self, ids: Sequence[int]) -> None:
        """Count the reasoning tokens of an output that was passed whole to `close`."""
        self._counter.take(ids)

    def close(self, text: str) -> Awaitable[None] | None:
        """Parse the remaining text. Any result must be awaited before `last` is complete."""
        self.last = self.feed((), text)
        self.last.add(self._reader.finish())
        return self._parse_remotely() if self._reader.unsplit or self._reader.unread else None

    async def _parse_remotely(self) -> None:
        self.last.add(await parse_remotely(self._reader, self._options, self._call_worker))
        if self._reader.whole and self.last.reasoning:  # the worker returns only its text
            encode = partial(self._tokenizer.encode_batch_fast, add_special_tokens=False)
            self._counter.count = len((await asyncio.to_thread(encode, [self.last.reasoning]))[0])

    def call_id(self, call: CallDelta) -> str:
        return call_id(self._options.calls, self._stream, call.index, call.name, self._options.earlier)

    def key_field(self, call: CallDelta) -> dict[str, str]:
        """Return the field with the call's idempotency key, if the model's template keeps its id from being the key."""
        key = str(ToolKey(self._stream, call.index))
        return {} if key == self.call_id(call) else {"idempotency_key": key}
