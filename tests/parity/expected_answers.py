"""Checks a dictated output against an answer that is spelled out, for each family and with or without the plugin."""

from dataclasses import replace

import pytest

from tests.parity.clients import APIS, Answer, Chat
from tests.parity.families import FAMILIES, QWEN_CODER
from tests.parity.rig import CAPABILITIES

ONE_PER_PARSER = list({family.tool_parser: family for family in reversed(FAMILIES)}.values())
with_and_without_plugin = pytest.mark.parametrize("capabilities", [CAPABILITIES, ()], ids=["plugin", "no plugin"])


def families(*quick):
    """Return a family for each tool parser. CI runs those of the `quick` ones."""
    return pytest.mark.parametrize(
        "family",
        [
            pytest.param(family, marks=() if family.tool_parser in quick else pytest.mark.long)
            for family in ONE_PER_PARSER
        ],
        ids=str,
    )


async def answers(rig, engine, case, output=None, **options):
    """Dictate the output, and return the streamed and the whole answers."""
    family = engine.model.family
    await engine.dictate(output or case.output(family), **options)
    apis = APIS if family is QWEN_CODER else [Chat]
    replies = [await rig.ask(case.request(family), api, stream=stream) for api in apis for stream in (True, False)]
    return [
        replace(reply.answer, text=" ".join(reply.text.split()), reasoning=reply.reasoning.strip()) for reply in replies
    ]


async def assert_answer(rig, engine, case, output=None, **options):
    expected = Answer(case.reasoning, " ".join(case.text.split()), case.calls, "tool_calls" if case.calls else "stop")
    for answer in await answers(rig, engine, case, output, **options):
        assert answer == expected
