"""What the models are made to say, and the requests that they say it to. Every family gets the same cases."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Any

from tests.parity.call_syntax import Call
from tests.parity.families import Family

REASONING = "The ferry has a timetable, so look it up."
TEXT = "The last boat leaves at six, from the north pier."
COMMAND = "echo the first half and then the rest"
IN_REASONING = "timetable"
IN_TEXT = "leaves"
IN_ARGUMENTS = "half"

SHELL = Call("shell", {"command": COMMAND, "seconds": 30})
LITERALS = Call("note", {"title": "3.10", "body": "true", "tag": "null"})
ESCAPES = Call("note", {"title": 'a "quoted" it\'s', "body": "line\n  next \\ line", "tag": "né 🚢 港"})


def _tool(name: str, **types: str) -> dict[str, Any]:
    properties = {key: {"type": kind} for key, kind in types.items()}
    schema = {"type": "object", "properties": properties, "required": list(types), "additionalProperties": False}
    # Messages always passes `strict` to the template, so the other APIs need it for an equal prompt.
    function = {"name": name, "description": f"Use the {name}.", "parameters": schema, "strict": False}
    return {"type": "function", "function": function}


TOOLS = [
    _tool("shell", command="string", seconds="integer"),
    _tool("note", title="string", body="string", tag="string"),
    _tool("clock"),
]
STRICT_TOOLS = [tool | {"function": tool["function"] | {"strict": True}} for tool in TOOLS]


@dataclass(frozen=True)
class Case:
    name: str
    text: str = ""
    calls: tuple[Call, ...] = ()
    reasoning: str = REASONING
    limit_after: str = ""  # the token limit is reached with this word
    fields: dict[str, Any] = field(default_factory=dict)  # of the request; None leaves a field out

    @property
    def is_cut(self) -> bool:
        return bool(self.limit_after) or "stop" in self.fields

    @property
    def is_forced(self) -> bool:
        return self.fields.get("tool_choice") not in (None, "none")

    def adapt(self, family: Family) -> Case:
        """Return the nearest case that a model of the family can say."""
        case = self
        if not family.reasoning_parser:
            case = replace(case, reasoning="")
        if family.always_reasons:
            case = replace(case, reasoning=case.reasoning or REASONING)
        if not family.has_several_calls:
            case = replace(case, calls=case.calls[:1])
        if case.calls and not family.preamble:
            case = replace(case, text="")
        return case

    def output(self, family: Family) -> str:
        output = ""
        if self.reasoning:
            opening, closing = family.think
            output = self.reasoning + closing
            if not family.prompt_opens_reasoning:
                output = opening + output
        if not self.calls:
            return output + family.answer.format(self.text) + family.end
        if self.text:
            output += family.preamble.format(self.text)
        return output + family.calls.write(self.calls) + family.call_end

    def request(self, family: Family) -> dict[str, Any]:
        thinks = bool(self.reasoning)
        body = {
            "model": "tiny",
            "messages": [{"role": "user", "content": "When is the last boat?"}],
            "max_tokens": 1000,
            "tools": TOOLS,
            "chat_template_kwargs": {"thinking": thinks, "enable_thinking": thinks},
        }
        if thinks and family.effort:
            body["reasoning_effort"] = family.effort
        return {key: value for key, value in (body | self.fields).items() if value is not None}


ANSWER = Case("answer", TEXT)
CALL = Case("call", calls=(SHELL,))
SEVERAL_CALLS = Case("several calls", TEXT, (SHELL, ESCAPES))
LITERAL_STRINGS = Case("literal strings", calls=(LITERALS,))
LIMIT_IN_ARGUMENTS = Case("limit in arguments", calls=(SHELL,), limit_after=IN_ARGUMENTS)
NAMED = Case("named", calls=(SHELL,), fields={"tool_choice": {"type": "function", "function": {"name": "shell"}}})
CORE_CASES = [ANSWER, SEVERAL_CALLS]
CASES = [
    Case("plain", TEXT, reasoning="", fields={"tools": None}),
    Case("reasoning", TEXT, fields={"tools": None}),
    Case("odd text", 'Is 3.10 < 4?\n\n  "Oui", né 🚢 港.'),
    ANSWER,
    CALL,
    SEVERAL_CALLS,
    LITERAL_STRINGS,
    Case("call without reasoning", calls=(SHELL,), reasoning=""),
    Case("no arguments", calls=(Call("clock", {}),)),
    Case("escapes", calls=(ESCAPES,)),
    Case("limit in reasoning", TEXT, limit_after=IN_REASONING),
    Case("limit in text", TEXT, limit_after=IN_TEXT),
    LIMIT_IN_ARGUMENTS,
    Case("limit in second call", calls=(ESCAPES, SHELL), limit_after=IN_ARGUMENTS),
    Case("stop in text", TEXT, fields={"stop": ["boat sinks", "six, fr"]}),
    Case("stop in arguments", calls=(SHELL,), fields={"stop": ["half and"]}),
    Case("required", calls=(SHELL,), fields={"tool_choice": "required"}),
    NAMED,
    Case("strict", calls=(SHELL,), fields={"tools": STRICT_TOOLS}),
    Case("tools forbidden", TEXT, fields={"tool_choice": "none"}),
    Case("not parallel", calls=(SHELL, ESCAPES), fields={"parallel_tool_calls": False}),
]


def cases_of(family: Family, cases: list[Case] = CASES) -> list[Case]:
    cases = [case.adapt(family) for case in cases]
    return [case for case in cases if case.limit_after in case.output(family)]
