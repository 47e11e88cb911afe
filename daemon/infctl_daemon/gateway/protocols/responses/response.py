"""Encodes `/v1/responses` responses and their events.

Events have sequence numbers instead of event ids. A background stream gets one delta per token, however the tokens were
batched, so its events depend only on the tokens: any gateway can encode them again and skip those that a client has.
"""

import sys
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from infctl.domain.request.events import ErrorType
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.protocols.chat.choice_parser import ChoiceParser
from infctl_daemon.gateway.protocols.chat.parts import Part, PartsEncoder
from infctl_daemon.gateway.protocols.chat.response import ChatLogprobsEncoder
from infctl_daemon.gateway.protocols.responses.ids import item_id, response_id
from infctl_daemon.gateway.protocols.responses.items import pack_reasoning
from infctl_daemon.gateway.protocols.responses.tools import custom_input
from infctl_daemon.gateway.protocols.sse import Opening, ResponseEncoder, encode, event
from infctl_daemon.gateway.protocols.usage import Usage
from infctl_daemon.gateway.request.detokenize import detokenizer_of
from infctl_daemon.gateway.request.generation import GenerationJob, RequestBatch
from infctl_daemon.gateway.request.prepared import ServedVariant
from infctl_daemon.gateway.request.response_options import Item, ResponseOptions
from infctl_daemon.gateway.tokenizer.detokenizer import Detokenizer

# By the type of a content part: the prefixes of the events for the part and for its text, and the name of its index.
_PART_EVENTS = {
    "output_text": ("response.content_part", "response.output_text", "content_index"),
    "reasoning_text": ("response.content_part", "response.reasoning_text", "content_index"),
    "summary_text": ("response.reasoning_summary_part", "response.reasoning_summary_text", "summary_index"),
}
_START_EVENTS = ("response.created", "response.in_progress")


class ResponsesEncoder(ResponseEncoder):
    """Encodes one response. `created` is in epoch seconds."""

    def __init__(
        self,
        batch: RequestBatch,
        created: int,
        served: ServedVariant,
        request: str,
        parser: Callable[[str, GenerationJob], ChoiceParser | None],
    ) -> None:
        assert batch.response is not None
        self._options = batch.response
        self._batch = batch
        self._served = served
        self._parser = parser
        self._after = -1
        self.running = _running_response(Opening(request, created, batch.response_model, echo=self._options.echo))

    @property
    def last_event(self) -> int:
        """The sequence number of the last event that the client has."""
        return max(self._after, self._items.sequence_number)

    def start_after(self, sequence_number: int) -> None:
        """Skip the events up to this one."""
        self._after = sequence_number

    def replace(self, earlier: ResponseEncoder) -> None:
        assert isinstance(earlier, ResponsesEncoder)
        self._after = earlier.last_event

    def skip_start(self) -> None:
        self._after = max(self._after, len(_START_EVENTS) - 1)

    def keep_alive(self, number: int, *, asks_for_ids: bool) -> bytes:
        """It repeats the last event's number. It has the output so far, with which OpenAI's Node client goes on."""
        if start := self._items.start():
            return start
        response = self.running | {"output": self._items.output_so_far()}
        return event("response.in_progress", response=response, sequence_number=self.last_event)

    def choice_encoder(self, number: int, stream: str, job: GenerationJob) -> ItemsEncoder:
        self._job = job
        arguments = (self._parser(stream, job), self._options, stream, self.running, self._after)
        if self._batch.numbered:
            self._items: ItemsEncoder = TokenItemsEncoder(detokenizer_of(job, self._served), *arguments)
        else:
            self._items = ItemsEncoder(*arguments)
        return self._items

    def final_frames(self, usage: Usage) -> bytes:
        response = self._final_response(usage)
        return self._items.event(f"response.{response['status']}", response=response)

    def body(self, choices: list[dict[str, Any]], usage: Usage) -> dict[str, Any]:
        response = self._final_response(usage)
        message = next((item for item in response["output"] if item["type"] == "message"), None)
        if message is not None and self._batch.top_logprobs is not None and self._job.logprobs is not None:
            logprobs = ChatLogprobsEncoder(self._served.tokenizer, self._job.logprobs, self._batch.top_logprobs)
            message["content"][0]["logprobs"] = logprobs.next(choices[0]["ids"])["content"]
        return response

    def error_frames(self, error: ClientError, usage: Usage) -> bytes:
        """The `error` field makes OpenAI's Python client raise; other clients wait for `response.failed`."""
        items = self._items
        fields = _error_fields(error)
        if error.code == "moved":  # it goes on at another gateway, so this event must not use up a number
            return event("error", **fields, sequence_number=max(0, self.last_event))
        response = self._final_response(usage) | failure(error.error, error.message)
        return items.start() + items.event("error", **fields) + items.event("response.failed", response=response)

    def _final_response(self, usage: Usage) -> dict[str, Any]:
        response = {**self.running, "status": "completed", "output": self._items.output(), "usage": _usage(usage)}
        if self._items.cut_short:
            response |= {"status": "incomplete", "incomplete_details": {"reason": "max_output_tokens"}}
        return response


def _running_response(opening: Opening) -> dict[str, Any]:
    return {
        "id": response_id(opening.request_id),
        "object": "response",
        "created_at": opening.created,
        "completed_at": None,  # no journal has that time, and every gateway must encode the same events
        "model": opening.model,
        "status": "in_progress",
        "output": [],
        "error": None,
        "incomplete_details": None,
        "usage": None,
        **(opening.echo or {}),
    }


def early_keep_alive(opening: Opening, is_first: bool) -> bytes:
    response = _running_response(opening)
    if response.get("background"):
        return b""  # after `response.created` its client may leave, and until its admission that would end it
    events = [event(name, response=response, sequence_number=number) for number, name in enumerate(_START_EVENTS)]
    return b"".join(events) if is_first else events[-1]


def early_error_events(opening: Opening, error: ClientError) -> bytes:
    """End a response that has had only keep-alives."""
    number = len(_START_EVENTS)
    response = _running_response(opening) | failure(error.error, error.message)
    failed = event("response.failed", response=response, sequence_number=number + 1)
    return event("error", **_error_fields(error), sequence_number=number) + failed


def _error_fields(error: ClientError) -> dict[str, Any]:
    body = error.body["error"]
    return {"code": body["code"], "message": error.message, "param": None, "error": body}


def failure(error: ErrorType, message: str) -> dict[str, Any]:
    """Return the fields of a response that was cancelled or has failed."""
    code = "invalid_prompt" if error is ErrorType.INVALID_REQUEST else "server_error"
    return {
        "status": "cancelled" if error is ErrorType.CANCELLED else "failed",
        "error": {"code": code, "type": error.value, "message": message},
        "incomplete_details": None,
    }


def _usage(usage: Usage) -> dict[str, Any]:
    return {
        "input_tokens": usage.prompt_tokens,
        "input_tokens_details": {"cached_tokens": usage.cached_tokens, "cache_write_tokens": 0},
        "output_tokens": usage.completion_tokens,
        "output_tokens_details": {"reasoning_tokens": usage.reasoning_tokens},
        "total_tokens": usage.total_tokens,
        **({"infctl": usage.infctl} if usage.infctl else {}),
    }


class ItemsEncoder(PartsEncoder):
    """Encodes each part as an output item. `sequence_number` is that of the last event; none up to `after` is sent."""

    def __init__(
        self, parser: ChoiceParser | None, options: ResponseOptions, request: str, running: dict[str, Any], after: int
    ) -> None:
        super().__init__(parser)
        self.sequence_number = -1
        self._options = options
        self._request = request
        self._running = running
        self._after = after
        self._delta_format = b""  # the format of the last part's delta event; empty if it has none

    @property
    def cut_short(self) -> bool:
        return self.finished is None or self.finished[0] != "stop"

    def _status(self, part: Part, *, is_last: bool) -> str:
        return "incomplete" if (is_last and self.cut_short) or self.is_unfinished_call(part) else "completed"

    def output(self) -> list[Item]:
        return [self._build_item(part, self._status(part, is_last=part is self.parts[-1])) for part in self.parts]

    def output_so_far(self) -> list[Item]:
        items = [self._build_item(part, self._status(part, is_last=False)) for part in self.parts]
        if items and self.finished is None:
            items[-1]["status"] = "in_progress"
            if "input" in items[-1]:
                items[-1]["input"] = ""  # it is sent in one piece at its end
        return items

    def event(self, name: str, /, **fields: Any) -> bytes:
        self.sequence_number += 1
        if self.sequence_number <= self._after:
            return b""
        return event(name, **fields, sequence_number=self.sequence_number)

    def start(self) -> bytes:
        """Encode the first events, unless that was done."""
        return b"" if self._begun else self._begin()

    def tokens(self, ids: Sequence[int], text: str, event_id: bytes, comment: str) -> bytes:
        return super().tokens(ids, text, b"\n", "")

    def choice(self, ids: Sequence[int], text: str, reason: str, matched: str | int | None) -> dict[str, Any]:
        self._after = sys.maxsize  # nobody reads the events
        super().choice(ids, text, reason, matched)
        return {"ids": ids}

    def on_start(self) -> bytes:
        return b"".join(self.event(name, response=self._running) for name in _START_EVENTS)

    def on_idle(self) -> bytes:
        return b""

    def on_open(self, part: Part) -> bytes:
        item = self._build_item(part, "in_progress")
        location: dict[str, Any] = {"item_id": item["id"], "output_index": part.index}
        content = self._content(item)
        empty: Item = {name: [] for name in ("content", "summary") if name in item}
        events = self.event("response.output_item.added", output_index=part.index, item=item | empty)
        name = "response.function_call_arguments"
        if content is not None:
            part_event, name, index_field = _PART_EVENTS[content["type"]]
            location[index_field] = 0
            events += self.event(f"{part_event}.added", **location, part=content)
        if part.kind == "text":
            location["logprobs"] = []
        head = event(f"{name}.delta", **location).removesuffix(b"}\n\n")
        self._delta_format = (
            b"" if item["type"] == "custom_tool_call" else head + b',"delta":%b,"sequence_number":%d}\n\n'
        )
        return events

    def on_delta(self, part: Part, text: str) -> bytes:
        if not self._delta_format:
            return b""
        number = self.sequence_number = self.sequence_number + 1
        return self._delta_format % (encode(text), number) if number > self._after else b""

    def on_close(self, part: Part) -> bytes:
        item = self._build_item(part, self._status(part, is_last=self.finished is not None))
        location: dict[str, Any] = {"item_id": item["id"], "output_index": part.index}
        if (content := self._content(item)) is not None:
            part_event, text_event, index_field = _PART_EVENTS[content["type"]]
            location[index_field] = 0
            logprobs: dict[str, Any] = {"logprobs": []} if part.kind == "text" else {}
            events = self.event(f"{text_event}.done", **location, text=content["text"], **logprobs)
            events += self.event(f"{part_event}.done", **location, part=content)
        elif item["type"] == "custom_tool_call":  # its input is known only once the arguments can be parsed
            events = self.event("response.custom_tool_call_input.delta", **location, delta=item["input"])
            events += self.event("response.custom_tool_call_input.done", **location, input=item["input"])
        else:
            call = {"name": item["name"], "arguments": item["arguments"]}
            events = self.event("response.function_call_arguments.done", **location, **call)
        return events + self.event("response.output_item.done", output_index=part.index, item=item)

    @staticmethod
    def _content(item: Item) -> dict[str, Any] | None:
        """Return the content part whose text is streamed; a call has none."""
        parts = item.get("summary") or item.get("content")
        return parts[0] if parts else None

    def _build_item(self, part: Part, status: str) -> Item:
        text = part.text
        options = self._options
        item: Item
        if part.kind == "text":
            content = {"type": "output_text", "text": text, "annotations": [], "logprobs": []}
            item = {"type": "message", "role": "assistant", "content": [content]}
        elif part.kind == "reasoning":
            summary = [{"type": "summary_text", "text": text}] if options.summary else []
            item = {"type": "reasoning", "summary": summary, "content": [{"type": "reasoning_text", "text": text}]}
            if options.encrypted and text:
                item["encrypted_content"] = pack_reasoning(text)
        else:
            item = {"type": "function_call", "call_id": part.call_id, **part.key_field, "name": part.name}
            item |= options.calls.get(part.name, {})
            item |= {"input": custom_input(text)} if item["type"] == "custom_tool_call" else {"arguments": text}
        return {"id": item_id(self._request, item["type"], part.index), **item, "status": status}


class TokenItemsEncoder(ItemsEncoder):
    """Encodes token by token. `detokenizer` is a second one, because the stream's returns the text of whole batches."""

    def __init__(self, detokenizer: Detokenizer, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._detokenizer = detokenizer
        self._received: list[str] = []

    def tokens(self, ids: Sequence[int], text: str, event_id: bytes, comment: str) -> bytes:
        self._received.append(text)
        encode_tokens = super().tokens
        feed = self._detokenizer.feed
        return self.start() + b"".join([encode_tokens((token,), feed((token,)), b"", "") for token in ids])

    def close(self, ids: Sequence[int], text: str, *, is_cut: bool) -> Awaitable[None] | None:
        return super().close(ids, self._trailing_text(text), is_cut=is_cut)

    def finish(self, reason: str, matched: str | int | None, text: str) -> bytes:
        return super().finish(reason, matched, self._trailing_text(text) if self._parser is None else text)

    def _trailing_text(self, last: str) -> str:
        """Return the stream's text that no token has completed."""
        return "".join([*self._received, last])[len(self._detokenizer.text) :]
