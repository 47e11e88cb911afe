"""While a client only adds to its conversation, each prompt starts with the one before, so its cache is found."""

import json
import random
from itertools import pairwise
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from infctl_daemon.gateway.protocols.chat.request import read_chat
from infctl_daemon.gateway.protocols.chat.template import render_batch
from infctl_daemon.gateway.protocols.messages.request import read_messages, render_messages
from infctl_daemon.gateway.protocols.responses.items import pack_reasoning
from infctl_daemon.gateway.protocols.responses.request import read_responses, render_responses, responses_request
from infctl_daemon.gateway.request.prepared import ServedVariant
from tests.unit.gateway.byte_tokenizers import TOKENIZER
from tests.unit.gateway.protocols.chats import ENDPOINT

STEPS = 25
SEEDS = range(3)
SCHEMA = {"properties": {"path": {"type": "string"}, "all": {"type": "boolean"}}, "type": "object"}
ARGUMENTS = ('{"path": "é", "all": true}', '{"all":false,"path":"b"}', '{"path": "cut')


class Model:
    """Renders chats as SGLang does. Real templates treat a later system message in one of three ways.

    The one that `rejects` it also wants roles to alternate. One that `drops_reasoning` keeps it only after the last
    user message, so that a user's message changes the prompt, whatever the API.
    """

    def __init__(self, later_system, drops_reasoning):
        self.later_system = later_system
        self.drops_reasoning = drops_reasoning
        self.prompts = []
        record = replace(ENDPOINT, context_length=10**6, tool_call_parser="qwen")
        self._served = ServedVariant(record=record, tokenizer=TOKENIZER)
        self._served.media["image"] = None

    async def post(self, like, path, body, *args, **options):
        messages = body["messages"]
        roles = [message["role"] for message in messages]
        if self.later_system == "rejects" and ("system" in roles[1:] or ("user", "user") in pairwise(roles)):
            return SimpleNamespace(status=400, group="a", body=b"{}")
        if self.later_system == "hoists":
            messages = sorted(messages, key=lambda message: message["role"] != "system")
        last_user = max(number for number, message in enumerate(messages) if message["role"] == "user")
        lines = [body.get("tools")]
        for number, message in enumerate(messages):
            reasoning = None if self.drops_reasoning and number < last_user else message.get("reasoning_content")
            lines.append([message["role"], reasoning, message["content"], message.get("tool_calls")])
        tokens = list("\n".join(map(json.dumps, lines)).encode())
        return SimpleNamespace(status=200, group="a", body=json.dumps({"tokens": tokens}))

    async def step(self, render, request, *, has_user_turn):
        """Check the request's prompt against the last one. Return its text and the names of the callable tools."""
        batch = await render(request, 0, self._served, self, "")
        prompt = bytes(batch.answers[0].prompt).decode()
        if self.prompts and not (has_user_turn and self.drops_reasoning):
            assert prompt.startswith(self.prompts[-1])
        self.prompts.append(prompt)
        return prompt, {tool["function"]["name"] for tool in batch.parsing.tools}


TEMPLATES = pytest.mark.parametrize("later_system", ["shows", "hoists", "rejects"])
REASONING = pytest.mark.parametrize("drops_reasoning", [False, True])


def encode(**body):
    return json.dumps({"model": "m", **body}).encode()


def text(content, **fields):
    return {"type": "text", "text": content, **fields}


@REASONING
@pytest.mark.parametrize("seed", SEEDS)
async def test_chat_as_opencode_sends_it(seed, drops_reasoning):
    rng = random.Random(seed)
    model = Model("shows", drops_reasoning)
    tools = [{"type": "function", "function": {"name": name, "parameters": SCHEMA}} for name in ("read", "edit")]
    messages = [{"role": "system", "content": "You code."}, {"role": "user", "content": [text("Task"), text("Plan")]}]
    screenshot = [text("Seen"), {"type": "image_url", "image_url": {"url": "data:image/png;base64,AAAA"}}]
    has_user_turn = True
    for step in range(STEPS):
        await model.step(render_batch, read_chat(encode(messages=messages, tools=tools)), has_user_turn=has_user_turn)
        answer = {"role": "assistant", "content": rng.choice(["", f"Answer {step}"]), "reasoning_content": f"So {step}"}
        if has_user_turn := rng.random() < 0.2:
            messages += [answer, {"role": "user", "content": f"Question {step}"}]
        else:
            call = {"id": f"c{step}", "function": {"name": "read", "arguments": rng.choice(ARGUMENTS)}}
            result = {"role": "tool", "tool_call_id": f"c{step}", "content": rng.choice(["ok", screenshot])}
            messages += [answer | {"tool_calls": [call]}, result]
        if rng.random() < 0.2:
            messages.append({"role": "system", "content": f"Mode {step}"})


@TEMPLATES
@REASONING
@pytest.mark.parametrize("seed", SEEDS)
async def test_messages_as_claude_code_sends_them(seed, later_system, drops_reasoning):
    rng = random.Random(seed)
    model = Model(later_system, drops_reasoning)
    tools = [{"name": "ToolSearch", "input_schema": SCHEMA}]
    messages = [{"role": "user", "content": "Task"}]
    screenshot = [{"type": "image", "source": {"type": "base64", "data": "AAAA"}}]
    expected = []
    has_user_turn = True
    for step in range(STEPS):
        system = [text(f"x-anthropic-billing-header: cch={rng.getrandbits(20):x};"), text("You code.")]
        last = messages[-1]
        if isinstance(last["content"], str):
            last = last | {"content": [text(last["content"], cache_control={"type": "ephemeral"})]}
        body = encode(system=system, messages=[*messages[:-1], last], tools=tools, max_tokens=8)
        prompt, names = await model.step(render_messages, read_messages(body), has_user_turn=has_user_turn)
        assert names == {tool["name"] for tool in tools} and all(prompt.count(words) == 1 for words in expected)

        answer = [{"type": "thinking", "thinking": f"So {step}", "signature": "unsigned"}, text(f"Answer {step}")]
        if has_user_turn := rng.random() < 0.2:
            reply = f"Question {step}"
        else:
            answer.append({"type": "tool_use", "id": f"c{step}", "name": "ToolSearch", "input": {"path": "é"}})
            result = rng.choice(["ok", [text("a"), text("b")], screenshot])
            if rng.random() < 0.2:
                expected.append(f"Does {step}.")
                result = [{"type": "tool_reference", "tool_name": f"t{step}"}]
                found = {"name": f"t{step}", "description": expected[-1], "input_schema": SCHEMA, "defer_loading": True}
                tools.insert(rng.randrange(len(tools) + 1), found)
            reply = [{"type": "tool_result", "tool_use_id": f"c{step}", "content": result}]
            if rng.random() < 0.3:
                expected.append(f"<system-reminder>Todo {step}</system-reminder>")
                reply.append(text(expected[-1]))
        added = [{"role": "user", "content": reply}]
        if rng.random() < 0.3:
            expected.append(f"Mode {step}.")
            added.insert(rng.randrange(2), {"role": "system", "content": expected[-1]})
        messages += [{"role": "assistant", "content": answer}, *added]


def test_the_billing_header_is_left_out_of_a_leading_system_message():
    system = {"role": "system", "content": [text("x-anthropic-billing-header: cch=1a2b;"), text("You code.")]}
    request = read_messages(encode(messages=[system, {"role": "user", "content": "Task"}], max_tokens=8))
    assert request.rendering["messages"][0] == {"role": "system", "content": "You code."}


@TEMPLATES
@REASONING
@pytest.mark.parametrize("is_stored", [False, True], ids=["whole history", "previous_response_id"])
@pytest.mark.parametrize("seed", SEEDS)
async def test_responses_as_codex_sends_them(seed, is_stored, later_system, drops_reasoning):
    rng = random.Random(seed)
    model = Model(later_system, drops_reasoning)
    tools = [{"type": "function", "name": "shell", "parameters": SCHEMA}, {"type": "custom", "name": "patch"}]
    earlier = []
    items = [{"role": "developer", "content": "Sandbox"}, {"role": "user", "content": "Task"}]
    expected = []
    expected_names = {"shell", "patch"}
    has_user_turn = True
    for step in range(STEPS):
        body = read_responses(encode(instructions="You code.", tools=tools, input=items, store=is_stored))
        request = responses_request(body, earlier, body.items)
        prompt, names = await model.step(render_responses, request, has_user_turn=has_user_turn)
        assert names == expected_names and all(prompt.count(words) == 1 for words in expected)

        output = [{"type": "reasoning", "summary": [], "encrypted_content": pack_reasoning(f"So {step}")}]
        call_id = {"call_id": f"c{step}"}
        if has_user_turn := rng.random() < 0.2:
            output.append({"role": "assistant", "content": [{"type": "output_text", "text": f"Answer {step}"}]})
            added = [{"role": "user", "content": [{"type": "input_text", "text": f"Question {step}"}]}]
        elif rng.random() < 0.3:
            output.append({"type": "custom_tool_call", "name": "patch", "input": "+é", **call_id})
            added = [{"type": "custom_tool_call_output", "output": "ok", **call_id}]
        else:
            output.append({"type": "function_call", "name": "shell", "arguments": rng.choice(ARGUMENTS), **call_id})
            added = [{"type": "function_call_output", "output": "ok", **call_id}]
        if rng.random() < 0.3:
            expected.append(f"Mode {step}.")
            added.insert(rng.randrange(2), {"role": "developer", "content": expected[-1]})
        if rng.random() < 0.2:
            expected.append(f"Does {step}.")
            expected_names.add(f"t{step}")
            found = {"type": "function", "name": f"t{step}", "description": expected[-1]}
            added.append({"type": "additional_tools", "role": "developer", "tools": [found]})
        if is_stored:
            earlier = json.loads(json.dumps([*request.options.history, *output]))
            items = added
        else:
            items += [*output, *added]
