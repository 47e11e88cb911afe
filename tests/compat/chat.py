"""A journalled chat with reasoning and two tool calls, whose gateway dies inside the arguments of the first call.

A transcript is what the client has received: the stream's `id`, and `events` with an `id` and the `chunks` before it.
"""

import asyncio
import contextlib
import json

import httpx

from tests.compat.release import JOURNALLED, client
from tests.support.clients.stream_client import PATIENCE, until

ENGINE_ARGS = ("--sim-recite", "--reasoning-parser", "auto", "--tool-call-parser", "auto")
REASONING = "The worker died, so the next one goes on."
CONTENT = "Let me look."
CALLS = [
    ("look", json.dumps({"where": 'behind the "old" worker 漢字, ' * 20}, ensure_ascii=False)),
    ("wait", '{"seconds": [1, 2.5]}'),
]
MARKUP = "".join(f'\n<tool_call>\n{{"name": "{name}", "arguments": {text}}}\n</tool_call>' for name, text in CALLS)
REQUEST = {
    "model": "tiny",
    "messages": [{"role": "user", "content": f"Say exactly: <think>{REASONING}</think>{CONTENT}{MARKUP}"}],
    "tools": [{"type": "function", "function": {"name": name, "parameters": {"type": "object"}}} for name, _ in CALLS],
    "temperature": 0,
    "max_tokens": 1500,
    "stream": True,
}


async def read_events(response, events):
    """Append each event that has an id, and at the end of the stream the chunks that have none."""
    assert response.status_code == 200, await response.aread()
    chunks = []
    async for line in response.aiter_lines():
        if line.startswith("data: {"):
            chunks.append(json.loads(line.removeprefix("data: ")))
        elif line.startswith("id: "):
            events.append({"id": line.removeprefix("id: "), "chunks": chunks})
            chunks = []
    events.append({"id": None, "chunks": chunks})


def message_of(events):
    """Join the deltas as a client does. A call's id or name that is sent twice shows up doubled."""
    message = {"reasoning": "", "content": "", "calls": {}, "finish": None}
    for chunk in (chunk for event in events for chunk in event["chunks"]):
        assert "error" not in chunk, chunk
        (choice,) = chunk["choices"]
        message["reasoning"] += choice["delta"].get("reasoning_content") or ""
        message["content"] += choice["delta"].get("content") or ""
        message["finish"] = choice["finish_reason"]
        for delta in choice["delta"].get("tool_calls") or ():
            call = message["calls"].setdefault(delta["index"], {"id": "", "name": "", "arguments": ""})
            for field in call:
                call[field] += (delta | delta["function"]).get(field) or ""
    return message


@contextlib.asynccontextmanager
async def interrupted(cluster):
    """Start the chat, and yield its transcript once arguments arrive. The body must kill the gateway."""
    events = []
    url = f"{cluster.urls['gateway']}/v1/chat/completions"
    headers = JOURNALLED | {"idempotency-key": "interrupted-chat"}
    async with client() as http, http.stream("POST", url, json=REQUEST, headers=headers) as response:
        reading = asyncio.create_task(read_events(response, events))
        await until(lambda: "behind" in str(message_of(events)["calls"]) or reading.done(), PATIENCE, "arguments")
        yield {"id": response.headers["x-infctl-request-id"], "events": events}
        with contextlib.suppress(httpx.TransportError):
            await reading
    assert 0 < len(message_of(events)["calls"][0]["arguments"]) < len(CALLS[0][1])


async def assert_continues(cluster, transcript):
    """Resume inside the arguments, then inside the reasoning. Both must give the whole message, with the same ids."""
    received = transcript["events"]
    in_reasoning = next(
        count for count in range(len(received)) if "worker" in message_of(received[:count])["reasoning"]
    )
    url = f"{cluster.urls['gateway']}/v1/streams/{transcript['id']}"
    for count in (len(received), in_reasoning):
        events = received[:count]
        async with client() as http, http.stream("GET", url, headers={"last-event-id": events[-1]["id"]}) as response:
            await read_events(response, events)
        message = message_of(events)
        assert (message["reasoning"], message["content"].rstrip()) == (REASONING, CONTENT)
        assert [(call["name"], call["arguments"]) for call in message["calls"].values()] == CALLS
        assert message["calls"][0]["id"] == message_of(received)["calls"][0]["id"]
        assert message["finish"] == "tool_calls"
        assert len({chunk["id"] for event in events for chunk in event["chunks"]}) == 1
