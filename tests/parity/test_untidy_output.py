"""The gateway's streaming parsers agree with SGLang's parsers for whole texts, as far as a stream can.

They differ in three corrections: a quoted call is text, text after a call is kept, and half a call is not text.
A format that fails here must leave `STREAMED_FORMATS` or `FORMATS`.
"""

import json
import re
from bisect import bisect_left
from dataclasses import replace
from functools import partial
from random import Random

import pytest

from infctl.domain.parsing.output import OutputParser, ParserOptions
from infctl.domain.parsing.partial_json import is_json
from infctl.domain.parsing.reasoning import FORMATS
from infctl.domain.parsing.tool_formats import STREAMED_FORMATS
from infctl_daemon.gateway.protocols.chat.choice_parser import ChoiceParser
from infctl_daemon.gateway.routing.worker_rpc import WorkerResponse
from tests.parity.cases import TOOLS
from tests.parity.families import FAMILIES, QWEN_3
from tests.parity.untidy import split, untidy_calls
from tests.support.clients.parsed_output import joined
from tests.unit.gateway.fake_streams import stream_of

pytestmark = [pytest.mark.sglang, pytest.mark.asyncio(loop_scope="session")]


async def call_worker(engine, path, body):
    headers = {"connection": "close"}  # SGLang closes it without notice when a parser raises
    async with engine.http.post(engine.record.url + path, json=body, headers=headers) as response:
        return WorkerResponse(engine.record.group, response.status, await response.read())


async def parse_in_sglang(engine, parser, text):
    body = {"text": text, "tool_call_parser": parser, "tools": TOOLS}
    response = await call_worker(engine, "/parse_function_call", body)
    if response.status == 500:  # its chat route returns the text when a parser raises
        return text, []
    parsed = json.loads(response.body)
    return parsed["normal_text"], runnable((call["name"], call["parameters"]) for call in parsed["calls"])


async def parse_in_gateway(engine, options, tokens, last=""):
    parser = ChoiceParser(options, engine.model.tokenizer, partial(call_worker, engine), "r1", stream_of().job)
    batches = [parser.feed([0], token) for token in tokens]
    if parsing := parser.close([], last, is_cut=False):
        await parsing
    return [*batches, parser.last]


def runnable(calls):
    """Return the calls that a client would run. It takes empty arguments for an empty object."""
    return [(name, json.loads(text or "{}")) for name, text in calls if is_json(text or "{}")]


def finished_calls(batches):
    """Return the calls that a client could run in the middle of a stream."""
    return runnable((name, text) for name, text in joined(batches)["calls"] if text)


def without_spaces(text):
    return "".join(text.split())


def is_part_of(part, text):
    """Tell whether `part` is what remains of `text` if characters are left out."""
    rest = iter(without_spaces(text))
    return all(character in rest for character in without_spaces(part))


def without_quoted_calls(parser, text):
    opening = STREAMED_FORMATS[parser].opening
    return re.sub(
        r"`((?:(?!\n\n)[^`])*)(`?)", lambda span: "``" if span[2] and span[1].startswith(opening) else span[0], text
    )


async def check_calls(engine, parser, text, random):
    options = ParserOptions(calls=parser, tools=TOOLS)
    reader = OutputParser(options)
    reader.feed(text)
    unquote = partial(without_quoted_calls, parser) if reader.is_corrected else str
    content, calls = await parse_in_sglang(engine, parser, unquote(text))
    whole = joined(await parse_in_gateway(engine, replace(options, whole_answer=True), [], text))
    by_character = await parse_in_gateway(engine, options, text)
    streamed = joined(by_character)
    assert joined(await parse_in_gateway(engine, options, split(random, text))) == streamed, text
    if reader.is_corrected:
        assert whole == streamed, text
        assert is_part_of(streamed["content"], text), text
        is_all_text = without_spaces(content) == without_spaces(unquote(text))  # SGLang's parser has raised
        if reader.in_call and not reader.unread(is_cut=False):  # SGLang may return that call as text
            assert not is_json(streamed["calls"][-1][1]), text
        else:
            assert is_all_text or is_part_of(content, streamed["content"]), text
    else:
        assert (without_spaces(whole["content"]), runnable(whole["calls"])) == (without_spaces(content), calls), text
        assert without_spaces(streamed["content"]) == without_spaces(content), text
    streamed_calls = runnable(streamed["calls"])
    if streamed_calls == calls:
        return
    # Later damage makes some parsers discard earlier calls. A stream cannot, but they were right when it sent them.
    sent = finished_calls(by_character[:-1])
    assert sent, text
    end = bisect_left(range(len(text)), len(sent), key=lambda end: len(finished_calls(by_character[:end])))
    beginning = text[: end - 1] + "]" if text[end - 1] == "," else text[:end]
    assert (await parse_in_sglang(engine, parser, unquote(beginning)))[1] == sent, text
    assert all(call in streamed_calls for call in calls), text
    assert all(call in calls for call in streamed_calls[len(sent) :]), text


@pytest.mark.parametrize("seeds", [50, pytest.param(1500, marks=[pytest.mark.long, pytest.mark.timeout(900)])])
async def test_tool_parsers_agree_with_sglang(rig, seeds, subtests):
    engine = await rig.start(QWEN_3)  # its parser routes take any parser's name
    for parser in STREAMED_FORMATS:
        syntaxes = [family.calls for family in FAMILIES if family.tool_parser == parser]
        with subtests.test(parser):
            for seed in range(seeds):
                random = Random(f"{parser} {seed}")
                await check_calls(engine, parser, untidy_calls(random, random.choice(syntaxes)), random)


async def test_reasoning_parsers_agree_with_sglang(rig, subtests):
    """The output opens its reasoning at once: text that a stream has sent cannot become reasoning later."""
    if rig.installed["version"].startswith("0."):
        pytest.skip("the gateway's reasoning parsers follow SGLang 1.0")
    engine = await rig.start(QWEN_3)
    for parser, form in FORMATS.items():
        markers = [form.opening, form.closing, form.closing, "<tool_call>", "<|tool_calls_section_begin|>"]
        pieces = [*markers, form.closing[:4], "So.", "Yes", "`", " ", "\n"]
        with subtests.test(parser):
            for seed in range(30):
                random = Random(f"{parser} {seed}")
                text = form.opening + "Hm" + "".join(random.choices(pieces, k=random.randint(0, 8)))
                response = await call_worker(engine, "/separate_reasoning", {"text": text, "reasoning_parser": parser})
                expected = json.loads(response.body)
                actual = joined(await parse_in_gateway(engine, ParserOptions(reasoning=parser), split(random, text)))
                assert actual["reasoning"].strip() == expected["reasoning_text"].strip(), text
                assert actual["content"].strip() == expected["text"].strip(), text
