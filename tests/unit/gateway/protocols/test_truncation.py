"""`truncation: "auto"` of the Responses API, with a template that gives one token for each character."""

import json
import math
from itertools import pairwise
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.protocols.responses.request import render_responses
from infctl_daemon.gateway.request.prepared import ServedVariant
from tests.unit.gateway.byte_tokenizers import TOKENIZER
from tests.unit.gateway.protocols.chats import ENDPOINT
from tests.unit.gateway.protocols.responses_bodies import translated

CONTEXT = 4000
SPACING = 2000  # between two cuts, in characters


async def rendered(items, context=CONTEXT, **fields):
    """Return the prompt's lines, and the number of renderings."""
    renderings = []

    async def post(like, path, body, *args, **options):
        renderings.append(body)
        lines = (f"{m['role']} {m.get('tool_call_id', '')}{m['content']}\n" for m in body["messages"])
        return SimpleNamespace(status=200, group="a", body=json.dumps({"tokens": list("".join(lines).encode())}))

    served = ServedVariant(record=replace(ENDPOINT, context_length=context), tokenizer=TOKENIZER, later_system=True)
    request = translated(input=items, **{"truncation": "auto", "max_output_tokens": 100, **fields})
    batch = await render_responses(request, 0, served, SimpleNamespace(post=post), "")
    return bytes(batch.answers[0].prompt).decode().splitlines(keepends=True), len(renderings)


def message(role, text):
    return {"role": role, "content": text}


def dialogue(turns, size=50):
    return [message(role, f"{n} ".ljust(size, "x")) for n in range(turns) for role in ("user", "assistant")][:-1]


def call(name):
    return {"type": "function_call", "call_id": name, "name": "look", "arguments": "{}"}


def output(name, size):
    return {"type": "function_call_output", "call_id": name, "output": " " + "x" * size}


async def test_a_conversation_that_fits_is_rendered_once_and_whole():
    lines, renderings = await rendered(dialogue(10))
    assert (len(lines), renderings) == (19, 1)


@pytest.mark.parametrize("turns", [35, 100, 5000])
async def test_the_oldest_turns_go_and_the_instructions_stay(turns):
    items = dialogue(turns)
    lines, renderings = await rendered(
        [items[0], message("developer", "Be kind."), *items[1:]], instructions="Be brief."
    )
    assert lines[:3] == ["system Be brief.\n", "system Developer instructions:\n", "Be kind.\n"]
    assert lines[3:] == [f"{item['role']} {item['content']}\n" for item in items[3 - len(lines) :]]
    assert lines[3].startswith("user ") and CONTEXT - SPACING < len("".join(lines)) <= CONTEXT - 100
    assert renderings <= 4


@pytest.mark.parametrize("size", range(500, 1300, 100))
async def test_truncation_keeps_the_task_and_whole_calls(size):
    """Some models reuse their call ids in each turn, and a client may put a message between a call and its output."""
    step = [call("a"), call("b"), output("a", size), message("assistant", "Wait."), output("b", 10)]
    lines, _ = await rendered(
        [message("user", "Old."), message("assistant", "Done."), message("user", "Task."), *step * 20]
    )
    assert lines[0] == "user Task.\n" and CONTEXT - SPACING - size < len("".join(lines)) <= CONTEXT - 100
    assert [line[:6] for line in lines[1:]] == ["assist", "tool a", "assist", "tool b"] * (len(lines) // 4)


async def test_search_is_bounded_with_bad_estimates():
    hidden = {"type": "reasoning", "summary": [{"text": "y" * 25_000}]}  # the template leaves it out
    lines, renderings = await rendered([*dialogue(256, size=4), hidden, message("user", "So?")])
    assert lines[-1] == "user So?\n" and CONTEXT - SPACING < len("".join(lines)) <= CONTEXT - 100
    assert renderings <= 4 + math.log2(512)


async def test_output_reserve_is_at_most_a_quarter():
    lines, _ = await rendered(dialogue(100), max_output_tokens=10**6)
    assert 0.75 * CONTEXT - SPACING < len("".join(lines)) <= 0.75 * CONTEXT


async def test_the_last_message_is_never_cut():
    assert (await rendered([*dialogue(3)[:-1], message("user", "x" * 3950)]))[0] == ["user " + "x" * 3950 + "\n"]
    with pytest.raises(ClientError, match="maximum context length"):
        await rendered([*dialogue(3)[:-1], message("user", "x" * 9000)])


async def test_without_truncation_only_the_input_must_fit():
    lines, _ = await rendered(dialogue(200), context=30_000, truncation="disabled", max_output_tokens=29_000)
    assert len(lines) == 399
    with pytest.raises(ClientError, match="maximum context length"):
        await rendered(dialogue(200), truncation="disabled")


async def test_most_steps_of_a_truncated_conversation_keep_the_start_of_the_prompt():
    prompts = ["".join((await rendered(dialogue(turns)))[0]) for turns in range(40, 70)]
    assert sum(not later.startswith(earlier) for earlier, later in pairwise(prompts)) <= len(prompts) / 10
