"""Encodes `/v1/messages` responses and errors in Anthropic's format."""

from collections.abc import Callable
from typing import Any

import msgspec

from infctl.domain.request.events import ErrorType
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.protocols.chat.choice_parser import ChoiceParser
from infctl_daemon.gateway.protocols.chat.parts import Part, PartsEncoder
from infctl_daemon.gateway.protocols.sse import ResponseEncoder, encode, event
from infctl_daemon.gateway.protocols.usage import Usage
from infctl_daemon.gateway.request.generation import GenerationJob, RequestBatch

PING = event("ping")
SIGNATURE = "unsigned"  # some clients leave thinking without a signature out of their history
_DELTAS = {
    "reasoning": (b"thinking_delta", b"thinking"),
    "text": (b"text_delta", b"text"),
    "call": (b"input_json_delta", b"partial_json"),
}
_DELTA = b'event: content_block_delta\ndata: {"type":"content_block_delta","index":%d,"delta":{"type":"%b","%b":'
_ERROR_TYPES = {
    401: "authentication_error",
    403: "permission_error",
    404: "not_found_error",
    413: "request_too_large",
    429: "rate_limit_error",
    503: "overloaded_error",
    504: "timeout_error",
}

_object_decoder: msgspec.json.Decoder[dict[str, Any] | None] = msgspec.json.Decoder(dict[str, Any] | None)


def anthropic_error_event(error: ClientError) -> bytes:
    return event("error", error=anthropic_error(error)["error"])


def anthropic_error(error: ClientError) -> dict[str, Any]:
    """Return an error with Anthropic's `type`. `code`, `param` and `retryable` are as on the other routes."""
    fields = error.body["error"]
    default_type = "api_error" if error.status >= 500 or error.error is ErrorType.CANCELLED else "invalid_request_error"
    fields["type"] = _ERROR_TYPES.get(error.status, default_type)
    if error.code == "context_length_exceeded":
        fields["message"] = f"prompt is too long: {error.message}"  # agents compact their history on these words
    return {"type": "error", "error": fields}


class MessagesResponseEncoder(ResponseEncoder):
    """Encodes one response, which has a single choice. `parser` returns the parser for a stream."""

    _blocks: BlockEncoder
    _job: GenerationJob

    def __init__(
        self, batch: RequestBatch, request_id: str, parser: Callable[[str, GenerationJob], ChoiceParser | None]
    ) -> None:
        self._base = {"id": f"msg_{request_id}", "type": "message", "role": "assistant", "model": batch.response_model}
        self._parser = parser
        self._model_stops = batch.model_stops

    def choice_encoder(self, number: int, stream: str, job: GenerationJob) -> BlockEncoder:
        base = self._base

        def start() -> dict[str, Any]:
            usage = _usage(Usage.of(job.prompt_tokens, 0, job.cached))  # known only with the first token
            return {**base, "content": [], "stop_reason": None, "stop_sequence": None, "usage": usage}

        self._blocks = BlockEncoder(self._parser(stream, job), start)
        self._job = job
        return self._blocks

    def keep_alive(self, number: int, *, asks_for_ids: bool) -> bytes:
        return self._blocks.on_idle()

    def final_frames(self, usage: Usage) -> bytes:
        return event("message_delta", delta=self._stop_fields(), usage=_usage(usage)) + event("message_stop")

    def error_frames(self, error: ClientError, usage: Usage) -> bytes:
        return anthropic_error_event(error)

    def body(self, choices: list[dict[str, Any]], usage: Usage) -> dict[str, Any]:
        parts = [part for part in self._blocks.parts if not self._lacks_input(part)]
        content = [_block(part, part.text, SIGNATURE) for part in parts]
        return {**self._base, "content": content, **self._stop_fields(), "usage": _usage(usage)}

    def _lacks_input(self, part: Part) -> bool:
        """Tell whether a part is a call that `input` cannot show: an empty one would look complete."""
        return part.kind == "call" and (self._blocks.is_unfinished_call(part) or _input_of(part.text) is None)

    def _stop_fields(self) -> dict[str, str | None]:
        assert self._blocks.finished is not None
        finish, matched = self._blocks.finished
        if finish == "length":
            reason = "max_tokens" if self._job.request.max_new else "model_context_window_exceeded"
        elif matched in self._job.stops and matched not in self._model_stops:
            return {"stop_reason": "stop_sequence", "stop_sequence": str(matched)}
        else:
            calls = [part for part in self._blocks.parts if part.kind == "call"]
            reason = "tool_use" if calls and not any(map(self._lacks_input, calls)) else "end_turn"
        return {"stop_reason": reason, "stop_sequence": None}


class BlockEncoder(PartsEncoder):
    """Encodes each part as a content block. `message` returns that of the `message_start` event."""

    def __init__(self, parser: ChoiceParser | None, message: Callable[[], dict[str, Any]]) -> None:
        super().__init__(parser)
        self._message = message
        self._head = b""

    def on_start(self) -> bytes:
        return event("message_start", message=self._message())

    def on_open(self, part: Part) -> bytes:
        self._head = _DELTA % (part.index, *_DELTAS[part.kind])
        return event("content_block_start", index=part.index, content_block=_block(part, "", ""))

    def on_delta(self, part: Part, text: str) -> bytes:
        return b"".join((self._head, encode(text), b"}}\n\n"))

    def on_close(self, part: Part) -> bytes:
        stop = event("content_block_stop", index=part.index)
        if part.kind != "reasoning":
            return stop
        signature = {"type": "signature_delta", "signature": SIGNATURE}
        return event("content_block_delta", index=part.index, delta=signature) + stop

    def on_idle(self) -> bytes:
        """Return an empty delta, because Anthropic's SDKs drop `ping`. That needs an open block."""
        return self.on_delta(self.parts[-1], "") if self.parts and self.finished is None else PING


def _block(part: Part, text: str, signature: str) -> dict[str, Any]:
    if part.kind == "text":
        return {"type": "text", "text": text}
    if part.kind == "reasoning":
        return {"type": "thinking", "thinking": text, "signature": signature}
    return {"type": "tool_use", "id": part.call_id, **part.key_field, "name": part.name, "input": _input_of(text) or {}}


def _input_of(arguments: str) -> dict[str, Any] | None:
    try:
        return _object_decoder.decode(arguments) or {}
    except msgspec.MsgspecError, RecursionError:
        return None


def _usage(usage: Usage) -> dict[str, Any]:
    """Convert usage to Anthropic's form. Anthropic's `input_tokens` leaves out the cached ones."""
    fields: dict[str, Any] = {
        "input_tokens": usage.prompt_tokens - usage.cached_tokens,
        "cache_creation_input_tokens": 0,
        "cache_read_input_tokens": usage.cached_tokens,
        "output_tokens": usage.completion_tokens,
    }
    return {**fields, "infctl": usage.infctl} if usage.infctl else fields
