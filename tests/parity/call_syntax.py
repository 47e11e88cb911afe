"""How each model family writes its tool calls."""

from __future__ import annotations

import json
from dataclasses import dataclass, replace
from string import Template
from typing import Any, NamedTuple


class Call(NamedTuple):
    name: str
    arguments: Any  # an object, or text that is not valid JSON


@dataclass(frozen=True)
class CallSyntax:
    """Templates for a call, for an argument, and for the block around all calls."""

    call: str
    argument: str = ""
    block: str = "$calls"
    between_calls: str = ""
    between_arguments: str = ""
    quote: str = ""  # around a `$value` that is a string

    def write(self, calls: tuple[Call, ...]) -> str:
        texts = [self._write_call(call, index) for index, call in enumerate(calls)]
        return Template(self.block).substitute(calls=self.between_calls.join(texts))

    def _write_call(self, call: Call, index: int) -> str:
        arguments = [self._write_argument(key, value) for key, value in call.arguments.items()]
        return Template(self.call).substitute(
            name=call.name,
            index=index,
            number=index + 1,
            json=json.dumps(call.arguments, ensure_ascii=False),
            arguments=self.between_arguments.join(arguments),
        )

    def _write_argument(self, key: str, value: str | int) -> str:
        is_string = isinstance(value, str)
        return Template(self.argument).substitute(
            key=key,
            value=f"{self.quote}{value}{self.quote}" if is_string else value,
            literal=repr(value),
            is_string=json.dumps(is_string),
            type="string" if is_string else "number",
        )


def _typed_invoke(prefix: str, block: str) -> CallSyntax:
    return CallSyntax(
        f'<{prefix}invoke name="$name">\n$arguments</{prefix}invoke>\n',
        f'<{prefix}parameter name="$key" string="$is_string">$value</{prefix}parameter>\n',
        f"<{prefix}{block}>\n$calls</{prefix}{block}>",
    )


def _invoke(block: str) -> CallSyntax:
    return CallSyntax(
        '<invoke name="$name">\n$arguments</invoke>\n',
        '<parameter name="$key">$value</parameter>\n',
        f"<{block}>\n$calls</{block}>",
    )


_OBJECT = '{"name": "$name", "arguments": $json}'
_KEY_VALUE = "<arg_key>$key</arg_key><arg_value>$value</arg_value>"
_KEY_VALUE_LINES = "<arg_key>$key</arg_key>\n<arg_value>$value</arg_value>\n"
_DEEPSEEK_BLOCK = "<｜tool▁calls▁begin｜>$calls<｜tool▁calls▁end｜>"
_M3 = "]<]minimax[>["

JSON_LIST = CallSyntax('{"name": "$name", "parameters": $json}', block="[$calls]", between_calls=", ")
BARE_ARGUMENTS = CallSyntax("$json")
APERTUS = CallSyntax('{"$name": $json}', block="<|tools_prefix|>[$calls]<|tools_suffix|>", between_calls=", ")
BEAM = CallSyntax(
    " to=$name<|channel|>analysis <|constrain|>xml<|message|>$arguments",
    '<rfl:parameter name="$key">\n$value\n</rfl:parameter>',
    between_calls="<|end|><|start|>assistant",
)
COHERE = CallSyntax(
    '{"tool_call_id": "$index", "tool_name": "$name", "parameters": $json}',
    block="<|START_ACTION|>[$calls]<|END_ACTION|>",
    between_calls=", ",
)
DEEPSEEK_V3 = CallSyntax(
    "<｜tool▁call▁begin｜>function<｜tool▁sep｜>$name\n```json\n$json\n```<｜tool▁call▁end｜>",
    block=_DEEPSEEK_BLOCK,
    between_calls="\n",
)
DEEPSEEK_V31 = CallSyntax("<｜tool▁call▁begin｜>$name<｜tool▁sep｜>$json<｜tool▁call▁end｜>", block=_DEEPSEEK_BLOCK)
DEEPSEEK_V32 = _typed_invoke("｜DSML｜", "function_calls")
DOTS = _invoke("dots_function_call")
ERNIE = _invoke("ernie:tool_call")
GEMMA = CallSyntax(
    "<|tool_call>call:$name{$arguments}<tool_call|>", "$key:$value", between_arguments=",", quote='<|"|>'
)
GIGACHAT_3 = CallSyntax(f"<|function_call|>{_OBJECT}")
GIGACHAT_35 = _typed_invoke("｜GCML｜", "tool_calls")
GLM_45 = CallSyntax("<tool_call>$name\n$arguments</tool_call>", _KEY_VALUE_LINES, between_calls="\n")
GLM_47 = CallSyntax("<tool_call>$name$arguments</tool_call>", _KEY_VALUE)
HARMONY = CallSyntax("<|channel|>commentary to=functions.$name <|constrain|>json<|message|>$json")
HUNYUAN = CallSyntax(
    "<tool_call>$name<tool_sep>\n$arguments</tool_call>\n", _KEY_VALUE_LINES, "<tool_calls>\n$calls</tool_calls>"
)
INKLING = CallSyntax('<|message_model|>$name<|content_invoke_tool_json|>{"name":"$name","args":$json}<|end_message|>')
INTERN = CallSyntax('<|action_start|> <|plugin|>\n{"name": "$name", "parameters": $json}<|action_end|>')
IQUEST = CallSyntax("<iquest_tool_call>$name$arguments</iquest_tool_call>", _KEY_VALUE)
K2_HORIZON = CallSyntax(f"<ifm|tool_call>{_OBJECT}</ifm|tool_call>", block="<ifm|tool_calls>$calls</ifm|tool_calls>")
KIMI_K2 = CallSyntax(
    "<|tool_call_begin|>functions.$name:$index<|tool_call_argument_begin|>$json<|tool_call_end|>",
    block="<|tool_calls_section_begin|>$calls<|tool_calls_section_end|>",
)
KIMI_K3 = CallSyntax(
    '<|open|>call tool="$name" index="$number"<|sep|>$arguments<|close|>call<|sep|>',
    '<|open|>argument key="$key" type="$type"<|sep|>$value<|close|>argument<|sep|>',
    "<|open|>tools<|sep|>$calls<|close|>tools<|sep|>",
)
LLAMA = replace(JSON_LIST, block="<|python_tag|>$calls", between_calls=";")
MINICPM = CallSyntax('<function name="$name">$arguments</function>', '<param name="$key">$value</param>')
MINIMAX_M2 = _invoke("minimax:tool_call")
MINIMAX_M3 = CallSyntax(
    f'{_M3}<invoke name="$name">$arguments{_M3}</invoke>\n',
    f"{_M3}<$key>$value{_M3}</$key>",
    f"{_M3}<tool_call>\n$calls{_M3}</tool_call>",
)
MISTRAL = CallSyntax("[TOOL_CALLS]$name[ARGS]$json")
MISTRAL_LIST = CallSyntax(_OBJECT, block="[TOOL_CALLS] [$calls]", between_calls=", ")
MUSE = CallSyntax(
    ' to=$name<|message|><atem:function_calls>\n<atem:invoke name="$name">\n'
    "$arguments</atem:invoke>\n</atem:function_calls>",
    '<atem:parameter name="$key">$value</atem:parameter>\n',
    between_calls="<|eom|><|start|>assistant",
)
PYTHONIC = CallSyntax("$name($arguments)", "$key=$literal", "[$calls]", between_calls=", ", between_arguments=", ")
LFM = replace(PYTHONIC, block="<|tool_call_start|>[$calls]<|tool_call_end|>")
QWEN = CallSyntax(f"<tool_call>\n{_OBJECT}\n</tool_call>", between_calls="\n")
QWEN_XML = CallSyntax(
    "<tool_call>\n<function=$name>\n$arguments</function>\n</tool_call>",
    "<parameter=$key>\n$value\n</parameter>\n",
    between_calls="\n",
)
MIMO = replace(QWEN_XML, argument="<parameter=$key>$value</parameter>\n")
STEP_3 = CallSyntax(
    '<｜tool_call_begin｜>function<｜tool_sep｜><steptml:invoke name="$name">\n'
    "$arguments</steptml:invoke><｜tool_call_end｜>\n",
    '<steptml:parameter name="$key">$value</steptml:parameter>\n',
    "<｜tool_calls_begin｜>\n$calls<｜tool_calls_end｜>",
)
TEMPLATED = CallSyntax("<|use|>$name<|with|>$json<|used|>")
XING = replace(GLM_47, argument="<param_key>$key</param_key><param_value>$value</param_value>")
ZYPHRA = replace(QWEN_XML, call=QWEN_XML.call.replace("tool_call", "zyphra_tool_call"))
