"""/parse_function_call and /separate_reasoning on complete text, with two tool-call and two reasoning formats.

Results match those SGLang parsers, also for malformed calls. Any other parser finds nothing.
"""

import json
import re
from typing import Any

from infctl.domain.parsing.partial_json import is_json
from infctl.domain.parsing.tool_formats import current_name
from infctl_daemon.engine.sim.api.schema import Malformed

_TAGGED = re.compile(r"<tool_call>\n(.*?)\n</tool_call>", re.DOTALL)
_FUNCTION = re.compile(r"<function=([^>]*)>(.*?)(?:</function>|$)", re.DOTALL)
_PARAMETER = re.compile(r"<parameter=([^>]*)>\n?(.*?)\n?(?:</parameter>|\Z)", re.DOTALL)


class RemovedParser(Exception):
    """The name of a parser that SGLang no longer has."""


def parse_function_call(body: Any) -> dict[str, Any]:
    """Raises `Malformed` or `RemovedParser`."""
    text = _require_text(body)
    parser = body.get("tool_call_parser")
    if isinstance(parser, str) and current_name(parser) != parser:
        raise RemovedParser(f"{parser} was removed in SGLang 1.0; use {current_name(parser)}")
    tools = [tool["function"] for tool in body.get("tools") or []]
    content = text
    calls = []
    if tools and parser == "qwen" and "<tool_call>\n" in text:
        content = text.partition("<tool_call>\n")[0].strip()
        calls = _parse_qwen_calls(text, [tool["name"] for tool in tools])
    if tools and parser == "qwen3_coder" and "<tool_call>" in text:
        content = text.partition("<tool_call>")[0]
        calls = _parse_qwen_coder_calls(text, {tool["name"]: tool for tool in tools})
    return {"normal_text": content, "calls": calls}


def _parse_qwen_calls(text: str, names: list[str]) -> list[dict[str, Any]]:
    """What is no JSON, and what nobody offered, is left out."""
    calls = []
    for call_json in _TAGGED.findall(text):
        try:
            call = json.loads(call_json)
        except ValueError:
            continue
        if call.get("name") in names:
            arguments = call.get("parameters") or call.get("arguments", {})
            calls.append(_call(names.index(call["name"]), call["name"], arguments))
    return calls


def _parse_qwen_coder_calls(text: str, tools: dict[str, Any]) -> list[dict[str, Any]]:
    """Values are text; the tool's schema says what they mean."""
    calls = []
    for number, (name, inside) in enumerate(_FUNCTION.findall(text)):
        properties = ((tools.get(name) or {}).get("parameters") or {}).get("properties") or {}
        values = {key: _convert(value, properties.get(key) or {}) for key, value in _PARAMETER.findall(inside)}
        calls.append(_call(number, name, values))
    return calls


def _convert(text: str, schema: dict[str, Any]) -> Any:
    """As in SGLang, the word `null` is null even for a string. The plugin corrects that."""
    if text.lower() == "null":
        return None
    types = schema.get("type", "string")
    is_string = "string" in types if isinstance(types, list) else types == "string"
    return json.loads(text) if not is_string and is_json(text) else text


def _call(index: int, name: str, arguments: Any) -> dict[str, Any]:
    return {"tool_index": index, "name": name, "parameters": json.dumps(arguments, ensure_ascii=False)}


def separate_reasoning(body: Any) -> dict[str, Any]:
    """Raises `Malformed`."""
    text = _require_text(body)
    parser = body.get("reasoning_parser")
    if parser == "deepseek-r1" or (parser == "qwen3" and "<think>" in text):
        thought, _, answer = text.removeprefix("<think>").partition("</think>")
        return {"reasoning_text": thought, "text": answer}
    if parser == "minimax-append-think":
        return {"reasoning_text": "", "text": "<think>" + text}
    return {"reasoning_text": "", "text": text}


def _require_text(body: Any) -> str:
    text = body.get("text") if isinstance(body, dict) else None
    if not isinstance(text, str):
        raise Malformed("'type': 'missing', 'loc': ('body', 'text'), 'msg': 'Field required'")
    return text
