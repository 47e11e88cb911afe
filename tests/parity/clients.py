"""Sends a chat through any of the three APIs, and reads each kind of reply into the same fields."""

import json
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

import aiohttp

from tests.parity.call_syntax import Call

Json = dict[str, Any]


@dataclass(frozen=True)
class Answer:
    reasoning: str
    text: str
    calls: tuple[Call, ...]
    finish: str | None


class Progress(NamedTuple):
    """Letters and digits received. Whitespace and JSON's punctuation differ on purpose, and are not counted."""

    reasoning: int
    text: int
    calls: int


class Reply:
    """A reply as far as it has been read. Subclasses translate the request and read events and bodies."""

    path: str

    def __init__(self) -> None:
        self.reasoning = ""
        self.text = ""
        self.names: dict[int, str] = {}
        self.arguments: dict[int, str] = {}
        self.finish: str | None = None
        self.error: Json | None = None
        self.event_id = ""
        self.timeline: dict[str, Progress] = {}  # by event id

    @property
    def answer(self) -> Answer:
        calls = tuple(Call(name, _parse_arguments(self.arguments[index])) for index, name in self.names.items())
        return Answer(self.reasoning, self.text, calls, "error" if self.error else self.finish)

    @property
    def progress(self) -> Progress:
        calls = "".join([*self.names.values(), *self.arguments.values()])
        return Progress(*(sum(map(str.isalnum, part)) for part in (self.reasoning, self.text, calls)))

    def attach(self, response: aiohttp.ClientResponse) -> None:
        self.response = response
        self._events = self._read_events()

    async def read_to_end(self) -> Reply:
        async for _ in self._events:
            pass
        return self

    async def read_until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            assert await anext(self._events, False), f"the reply ended early: {self.error or self.answer}"

    async def read_to_position(self, position: int) -> None:
        await self.read_until(lambda: int(self.event_id.partition("-")[0] or 0) >= position)

    async def catch_up(self, goal: Progress) -> None:
        await self.read_until(lambda: all(count >= wanted for count, wanted in zip(self.progress, goal, strict=True)))

    async def _read_events(self) -> AsyncIterator[bool]:
        if self.response.status != 200:
            body = await self.response.json()
            self.error = body.get("error", body)
        elif self.response.content_type != "text/event-stream":
            self._read_body(await self.response.json())
        else:
            async for line in self.response.content:
                if line.startswith(b"id: "):
                    self.event_id = line[4:].decode().strip()
                elif line.startswith(b"data: {"):
                    event = json.loads(line[6:])
                    self.error = event.get("error") or self.error
                    self._read_event(event)
                elif line == b"\n":
                    self.timeline[self.event_id] = self.progress
                    yield True

    def _add_to_call(self, index: int, name: str | None, arguments: str | None) -> None:
        self.names[index] = self.names.get(index, "") + (name or "")
        self.arguments[index] = self.arguments.get(index, "") + (arguments or "")


def _parse_arguments(text: str) -> Any:
    try:
        return json.loads(text)
    except ValueError:
        return text


class Chat(Reply):
    path = "/v1/chat/completions"

    @staticmethod
    def translate(chat: Json) -> Json:
        return chat

    def _read_event(self, event: Json) -> None:
        for choice in event.get("choices", ()):
            self._read_message(choice["delta"])
            self.finish = choice.get("finish_reason") or self.finish

    def _read_body(self, body: Json) -> None:
        (choice,) = body["choices"]
        for index, call in enumerate(choice["message"].get("tool_calls") or ()):
            call["index"] = index
        self._read_message(choice["message"])
        self.finish = choice["finish_reason"]

    def _read_message(self, message: Json) -> None:
        self.reasoning += message.get("reasoning_content") or ""
        self.text += message.get("content") or ""
        for call in message.get("tool_calls") or ():
            self._add_to_call(call["index"], call["function"].get("name"), call["function"].get("arguments"))


class Responses(Reply):
    path = "/v1/responses"

    @staticmethod
    def translate(chat: Json) -> Json:
        body = dict(chat)
        body["input"] = body.pop("messages")
        body["max_output_tokens"] = body.pop("max_tokens")
        body["tools"] = [{"type": "function", **tool["function"]} for tool in chat.get("tools", ())]
        if isinstance(chat.get("tool_choice"), dict):
            body["tool_choice"] = {"type": "function", **chat["tool_choice"]["function"]}
        if effort := body.pop("reasoning_effort", None):
            body["reasoning"] = {"effort": effort}
        return body

    def _read_event(self, event: Json) -> None:
        match event["type"].removeprefix("response."):
            case "reasoning_text.delta":
                self.reasoning += event["delta"]
            case "output_text.delta":
                self.text += event["delta"]
            case "output_item.added" if event["item"]["type"] == "function_call":
                self._add_to_call(event["output_index"], event["item"]["name"], "")
            case "function_call_arguments.delta":
                self._add_to_call(event["output_index"], "", event["delta"])
            case "output_item.done" if event["item"]["type"] == "function_call":
                assert event["item"]["arguments"] == self.arguments[event["output_index"]]
            case "completed" | "incomplete" | "failed":
                self._read_status(event["response"])

    def _read_body(self, body: Json) -> None:
        for index, item in enumerate(body["output"]):
            if item["type"] == "function_call":
                self._add_to_call(index, item["name"], item["arguments"])
            elif item["type"] == "reasoning":
                self.reasoning += "".join(part["text"] for part in item["content"])
            else:
                self.text += "".join(part["text"] for part in item["content"])
        self._read_status(body)

    def _read_status(self, body: Json) -> None:
        self.error = self.error or body.get("error")
        call_states = {item["status"] for item in body["output"] if item["type"] == "function_call"}
        if body["status"] == "incomplete":
            self.finish = "length"
        elif call_states == {"completed"}:
            self.finish = "tool_calls"
        else:
            self.finish = "stop"


_STOP_REASONS = {"end_turn": "stop", "stop_sequence": "stop", "max_tokens": "length", "tool_use": "tool_calls"}


class Messages(Reply):
    path = "/v1/messages"

    @staticmethod
    def translate(chat: Json) -> Json:
        body = {key: chat[key] for key in ("model", "messages", "max_tokens")}
        body["stop_sequences"] = chat.get("stop", [])
        body["thinking"] = {"type": "adaptive" if chat["chat_template_kwargs"]["thinking"] else "disabled"}
        if "reasoning_effort" in chat:
            body["output_config"] = {"effort": chat["reasoning_effort"]}
        if "tools" not in chat:
            return body
        body["tools"] = [dict(tool["function"]) for tool in chat["tools"]]
        for tool in body["tools"]:
            tool["input_schema"] = tool.pop("parameters")
        match chat.get("tool_choice", "auto"):
            case {"function": function}:
                body["tool_choice"] = {"type": "tool", **function}
            case "required":
                body["tool_choice"] = {"type": "any"}
            case choice:
                body["tool_choice"] = {"type": choice}
        if chat.get("parallel_tool_calls") is False:
            body["tool_choice"]["disable_parallel_tool_use"] = True
        return body

    def _read_event(self, event: Json) -> None:
        match event:
            case {"content_block": {"type": "tool_use", "name": name}}:
                self._add_to_call(event["index"], name, "")
            case {"delta": {"partial_json": arguments}}:
                self._add_to_call(event["index"], "", arguments)
            case {"delta": {"thinking": reasoning}}:
                self.reasoning += reasoning
            case {"delta": {"text": text}}:
                self.text += text
            case {"delta": {"stop_reason": reason}}:
                self.finish = _STOP_REASONS[reason]

    def _read_body(self, body: Json) -> None:
        for index, block in enumerate(body["content"]):
            self.reasoning += block.get("thinking", "")
            self.text += block.get("text", "")
            if block["type"] == "tool_use":
                self._add_to_call(index, block["name"], json.dumps(block["input"]))
        self.finish = _STOP_REASONS[body["stop_reason"]]


APIS = (Chat, Responses, Messages)
