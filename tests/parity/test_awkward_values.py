"""An agent may write any file, also one about tool calls, and may be careless with backticks."""

from dataclasses import replace

import pytest

from tests.parity.call_syntax import Call
from tests.parity.cases import CALL, SHELL
from tests.parity.expected_answers import answers, assert_answer, families
from tests.parity.families import GLM_47, QWEN_3, QWEN_CODER, family_of

pytestmark = [pytest.mark.sglang, pytest.mark.asyncio(loop_scope="session")]

MINIMAX = family_of("minimax-m2")
each_format = pytest.mark.parametrize("family", [QWEN_CODER, GLM_47, MINIMAX], ids=str)


def running(command):
    return replace(CALL, calls=(Call(SHELL.name, SHELL.arguments | {"command": command}),))


@each_format
async def test_stray_backtick_hides_no_call(rig, family):
    engine = await rig.start(family)
    mention = f"A `{family.calls.write((SHELL,)).partition('>')[0]}>\n\n"
    for text, command in (
        ("See `[a", "ls"),
        ("It is `<b> here.\n", "echo `ls`"),
        ("```\nls\n```", "ls"),
        (mention, "ls"),
    ):
        case = replace(running(command), text=text).adapt(family)
        await assert_answer(rig, engine, case, case.output(replace(family, preamble="{}")))


async def test_stray_backtick_hides_no_call_from_the_gateways_parser(rig):
    await assert_answer(rig, await rig.start(QWEN_3), replace(CALL, text="Run `"))


async def test_whole_answer_keeps_the_newlines_around_a_value(rig):
    await assert_answer(rig, await rig.start(MINIMAX), running("\n    ls\n").adapt(MINIMAX))


@each_format
async def test_markup_in_a_value_is_data(rig, family):
    engine = await rig.start(family)
    example = family.calls.write((SHELL,))
    tags = "</parameter> or </arg_value>, </function>, </invoke>, </tool_call>, <parameter=seconds> and <think>"
    for command in (f"echo {tags} <", f"cat <<END\n{example}\nEND"):
        await assert_answer(rig, engine, running(command).adapt(family))


@pytest.mark.parametrize("family", [QWEN_CODER, QWEN_3], ids=str)
async def test_a_link_after_a_call_is_text(rig, family):
    case = replace(CALL, text="[The log](a.md) has it.").adapt(family)
    output = replace(case, text=f"{family.calls.write((SHELL,))}\n{case.text}", calls=()).output(family)
    for answer in await answers(rig, await rig.start(family), case, output):
        assert (answer.text.strip(), answer.calls) == (case.text, case.calls)


@families("dots", "xing4_0")
async def test_a_value_keeps_its_closing_tags_and_indentation(rig, family):
    if family.tool_parser == "pythonic":
        pytest.skip("its values are Python's")
    engine = await rig.start(family)
    tags = "</parameter> </arg_value> </param> </param_value> </steptml:parameter> </invoke>"
    ending = "" if family.tool_parser == "ernie55" else "\n"  # it streams a value without its last newlines
    for command in (f"echo {tags} x", f"    if x:\n        return 1{ending}"):
        await assert_answer(rig, engine, running(command).adapt(family))
