"""One request of each kind whose state the engine plugin restores, for the tiny model on real SGLang."""

import asyncio
import contextlib
import json
from dataclasses import dataclass, field

import aiohttp

from infctl_daemon.proc.exit_records import log_path
from tests.support.clients.stream_client import until
from tests.support.clusters.cluster import BIN
from tests.support.engines.sglang_site.fault_hooks import HELD, hold_at

TOKENS = 36
ENGINE_ARGS = ("--dtype", "float32", "--tool-call-parser", "qwen", "--constrained-json-disable-any-whitespace")
THINKING_ARGS = ("--reasoning-parser", "qwen3", "--enable-strict-thinking")

_WORD = {"type": "string", "pattern": "^[a-z]{6}$"}
_SCHEMA = {
    "type": "object",
    "properties": {"a": _WORD, "b": _WORD},
    "required": ["a", "b"],
    "additionalProperties": False,
}
_TOOL = {"type": "function", "function": {"name": "f", "parameters": _SCHEMA}}
_TAG = {"type": "tag", "begin": "<f>", "content": {"type": "json_schema", "json_schema": _SCHEMA}, "end": "</f>"}
_FEW = {str(token): 12 for token in range(300, 312)}  # so few tokens to choose from that penalties decide
_PENALTIES = {"repetition_penalty": 1.3, "presence_penalty": 1.0, "frequency_penalty": 0.7}
_SEEDED = {"temperature": 2.0, "seed": 7}


def _completion(**fields):
    return "/v1/completions", {"prompt": "The worker streams", "max_tokens": TOKENS, **fields}


def _chat(**fields):
    messages = [{"role": "user", "content": "Call f."}]
    fields["chat_template_kwargs"] = {"enable_thinking": False}  # or a tool's grammar would wait for its end
    return "/v1/chat/completions", {"messages": messages, "max_tokens": 3 * TOKENS, **fields}


def _thinking(budget, **sampling):
    sampling = {"temperature": 0, "max_new_tokens": TOKENS, **sampling}
    fields = {"text": "The worker thinks", "max_thinking_tokens": budget, "require_reasoning": True}
    return "/generate", {**fields, "sampling_params": sampling}


KINDS = {
    "json_schema": _completion(json_schema=json.dumps(_SCHEMA)),
    "json_object": _completion(response_format={"type": "json_object"}),
    "regex": _completion(regex="[0-9]{4}-[a-z]{12}-[A-Z]{6}"),
    "ebnf": _completion(ebnf='root ::= "(" [0-9]{5} ("+" [a-f]{4}){3} ")"'),
    "structural_tag": _completion(structural_tag=json.dumps({"type": "structural_tag", "format": _TAG})),
    "forced tool call": _chat(tools=[_TOOL], tool_choice={"type": "function", "function": {"name": "f"}}),
    "strict tool call": _chat(
        tools=[_TOOL | {"function": _TOOL["function"] | {"strict": True}}], tool_choice="required"
    ),
    "repetition penalty": _completion(repetition_penalty=1.8, logit_bias=_FEW),
    "presence penalty": _completion(presence_penalty=2.0, logit_bias=_FEW),
    "frequency penalty": _completion(frequency_penalty=1.5, logit_bias=_FEW),
    "min_tokens and a penalty": _completion(min_tokens=24, presence_penalty=1.0, logit_bias={"1": 50}),
    "stop_regex": _completion(stop_regex=r"[\s\S]{50}"),
    "seed": _completion(**_SEEDED),
    "seed, filters, regex and penalties": _completion(
        **_SEEDED, **_PENALTIES, top_k=20, top_p=0.9, min_p=0.02, regex="x[a-z ]{200}"
    ),
}
THINKING_KINDS = {
    "thinking budget": _thinking(20),
    "thinking budget, then a regex": _thinking(4, regex="[0-9]{8}-[a-z]{12}"),
}
# What shows that the engine applied these at all. Otherwise a replay would be right without the plugin.
_SIGNS = {
    "forced tool call": "[call f]",
    "strict tool call": '"a"',
    "thinking budget": "</think>",
    "thinking budget, then a regex": "</think>",
}


@dataclass
class Response:
    """What a client received. `mark` is the last event id: the number of tokens and a checksum of their ids."""

    mark: str = ""
    text: str = ""
    finish: object = None
    stream: str = field(default="", compare=False)

    @property
    def tokens(self):
        return int(self.mark.partition("-")[0])


async def ask(url, kind, group, holds=()):
    """Stream a request of this kind from `group` to its end. Engines hold it after each of `holds` tokens."""
    path, body = (KINDS | THINKING_KINDS)[kind]
    body = {"model": "tiny", "stream": True} | ({} if path == "/generate" else {"temperature": 0}) | body
    body = json.loads(json.dumps(body))
    sampling = body.get("sampling_params", body)
    limit = sampling.get("max_tokens") or sampling["max_new_tokens"]
    sampling["logit_bias"] = hold_at(*(limit - position for position in holds)) | sampling.get("logit_bias", {})
    async with (
        aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=900)) as http,
        http.post(url + path, json=body, headers={"x-infctl-group": group}) as answer,
    ):
        assert answer.status == 200, (kind, await answer.text())
        response = Response(stream=answer.headers["x-infctl-request-id"])
        async for line in answer.content:
            if line.startswith(b"id: "):
                response.mark = line[4:].decode().strip()
            elif line.startswith(b"data: {"):
                frame = json.loads(line[6:])
                assert "error" not in frame, (kind, frame)
                _read(frame, response)
    assert response.finish, kind
    return response


def _read(frame, response):
    if "meta_info" in frame:
        response.text = frame["text"]
        response.finish = (frame["meta_info"]["finish_reason"] or {}).get("type")
    for choice in frame.get("choices", ()):
        delta = choice.get("delta", {})
        calls = []
        for call in delta.get("tool_calls") or ():
            if name := call["function"].get("name"):
                calls.append(f"[call {name}]")
            calls.append(call["function"].get("arguments"))
        parts = choice.get("text"), delta.get("reasoning_content"), delta.get("content"), *calls
        response.text += "".join(part or "" for part in parts)
        response.finish = choice["finish_reason"] or response.finish


async def held(cluster, group, streams):
    """Wait until the group's launch has held this many streams."""
    log = log_path(cluster.folder / "node", (await cluster.endpoint(group)).launch)
    await until(lambda: log.read_text(errors="replace").count(HELD) >= streams, 180, f"{streams} held at {group}", 0.1)


@contextlib.asynccontextmanager
async def _patient_gateway(cluster):
    """Run another gateway, which never takes a held stream for a stalled one, and yield its URL."""
    config = cluster.folder / "patient.yaml"
    config.write_text("limits: {stallSeconds: 500, leaseTtlSeconds: 510}\nadmission: {queueSeconds: 500}\n")
    url, admin = await cluster.spawn_gateway("patient", "gw2", [str(BIN / "infctl-gateway"), "--config", str(config)])

    async def routes_alike():
        first, second = [
            (await cluster.get(admin_url + "/v1/status"))["routable"] for admin_url in (cluster.admin, admin)
        ]
        return set(first) == set(second)

    try:
        await until(routes_alike, 60, "the second gateway knows all groups", 0.1)
        yield url
    finally:
        cluster.processes["patient"].terminate()
        await asyncio.to_thread(cluster.processes["patient"].wait, 120)


@contextlib.asynccontextmanager
async def interrupted(cluster, group, kinds, cuts):
    """Hold streams of these kinds on `group` for the block's faults; then each must equal its uninterrupted run.

    `cuts` maps the length of a response to a list of streams, each given as the positions at which it is held.
    """
    async with _patient_gateway(cluster) as url, asyncio.TaskGroup() as tasks:
        expected = dict(zip(kinds, await asyncio.gather(*(ask(url, kind, group) for kind in kinds)), strict=True))
        cases = [(kind, holds) for kind in kinds for holds in cuts(expected[kind].tokens)]
        streams = [tasks.create_task(ask(url, kind, group, holds)) for kind, holds in cases]
        await held(cluster, group, len(cases))
        yield
    responses = dict(zip(cases, (stream.result() for stream in streams), strict=True))
    different = {
        case: (response, expected[case[0]]) for case, response in responses.items() if response != expected[case[0]]
    }
    assert not different, different
    without_sign = {kind: response for kind, response in expected.items() if _SIGNS.get(kind, "") not in response.text}
    assert not without_sign, without_sign
    for (kind, holds), response in responses.items():

        async def completed(stream=response.stream):
            record = await cluster.stream(stream)
            return record if record is not None and record.state == "COMPLETED" else None

        record = await until(completed, 20, f"the record of {kind}")
        assert record.attempt > len(holds) and record.replayed_tokens >= holds[-1] > 0, (kind, record)
