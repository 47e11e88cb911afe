"""Encodes chat responses whose text is parsed into reasoning, content and tool calls.

Every batch of tokens still gets a frame with an event id, so positions advance as in any other stream. The delta has
no text while the parser buffers text.
"""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from functools import partial
from typing import Any

from tokenizers import Tokenizer

from infctl.domain.parsing.tool_calls import CallDelta, Delta
from infctl_daemon.gateway.protocols.chat.choice_parser import ChoiceParser
from infctl_daemon.gateway.protocols.chat.remote_parse import WorkerCall
from infctl_daemon.gateway.protocols.chat.response import (
    NO_TEXT,
    ChatChoiceEncoder,
    ChatLogprobsEncoder,
    ChatResponseEncoder,
)
from infctl_daemon.gateway.protocols.sse import data, encode, tail
from infctl_daemon.gateway.request.generation import GenerationJob, RequestBatch


class ParsedChatResponseEncoder(ChatResponseEncoder):
    """Encodes one response. `call_worker` calls a worker for formats that only the engine can parse."""

    def __init__(
        self,
        batch: RequestBatch,
        created: int,
        tokenizer: Tokenizer,
        call_worker: WorkerCall,
        stream: str,
        revision: str = "",
    ) -> None:
        super().__init__(batch, created, tokenizer, stream, revision)
        assert batch.parsing is not None
        self._parser = partial(ChoiceParser, batch.parsing, tokenizer, call_worker)

    def _choice_encoder(self, number: int, stream: str, job: GenerationJob) -> ParsedChatChoiceEncoder:
        return ParsedChatChoiceEncoder(
            self._chunk, number, self._parser(stream), token_ids=self._batch.token_ids, logprobs=self._logprobs_for(job)
        )


class ParsedChatChoiceEncoder(ChatChoiceEncoder):
    """Encodes one choice. Text arrives through `tokens` and `close`; `close` precedes `finish` and `choice`."""

    def __init__(
        self,
        chunk: dict[str, Any],
        number: int,
        parser: ChoiceParser,
        *,
        token_ids: bool,
        logprobs: ChatLogprobsEncoder | None,
    ) -> None:
        super().__init__(chunk, number, token_ids=token_ids, logprobs=logprobs)
        self._parser = parser

    @property
    def reasoning_tokens(self) -> int:
        return self._parser.reasoning_tokens

    def tokens(self, ids: Sequence[int], text: str, event_id: bytes, comment: str) -> bytes:
        delta = encode(self._fields(self._parser.feed(ids, text)))
        frame = b"".join((self._opening, delta, self._after_delta(ids), tail(event_id, comment)))
        return frame if self._begun else self._begin() + frame

    def close(self, text: str) -> Awaitable[None] | None:
        return self._parser.close(text)

    def finish(self, reason: str, matched: str | int | None, text: str) -> bytes:
        begin = b"" if self._begun else self._begin()
        choice = {"index": self._number, "delta": self._fields(self._parser.last), "logprobs": None}
        choice |= {"finish_reason": self._reason(reason), "matched_stop": matched}
        return begin + data({**self._chunk, "choices": [choice]})

    def choice(self, ids: Sequence[int], text: str, reason: str, matched: str | int | None) -> dict[str, Any]:
        self._parser.count(ids)
        whole = super().choice(ids, self._parser.last.content, self._reason(reason), matched)
        fields = self._fields(self._parser.last)
        if fields != NO_TEXT:
            whole["message"] = {"role": "assistant", "content": None, **fields}
        return whole

    def _reason(self, reason: str) -> str:
        return "tool_calls" if reason == "stop" and self._parser.calls else reason

    def _fields(self, delta: Delta) -> dict[str, Any]:
        fields: dict[str, Any] = {"reasoning_content": delta.reasoning or None}
        if delta.content:
            fields["content"] = delta.content
        if delta.calls:
            fields["tool_calls"] = [self._call(call) for call in delta.calls]
        return fields

    def _call(self, call: CallDelta) -> dict[str, Any]:
        if not call.name:
            return {"index": call.index, "function": {"arguments": call.arguments}}
        function = {"name": call.name, "arguments": call.arguments}
        ids = {"id": self._parser.call_id(call), **self._parser.key_field(call)}
        return {"index": call.index, **ids, "type": "function", "function": function}
