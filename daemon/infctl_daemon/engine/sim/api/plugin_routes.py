"""The engine plugin's routes. The plugin's own `TokenFeed` runs here, with infctl's parsers in place of SGLang's."""

import json
from collections.abc import Callable, Sequence
from typing import Any

import msgspec
from aiohttp import web

from infctl.domain.parsing.output import OutputParser, ParserOptions
from infctl.domain.parsing.reasoning import FORMATS, opened_by, reasons_first
from infctl.domain.parsing.tool_choice import schema_of_calls
from infctl.domain.parsing.tool_formats import has_unfinished_call
from infctl.domain.parsing.tool_schema import parameters_of
from infctl_daemon.engine.sim.api.frames import Answer, as_chunk
from infctl_daemon.engine.sim.api.parsers import parse_function_call
from infctl_daemon.engine.sim.api.replies import json_body, json_reply
from infctl_daemon.engine.sim.api.text import BadRequest, chat_ids
from infctl_engine.frames import parse_in_slices
from infctl_engine.protocol import OPTIONS_FIELD, PROMPT_PREFIX, Delta, Options, Rendered, RenderRequest, WireFrame
from infctl_engine.token_feed import Finish, TokenFeed
from infctl_engine.tool_values import restore_calls

_PROMPT_END = 32  # tokens that show whether the prompt opens the reasoning


class PluginRoutes:
    """`reasoning` and `calls` name the engine's parsers."""

    def __init__(self, tokenizer: Any, reasoning: str, calls: str) -> None:
        self._tokenizer = tokenizer
        self._reasoning = reasoning if reasoning in FORMATS else ""
        self._calls = calls

    async def render(self, request: web.Request) -> web.Response:
        """Raises `Malformed` or `BadRequest`."""
        body = msgspec.json.decode(await json_body(request), type=RenderRequest)
        chat = body.chat
        chat.pop("add_generation_prompt", None)  # only `/tokenize` reads it
        ids = chat.get("input_ids") or chat_ids(chat, self._encode)
        tools = _callable_tools(chat)
        is_forced = chat.get("tool_choice") not in (None, "auto", "none")
        rendered = Rendered(ids, self._grammar(chat, tools, is_forced=is_forced))
        if tools:
            rendered.sampling_params["skip_special_tokens"] = False
        is_open = False
        if self._reasoning:
            prompt = self._tokenizer.decode(ids[-_PROMPT_END:], skip_special_tokens=False)
            prefix = str(chat["messages"][-1].get("content")) if chat.get("continue_final_message") else ""
            is_open = opened_by(FORMATS[self._reasoning], prompt, prefix)
            rendered.require_reasoning = reasons_first(self._reasoning, prompt, prefix, {})
            rendered.reasoning_end = FORMATS[self._reasoning].closing
        options = ParserOptions(
            reasoning=self._reasoning if chat.get("separate_reasoning", True) else "",
            calls=self._calls,
            tools=tools if self._calls and body.parse_calls else (),
            opened=is_open,
            forced=is_forced,
            stream_reasoning=chat.get("stream_reasoning", True),
        )
        if self._reasoning or options.tools:
            rendered.parser_state = msgspec.json.encode(options).decode()
        if body.packed:
            rendered.pack()
        return json_reply(msgspec.json.encode(rendered))

    def _encode(self, text: str) -> list[int]:
        return list(self._tokenizer.encode(text, add_special_tokens=False).ids)

    def _grammar(self, chat: dict[str, Any], tools: list[Any], *, is_forced: bool) -> dict[str, Any]:
        """Return its sampling parameter, if any. Forced calls are a JSON list, and only `qwen` has strict tools."""
        if response_format := chat.get("response_format"):
            schema = response_format.get("json_schema", {}).get("schema", {"type": "object"})
            return {"json_schema": json.dumps(schema)}
        if is_forced:
            try:
                schema = schema_of_calls(tools, several=chat.get("parallel_tool_calls", True))
            except ValueError as error:
                raise BadRequest(f"Tool definitions conflict: {error}") from None
            return {"json_schema": json.dumps(schema)}
        functions = [tool["function"] for tool in tools]
        if self._calls != "qwen" or not any(function.get("strict") for function in functions):
            return {}
        structures = [
            {
                "begin": f'<tool_call>\n{{"name":"{function["name"]}", "arguments":',
                "schema": parameters_of(function) if function.get("strict") else {},
                "end": "}\n</tool_call>",
            }
            for function in functions
        ]
        tag = {"type": "structural_tag", "structures": structures, "triggers": ["<tool_call>"]}
        return {"structural_tag": json.dumps(tag)}

    async def frame_encoder(self, body: dict[str, Any]) -> Callable[[Answer], bytes]:
        """Return what encodes the frames of a request. Raises `ParsedDifferently`."""
        options = msgspec.convert(body[OPTIONS_FIELD], Options)
        feed = None
        if options.parser_state:
            parser = _Parser(self._tokenizer, options.parser_state, body["sampling_params"])
            feed = TokenFeed(parser, body["input_ids"], options)
            await parse_in_slices(feed.replay(), 0.0)
        return lambda answer: as_chunk(b"data: %b\n\n" % msgspec.json.encode(_next_frame(answer, options, feed)))


def _callable_tools(chat: dict[str, Any]) -> list[Any]:
    tools = [tool for owner in (chat, *chat["messages"]) for tool in owner.get("tools") or ()]
    choice = chat.get("tool_choice")
    if isinstance(choice, dict):
        return [tool for tool in tools if tool["function"]["name"] == choice["function"]["name"]]
    return [] if choice == "none" else tools


def _next_frame(answer: Answer, options: Options, feed: TokenFeed | None) -> WireFrame:
    ids = answer.new_ids()
    position = answer.completion - len(ids)
    finish = answer.finish
    if finish is not None and finish["type"] == "abort":
        return WireFrame(answer.rid, position, [], meta={"finish_reason": finish})
    frame = WireFrame(answer.rid, position, ids)
    if options.always_meta or finish is not None or not position:
        meta = json.loads(answer.body(stamp=not position))["meta_info"]
        frame.meta = {name: value for name, value in meta.items() if not (position and name.startswith(PROMPT_PREFIX))}
        if answer.logs is not None:
            answer.logs.clear()
    if feed is not None:
        frame.deltas = list(feed.feed(ids, finish))
    return frame


class _Parser:
    """The `ChatParser` of one request."""

    model_stops: Sequence[str] = ()
    client_stop_ids: Sequence[int] = ()

    def __init__(self, tokenizer: Any, parser_state: str, sampling: dict[str, Any]) -> None:
        self._tokenizer = tokenizer
        self._sampling = sampling
        self._options = msgspec.json.decode(parser_state, type=ParserOptions)
        self._output = OutputParser(self._options)

    def decode(self, ids: list[int]) -> str:
        return str(self._tokenizer.decode(ids, skip_special_tokens=self._sampling.get("skip_special_tokens", True)))

    def trim_stop(self, output: Any, finish: Finish) -> Any:
        stop = finish.get("matched")
        keeps_stop = self._sampling.get("no_stop_trim")
        if isinstance(stop, str) and isinstance(output, str):
            if (start := output.find(stop)) < 0:
                return output
            return output[: start + len(stop)] if keeps_stop else output[:start]
        return output[:-1] if isinstance(stop, int) and isinstance(output, list) and not keeps_stop else output

    def parse(self, ids: list[int], text: str, finish: Finish | None) -> list[Delta]:
        deltas = self._output.feed(text)
        if finish is None:
            return deltas
        deltas += self._output.flush()
        if rest := self._output.unread(is_cut=False):
            body = {"text": rest, "tool_call_parser": self._options.calls, "tools": self._options.tools}
            parsed = parse_function_call(body)
            calls = [(call["name"], call["parameters"]) for call in parsed["calls"]]
            schemas = {tool["function"]["name"]: tool["function"].get("parameters") for tool in self._options.tools}
            calls = restore_calls(calls, rest, schemas)
            if has_unfinished_call(rest, len(calls)):
                calls[-1] = (calls[-1][0], "{")
            deltas += self._output.merge(parsed["normal_text"], calls, is_cut=False)
        return deltas + self._output.finish(is_cut=False)
