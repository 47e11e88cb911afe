"""Reasoning and tool calls for a simulated engine to recite."""

import json
from typing import Any

FAST_RESTART = {"restart": {"firstDelaySeconds": 0.3, "maxDelaySeconds": 0.3, "attempts": 1000}}
SIM = ("--sim-decode-seconds", "0.01", "--sim-recite", "--reasoning-parser", "auto", "--tool-call-parser", "auto")
LOOK: dict[str, Any] = {
    "type": "function",
    "function": {"name": "look", "parameters": {"type": "object", "properties": {"where": {"type": "string"}}}},
}
WAIT: dict[str, Any] = {"type": "function", "function": {"name": "wait", "parameters": {"type": "object"}}}
PLACE = 'behind the "old" worker \N{GRINNING FACE} 漢字, ' * 8
THOUGHT = "\nThe worker died, so the next one goes on. " * 10
CALLS = [("look", json.dumps({"where": PLACE}, ensure_ascii=False)), ("wait", '{"seconds": [1, 2.5]}')]


def format_call(name: str, arguments: str) -> str:
    return f'<tool_call>\n{{"name": "{name}", "arguments": {arguments}}}\n</tool_call>'


def answer(thought: str, calls: list[tuple[str, str]]) -> str:
    return f"<think>{thought}</think>Let me look.\n" + "\n".join(format_call(*call) for call in calls)
