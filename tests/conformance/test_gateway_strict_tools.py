"""The grammar for strict tools on real SGLang: each syntax compiles, and SGLang's parser reads what it allows."""

import asyncio
import json

import pytest
from tokenizers import Tokenizer

from infctl.domain.parsing.strict_calls import SYNTAXES, structural_tag, syntax_of
from infctl.domain.parsing.tool_formats import remote_name
from tests.conformance.bodies import END
from tests.conformance.engines import MAX_RUNNING, real_engine
from tests.conformance.streams import ask
from tests.support.engines.real_engine import SGLANG_MODEL

pytestmark = [pytest.mark.sglang, pytest.mark.long]

# As people write them: a database's type name, and a definition that is not at the root.
ROOM = {"$ref": "#/$defs/room", "$defs": {"room": {"type": "varchar(9)", "enum": ["hall"]}}}
PARAMETERS = {"type": "dict", "properties": {"in": ROOM}, "required": ["in"], "additionalProperties": False}
FUNCTIONS = [{"name": "go", "parameters": PARAMETERS, "strict": True}, {"name": "Z"}]
TOOLS = [{"type": "function", "function": function} for function in FUNCTIONS]
EXPECTED = [("go", {"in": "hall"})]
# The free text that these models write around their calls.
SECTIONS = {
    "deepseekv3": "<｜tool▁calls▁begin｜>{}<｜tool▁calls▁end｜>",
    "deepseekv31": "<｜tool▁calls▁begin｜>{}<｜tool▁calls▁end｜>",
    "deepseekv32": "<｜DSML｜function_calls>\n{}\n</｜DSML｜function_calls>",
    "kimi_k2": "<|tool_calls_section_begin|>{}<|tool_calls_section_end|>",
    "gpt-oss": "<|start|>assistant<|channel|>commentary {}<|call|>",
}


@real_engine
async def test_a_model_with_random_weights_writes_a_valid_call(engine):
    """It would never write a trigger, so the tag is made to start with a call, and the end token is favoured."""
    vocabulary = Tokenizer.from_file(str(SGLANG_MODEL / "tokenizer.json")).get_vocab()
    bias = {vocabulary[unwanted]: -50 for unwanted in "ZĊĉč0123456789"} | {vocabulary["Ġ"]: -30, END: 100}
    slots = asyncio.Semaphore(MAX_RUNNING)

    async def calls(parser, syntax):
        tag = structural_tag(syntax, TOOLS)
        tag.get("format", tag)["at_least_one"] = True
        params = {"structural_tag": json.dumps(tag), "temperature": 0, "max_new_tokens": 200, "logit_bias": bias}
        async with slots:
            text = (await ask(engine, "/generate", text="the worker", sampling_params=params))["text"]
        if parser == "deepseekv41":  # its parser needs that model's tokenizer
            return EXPECTED if '"go">\n<｜DSML｜ parameter name="in" string="true">hall<' in text else text
        text = SECTIONS.get(parser, "{}").format(text)
        parsed = await ask(engine, "/parse_function_call", text=text, tool_call_parser=remote_name(parser), tools=TOOLS)
        return [(call["name"], json.loads(call["parameters"])) for call in parsed["calls"]] or text

    cases = [
        (parser, syntax) for syntax, parser in {syntax: name for name, syntax in reversed(SYNTAXES.items())}.items()
    ]
    cases.append(("mistral", syntax_of("mistral", args_token=True)))
    outcomes = await asyncio.gather(*(calls(*case) for case in cases))
    assert [(case[0], outcome) for case, outcome in zip(cases, outcomes, strict=True) if outcome != EXPECTED] == []
