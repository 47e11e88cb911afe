"""Calls every HTTP route and a few commands of a running cluster, and describes the results as `interface.py` does."""

import json
import re
from collections import defaultdict

from tests.compat.release import client
from tests.support.clients.stream_client import body

HEADERS = re.compile("x-infctl-.*|retry-after|www-authenticate|cache-control|allow")
CONSTANTS = ("object", "type", "code", "param", "retryable", "finish_reason", "role", "kind", "apiVersion", "reason")
OPAQUE = ("counters",)  # has only the keys that were counted so far
CHAT = {"model": "tiny", "messages": [{"role": "user", "content": "Hi"}], "max_tokens": 3, "temperature": 0}
RESPONSE = {"model": "tiny", "input": "Hi", "max_output_tokens": 3, "temperature": 0}
GENERATE = {"text": "Hi", "sampling_params": {"max_new_tokens": 3, "temperature": 0, "ignore_eos": True}}
OPTIONS = {
    "x-infctl-recovery": "require",
    "x-infctl-resume": "on",
    "x-infctl-journal": "interval",
    "x-infctl-priority": "batch",
    "x-infctl-deadline": "60",
    "x-infctl-group": "a",
}


def shape(value, path=""):
    """Yield the path and type of everything in a JSON document, and the values that programs compare."""
    if isinstance(value, dict):
        for key, child in value.items():
            if key in CONSTANTS and isinstance(child, str | bool):
                yield f"{path}.{key} = {child}"
            else:
                yield from shape({} if key in OPAQUE else child, f"{path}.{key}")
    elif isinstance(value, list):
        for child in value:
            yield from shape(child, f"{path}[]")
    elif value is not None:
        yield f"{path}: {'number' if type(value) in (int, float) else type(value).__name__}"
    if path:
        yield path


def describe(response, text):
    kind = response.headers.get("content-type", "").partition(";")[0]
    yield f"status {response.status_code} {kind}"
    yield from (f"header {name}" for name in response.headers if HEADERS.fullmatch(name))
    if kind in ("application/json", "application/jsonl"):
        yield from shape(json.loads(text))
    elif kind == "text/event-stream":
        for data in re.findall(r"^data: (.*)", text, re.MULTILINE):
            yield from [data] if data == "[DONE]" else shape(json.loads(data))
        yield from ("event id" for _ in re.findall(r"^id: \d+-[0-9a-f]{8}$", text, re.MULTILINE))
    yield from (f"metric {family}" for family in re.findall(r"^# TYPE (.*)", text, re.MULTILINE))


async def exchanges(cluster, release):
    """Return the facts by request. The cluster needs a ready group `a`."""
    facts = defaultdict(set)
    ids = {"launch": await cluster.launch("a")}

    async def call(port, line, note="", *, first_line=False, **request):
        method, path = line.split()
        async with http.stream(method, cluster.urls[port] + path.format(**ids), **request) as response:
            text = await anext(response.aiter_lines()) if first_line else (await response.aread()).decode()
        for name, value in ids.items():
            text = text.replace(value, f"<{name}>")
        facts[f"{port} {line} {note}".strip()] |= set(describe(response, text))
        return response

    async with client() as http:
        for path, request in (
            ("/v1/completions", body(tokens=3)),
            ("/v1/chat/completions", CHAT),
            ("/generate", GENERATE),
        ):
            await call("gateway", f"POST {path}", "streamed", json=request | {"stream": True})
            await call("gateway", f"POST {path}", json=request | {"stream": False, "stream_options": None})
            await call("gateway", f"POST {path}", "malformed", content=b"{")
        await call("gateway", "POST /v1/completions", "unknown model", json=body(model="other"))
        for name in OPTIONS:
            await call("gateway", "POST /v1/completions", f"bad {name}", json=body(tokens=3), headers={name: "bad"})
        for note, tokens in (("first", 3), ("repeated", 3), ("changed", 4)):
            key = {"idempotency-key": "k"}
            await call("gateway", "POST /v1/completions", f"{note} key", json=body(tokens=tokens), headers=key)
        for path in ("/v1/models", "/health", "/ready", "/v1/streams/unknown", "/unknown"):
            await call("gateway", f"GET {path}")

        if release.agent_apis:
            for path, request in (("/v1/messages", CHAT), ("/v1/responses", RESPONSE)):
                await call("gateway", f"POST {path}", "malformed", content=b"{")
                await call("gateway", f"POST {path}", "streamed", json=request | {"stream": True})
                response = await call("gateway", f"POST {path}", json=request)
            ids["key"] = f"call_{response.headers['x-infctl-request-id']}_0"
            ids["response"] = response.json()["id"]
            await call("gateway", "GET /v1/responses/{response}")
            await call("gateway", "POST /v1/responses/{response}/cancel")
            await call("gateway", "DELETE /v1/responses/{response}")
            await call("gateway", "POST /v1/messages/count_tokens", json=CHAT)
            await call("gateway", "POST /tokenize", json={"model": "tiny", "prompt": "Hi"})
            await call("gateway", "POST /detokenize", json={"model": "tiny", "tokens": [70]})
            for path in ("/v1/models/tiny", "/model_info", "/server_info", "/health_generate"):
                await call("gateway", f"GET {path}")
            path = "/v1/tool-executions/{key}"
            response = await call("gateway", f"POST {path}", json={"name": "pay", "arguments": "{}"})
            claim = {"claim_id": response.json()["claim_id"]}
            await call("gateway", f"POST {path}/renew", json=claim)
            await call("gateway", f"POST {path}/result", json=claim | {"state": "succeeded", "result": "paid"})
            await call("gateway", f"GET {path}")

        # a stream that runs until it is cancelled
        url = f"{cluster.urls['gateway']}/v1/completions"
        async with http.stream("POST", url, json=body(tokens=4000), headers=OPTIONS) as stream:
            lines = stream.aiter_lines()
            position = await anext(line[4:] async for line in lines if line.startswith("id: "))
            ids["stream"] = stream.headers["x-infctl-request-id"]
            for path in ("/v1/launches", "/v1/streams", "/v1/streams/{stream}", "/v1/status", "/metrics"):
                await call("admin", f"GET {path}")
            await call("admin", "GET /v1/streams/{stream}?content=1", headers={"x-infctl-actor": "test"})
            await call("admin", "GET /v1/streams/{stream}/follow", first_line=True)
            await call("admin", "GET /v1/status", "without a token", headers={"authorization": ""})
            await call("gateway", "GET /v1/streams/{stream}", "bad position", headers={"last-event-id": "1-00000000"})
            await call("gateway", "GET /v1/streams/{stream}", first_line=True, headers={"last-event-id": position})
            await call("gateway", "DELETE /v1/streams/{stream}")

        for path in ("/health", "/ready", "/v1/status", "/metrics", "/v1/gpus", "/v1/groups/a/launches"):
            await call("node", f"GET {path}")
        for path in ("/v1/incidents", "/v1/incidents/unknown", "/v1/incidents/unknown/bundle"):
            await call("node", f"GET {path}")
            await call("node", f"DELETE {path}")  # 405 tells a route without that incident from a missing route
        key = {"authorization": f"Bearer {(await cluster.record('secrets/a'))['api_key']}"}
        await call("node", "GET /v1/groups/a/launches/{launch}/serving", headers=key)
        await call("node", "GET /v1/groups/a/launches/{launch}/serving", "without its key")
        await call("node", "GET /v1/groups/a/launches/{launch}/log")

    for line in ("get group/a", "get group/unknown", "get groups --unknown"):
        code, output = await cluster.cli(*line.split(), "-o", "json")
        # the full shape of a document is held by its schema
        facts[f"infctl {line}"] = {f"exit {code}", *(f for f in shape(json.loads(output)) if f.count(".") <= 2)}
    return {subject: sorted(facts[subject]) for subject in sorted(facts)}
