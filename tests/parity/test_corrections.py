"""Where SGLang's parser is wrong, a tool still gets what the model wrote. The right answers are spelled out."""

import json
from dataclasses import replace

import pytest

from tests.parity.call_syntax import JSON_LIST, Call
from tests.parity.cases import ANSWER, CALL, ESCAPES, IN_ARGUMENTS, NAMED, SEVERAL_CALLS, SHELL, TEXT, TOOLS
from tests.parity.expected_answers import answers, assert_answer, families, with_and_without_plugin
from tests.parity.families import GLM_47, QWEN_CODER, family_of

pytestmark = [pytest.mark.sglang, pytest.mark.asyncio(loop_scope="session")]

PROPERTIES = {
    "string": {"type": "string"},
    "upper": {"type": "string"},
    "version": {"type": "string"},
    "quoted": {"type": "string"},
    "url": {"type": "string"},
    "referred": {"$ref": "#/$defs/Word"},
    "listed": {"enum": ["none", "all"]},
    "nullable": {"type": ["string", "null"]},
    "optional": {"anyOf": [{"type": "string"}, {"type": "null"}]},
    "count": {"anyOf": [{"type": "integer"}, {"type": "null"}]},
}
PARAMETERS = {"type": "object", "properties": PROPERTIES, "$defs": {"Word": {"type": "string"}}}
STRINGS = {"string": "null", "upper": "NULL", "version": "3.10", "quoted": '"a"', "url": "/a?b=1&amp;c"}
VALUES = Call(
    "set", STRINGS | {"referred": "true", "listed": "none", "nullable": "NULL", "optional": "3.10", "count": 7}
)
SET = replace(
    CALL, fields={"tools": [*TOOLS, {"type": "function", "function": {"name": "set", "parameters": PARAMETERS}}]}
)
NULLABLE = ("nullable", "optional", "count")
# Their calls end the turn, or their text has markers of its own.
WITHOUT_PLAIN_TEXT = ("beam", "cohere_command4", "gigachat3", "gpt-oss", "inkling", "inkling2", "kimi_k3", "muse",
                      "response_template")  # fmt: skip


def complete_calls(answer):
    return tuple(call for call in answer.calls if not isinstance(call.arguments, str) or not call.arguments)


@families("qwen3_coder", "minimax-m2", "muse", "mimo")
async def test_values_follow_the_schema(rig, family):
    if family.tool_parser == "pythonic":
        pytest.skip("SGLang takes minutes for so many arguments, and Python's values have types")
    engine = await rig.start(family)
    await assert_answer(rig, engine, replace(SET, calls=(VALUES,)).adapt(family))
    syntax = family.calls
    has_untyped_values = (
        "$value" in syntax.argument
        and not syntax.quote
        and "$" not in syntax.argument.replace("$key", "").replace("$value", "")
    )
    if has_untyped_values and not (family.tool_parser in ("glm", "glm45", "ling3") and rig.installed["version"] < "1"):
        case = replace(SET, calls=(Call("set", dict.fromkeys(NULLABLE)),)).adapt(family)
        await assert_answer(rig, engine, case, case.output(family).replace("None", "null"))


@families("qwen3_coder", "minimax-m2", "cohere_command4", "zyphra_xml", "qwen4")
async def test_half_a_call_never_looks_complete(rig, family):
    engine = await rig.start(family)
    case = replace(CALL, calls=(ESCAPES, SHELL) if family.has_several_calls else (SHELL,)).adapt(family)
    output = case.output(family)
    has_closing_tags = family.calls.argument.startswith("<") and family.tool_parser != "beam"
    inside_value = output[: output.index(IN_ARGUMENTS)]
    between_values = output[: output.index("seconds")].rpartition("<")[0] if has_closing_tags else ""
    for half in filter(None, (inside_value, between_values)):
        for answer in await answers(rig, engine, case, half + family.end):
            assert complete_calls(answer) in (case.calls[:-1], ())
            assert answer.finish == "stop"
            assert answer.calls or family.tool_parser == "gpt-oss"  # whose reasoning parser keeps half a call
            assert not answer.text
    limit = engine.model.position_after(IN_ARGUMENTS, output)
    for answer in await answers(rig, engine, replace(case, fields={"max_tokens": limit}), output):
        assert complete_calls(answer) in (case.calls[:-1], ())
        assert (answer.text, answer.finish) == ("", "length")


@families("qwen3_coder", "hermes", "glm47", "llama3", "deepseekv32")
async def test_no_text_or_call_is_lost(rig, family):
    engine = await rig.start(family)
    for text in (TEXT + " <", TEXT + " [", '{"boat": 6}'):
        await assert_answer(rig, engine, replace(ANSWER, text=text).adapt(family))
    await assert_answer(rig, engine, SEVERAL_CALLS.adapt(family), frame_tokens=1000)
    if family.tool_parser not in WITHOUT_PLAIN_TEXT and family.preamble:
        case = replace(CALL, text="And then. Done <", calls=(SHELL, ESCAPES)).adapt(
            replace(family, has_several_calls=True)
        )
        calls = f"{family.calls.write((SHELL,))}\nAnd then. \n{family.calls.write((ESCAPES,))}\n Done <"
        for answer in await answers(rig, engine, case, replace(case, text=calls, calls=()).output(family)):
            assert (answer.text.replace(" ", ""), answer.calls) == (case.text.replace(" ", ""), case.calls)


@families("qwen3_coder", "hermes")
async def test_quoted_call_is_text(rig, family):
    if family.tool_parser in WITHOUT_PLAIN_TEXT:
        pytest.skip("a model cannot quote this markup")
    engine = await rig.start(family)
    case = replace(ANSWER, text=f"Do not write `{family.calls.write((SHELL,))}` yet.").adapt(family)
    await assert_answer(rig, engine, case)
    await assert_answer(rig, engine, replace(case, calls=(ESCAPES,)).adapt(family))


@pytest.mark.parametrize("family", [GLM_47, pytest.param(family_of("deepseekv32"), marks=pytest.mark.long)], ids=str)
async def test_call_of_an_unknown_tool_is_not_streamed(rig, family):
    output = replace(CALL, calls=(Call("sail", {"to": "north"}), SHELL)).output(family)
    await assert_answer(rig, await rig.start(family), CALL, output)


async def test_cohere_keeps_what_a_grammar_forces(rig):
    family = family_of("cohere_command4")
    engine = await rig.start(family)
    await assert_answer(rig, engine, NAMED, NAMED.output(replace(family, calls=JSON_LIST)))
    case = replace(
        ANSWER, text=json.dumps({"boat": 6}), fields={"tools": None, "response_format": {"type": "json_object"}}
    )
    await assert_answer(rig, engine, case, case.output(replace(family, answer="{}")))


@with_and_without_plugin
async def test_qwen_coder_keeps_strings_and_open_calls(rig, capabilities):
    engine = await rig.start(QWEN_CODER, capabilities)
    await assert_answer(rig, engine, replace(SET, calls=(Call("set", STRINGS),)))
    for answer in await answers(rig, engine, CALL, CALL.output(QWEN_CODER).partition(IN_ARGUMENTS)[0] + QWEN_CODER.end):
        assert (complete_calls(answer), answer.finish) == ((), "stop")


async def test_corrections_survive_a_kill(rig):
    engine = await rig.start(QWEN_CODER)
    case = replace(SET, text="Not `<tool_call>` yet.", calls=(VALUES, SHELL))
    output = case.output(QWEN_CODER)
    position = engine.model.position_after(IN_ARGUMENTS, output)
    await engine.dictate(output, hold_after=position)
    reply = await rig.send(case.request(QWEN_CODER))
    await reply.read_to_position(position)
    (request,) = await engine.requests()
    successor = await rig.start(QWEN_CODER)
    await successor.dictate(output, prompt_length=len(request["prompt"]))
    await rig.kill(engine)
    answer = (await reply.read_to_end()).answer
    assert (answer.text.strip(), answer.calls, answer.finish) == (case.text, case.calls, "tool_calls")
    (replay,) = await successor.requests()
    assert len(replay["prompt"]) == len(request["prompt"]) + position
