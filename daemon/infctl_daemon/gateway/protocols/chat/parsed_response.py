"""Encodes chat responses whose text is parsed into reasoning, content and tool calls.

Every batch of tokens still gets a frame with an event id, so positions advance as in any other stream. The delta has
no text while the parser buffers text.
"""

from collections.abc import Awaitable, Sequence
from functools import partial
from typing import Any

from tokenizers import Tokenizer

from infctl.domain.parsing.deltas import Delta
from infctl_daemon.gateway.protocols.chat.choice_parser import ChoiceParser
from infctl_daemon.gateway.protocols.chat.remote_parse import WorkerCall
from infctl_daemon.gateway.protocols.chat.response import (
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
            self._chunk,
            number,
            self.begun_choices,
            self._parser(stream, job),
            token_ids=self._batch.token_ids,
            logprobs=self._logprobs_for(job),
        )


class ParsedChatChoiceEncoder(ChatChoiceEncoder):
    """Encodes one choice. Text arrives through `tokens` and `close`; `close` precedes `finish` and `choice`."""

    def __init__(
        self,
        chunk: dict[str, Any],
        number: int,
        begun_choices: set[int],
        parser: ChoiceParser,
        *,
        token_ids: bool,
        logprobs: ChatLogprobsEncoder | None,
    ) -> None:
        super().__init__(chunk, number, begun_choices, token_ids=token_ids, logprobs=logprobs)
        self._parser = parser
        self._calls = 0

    @property
    def reasoning_tokens(self) -> int:
        return self._parser.reasoning_tokens

    def tokens(self, ids: Sequence[int], text: str, event_id: bytes, comment: str) -> bytes:
        delta = encode(self._build_fields(self._parser.feed(ids, text)))
        frame = b"".join((self._opening, delta, self._after_delta(ids), tail(event_id, comment)))
        return frame if self._begun else self._begin() + frame

    def close(self, ids: Sequence[int], text: str, *, is_cut: bool) -> Awaitable[None] | None:
        return self._parser.close(ids, text, is_cut=is_cut)

    def finish(self, reason: str, matched: str | int | None, text: str) -> bytes:
        begin = b"" if self._begun else self._begin()
        choice = {"index": self._number, "delta": self._build_fields(self._parser.last), "logprobs": None}
        choice |= {"finish_reason": self._finish_reason(reason), "matched_stop": matched}
        return begin + data({**self._chunk, "choices": [choice]})

    def choice(self, ids: Sequence[int], text: str, reason: str, matched: str | int | None) -> dict[str, Any]:
        fields = self._build_fields(self._parser.last)
        if self._parser.in_call:  # as in SGLang
            fields["tool_calls"].pop()
            if not fields["tool_calls"]:
                del fields["tool_calls"]
        choice = super().choice(ids, "", self._finish_reason(reason), matched)
        if "tool_calls" in fields:
            choice["message"]["content"] = None
        choice["message"] |= fields
        return choice

    def _finish_reason(self, reason: str) -> str:
        return "tool_calls" if reason == "stop" and self._parser.has_only_complete_calls else reason

    def _build_fields(self, deltas: list[Delta]) -> dict[str, Any]:
        fields: dict[str, Any] = {"reasoning_content": None}
        for kind, text in deltas:
            if kind == "call":
                fields.setdefault("tool_calls", []).append(self._begin_call(text))
            elif kind == "arguments":
                calls = fields.setdefault("tool_calls", [{"index": self._calls - 1, "function": {"arguments": ""}}])
                calls[-1]["function"]["arguments"] += text
            else:
                name = "content" if kind == "text" else "reasoning_content"
                fields[name] = (fields.get(name) or "") + text
        return fields

    def _begin_call(self, name: str) -> dict[str, Any]:
        index = self._calls
        self._calls += 1
        call_id, key_field = self._parser.call_ids(index, name)
        function = {"name": name, "arguments": ""}
        return {"index": index, "id": call_id, **key_field, "type": "function", "function": function}
