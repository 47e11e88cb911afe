"""Without the plugin, a family's answer may come late, but it is not wrong."""

import pytest

from tests.parity.cases import ANSWER, CALL
from tests.parity.comparison import assert_same_answer
from tests.parity.families import FAMILIES

pytestmark = [pytest.mark.sglang, pytest.mark.long, pytest.mark.asyncio(loop_scope="session")]
# SGLang's parser routes crash on these, by tool parser.
FAILING_CASES = {
    "beam": (ANSWER, CALL),
    "response_template": (ANSWER, CALL),
    "iquest_q1": (CALL,),
    "zyphra_xml": (CALL,),
}


@pytest.mark.parametrize("family", FAMILIES, ids=str)
async def test_answer_without_the_plugin(rig, family, subtests):
    engine = await rig.start(family, ())
    for case in (ANSWER, CALL):
        with subtests.test(case.name):
            reference = await rig.ask_sglang(engine, case.adapt(family))
            reply = await rig.ask(reference.request)
            if reply.error and case in FAILING_CASES.get(family.tool_parser, ()):
                assert reply.error["type"] == "unavailable"
            else:
                assert_same_answer(reply, reference)
