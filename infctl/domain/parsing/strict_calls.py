"""Builds the grammar that holds unforced tool calls to the schemas of `strict` tools, as SGLang does.

It is a structural tag: the model writes freely until it writes a trigger, and must then complete a call of one of the
tools. It serves groups without the plugin's chat layer, where no route returns SGLang's own tag.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

from infctl.domain.parsing.tool_formats import current_name
from infctl.domain.parsing.tool_schema import parameters_of


@dataclass(frozen=True, slots=True)
class CallSyntax:
    """A call is `trigger`, `before_name`, the name, `after_name`, a match of `header`, the arguments and `end`.

    `style` is XGrammar's name for the notation of the arguments.
    """

    trigger: str
    before_name: str
    after_name: str
    end: str
    header: str = ""
    style: str = "json"


_NAME = '{"name":"'
_ARGUMENTS = '", "arguments":'
_QWEN = CallSyntax("<tool_call>", "\n" + _NAME, _ARGUMENTS, "}\n</tool_call>")
_QWEN_XML = CallSyntax("<tool_call>\n<function=", "", ">\n", "\n</function>\n</tool_call>", style="qwen_xml")
_DSML = CallSyntax('<｜DSML｜invoke name="', "", '">\n', "</｜DSML｜invoke>", style="deepseek_xml")
_MISTRAL_COMPACT = CallSyntax("[TOOL_CALLS]", "", "[ARGS]", "")
_HARMONY_HEADER = r"( ?<\|constrain\|>|<\|channel\|>commentary (<\|constrain\|>)?)json<\|message\|>"

SYNTAXES = {
    **dict.fromkeys(("qwen", "trinity"), _QWEN),
    **dict.fromkeys(("qwen3_coder", "qwen4", "granite_toolcall_parser", "nanbeige", "step3p5", "step5"), _QWEN_XML),
    **dict.fromkeys(("glm47", "flint"), CallSyntax("<tool_call>", "", "", "</tool_call>", style="glm_xml")),
    **dict.fromkeys(("deepseekv32", "deepseekv4"), _DSML),
    "deepseekv41": replace(
        _DSML, trigger='<｜DSML｜ invoke name="', end="</｜DSML｜ invoke>", style="deepseek_v4_1_xml"
    ),
    "deepseekv31": CallSyntax("<｜tool▁call▁begin｜>", "", "<｜tool▁sep｜>", "<｜tool▁call▁end｜>"),
    "deepseekv3": CallSyntax(
        "<｜tool▁call▁begin｜>", "function<｜tool▁sep｜>", "\n```json\n", "\n```<｜tool▁call▁end｜>"
    ),
    "hermes": CallSyntax("<tool_call>", _NAME, _ARGUMENTS, "}</tool_call>"),
    "xing4_0": CallSyntax("<tool_call>", '{"name": "', _ARGUMENTS, "}</tool_call>"),
    "llama3": CallSyntax("<|python_tag|>", _NAME, _ARGUMENTS, "}"),
    "mistral": CallSyntax("[TOOL_CALLS]", " [" + _NAME, _ARGUMENTS, "}]"),
    "interns1": CallSyntax("<|action_start|> <|plugin|>", '\n{"name": "', '", "parameters": ', "}<|action_end|>"),
    "apertus2509": CallSyntax("<|tools_prefix|>", '[{"', '": ', "}]<|tools_suffix|>"),
    "kimi_k2": CallSyntax(
        "<|tool_call_begin|>", "functions.", ":", "<|tool_call_end|>", header=r"\d+<\|tool_call_argument_begin\|>"
    ),
    "gpt-oss": CallSyntax("to=functions.", "", "", "", header=_HARMONY_HEADER),
}


def syntax_of(parser: str, *, args_token: bool = False) -> CallSyntax | None:
    """Return the syntax for an SGLang parser, if it is known. `args_token`: the vocabulary has Mistral's `[ARGS]`."""
    return _MISTRAL_COMPACT if parser == "mistral" and args_token else SYNTAXES.get(current_name(parser))


def structural_tag(syntax: CallSyntax, tools: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Return the tag for calls of `tools`. Those that are not strict take any arguments."""
    calls = [
        (
            syntax.trigger + syntax.before_name + function["name"] + syntax.after_name,
            parameters_of(function) if function.get("strict") else {},
        )
        for function in (tool["function"] for tool in tools)
    ]
    if syntax.style == "json" and not syntax.header:  # the older form, which the llguidance backend also takes
        structures = [{"begin": begin, "schema": schema, "end": syntax.end} for begin, schema in calls]
        return {"type": "structural_tag", "structures": structures, "triggers": [syntax.trigger]}
    tags = [
        {"type": "tag", "begin": begin, "content": _content_grammar(syntax, schema), "end": syntax.end}
        for begin, schema in calls
    ]
    return {"type": "structural_tag", "format": {"type": "triggered_tags", "triggers": [syntax.trigger], "tags": tags}}


def _content_grammar(syntax: CallSyntax, schema: dict[str, Any]) -> dict[str, Any]:
    arguments = {"type": "json_schema", "json_schema": schema or True, "style": syntax.style}
    if not syntax.header:
        return arguments
    return {"type": "sequence", "elements": [{"type": "regex", "pattern": syntax.header}, arguments]}
