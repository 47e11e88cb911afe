"""Aborted, empty and refused answers look the same through a gateway as from SGLang itself.

Each case goes to both. The gateway may add fields, but it must have each of SGLang's with the same value.
"""

import asyncio
import json
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any

import httpx
import pytest
import pytest_asyncio

from tests.conformance.engines import ADMIN_KEY, API_KEY, CONTEXT, MAX_QUEUED, MAX_RUNNING, NAME, Engine
from tests.conformance.gateway_process import gateway
from tests.conformance.streams import PROMPT, fresh_rid, quiet, until
from tests.support.clusters.api_keys import write_keys_file

pytestmark = [
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.parametrize(
        "kind", [pytest.param("sglang", marks=[pytest.mark.sglang, pytest.mark.timeout(420)])], indirect=True
    ),
]

GENERATE, COMPLETIONS, CHAT = "/generate", "/v1/completions", "/v1/chat/completions"
LONG = 3000  # tokens; no request gets that far before it is aborted
# These depend on the time, the cache or the process.
VARYING = {"id", "created", "cached_tokens", "cached_tokens_details", "prompt_tokens_details"}
VARYING |= {"text_offset"}  # SGLang's are all -1

every_route = pytest.mark.parametrize("path", [GENERATE, COMPLETIONS, CHAT], ids=["generate", "completions", "chat"])
streamed_or_not = pytest.mark.parametrize("stream", [False, True], ids=["whole", "streamed"])


@dataclass
class Answer:
    """`frames` has the events of a stream, or the body as its only entry."""

    status: int = 0
    frames: list[Any] = field(default_factory=list)
    is_done: bool = False


@dataclass
class Side:
    """SGLang or the gateway."""

    http: httpx.AsyncClient
    engine: Engine

    async def send(self, path: str, body: dict[str, Any], answer: Answer | None = None) -> Answer:
        answer = answer or Answer()
        async with self.http.stream("POST", path, json=body) as response:
            answer.status = response.status_code
            if "event-stream" not in response.headers.get("content-type", ""):
                answer.frames.append(json.loads(await response.aread()))
                return answer
            async for line in response.aiter_lines():
                if line == "data: [DONE]":
                    answer.is_done = True
                elif line.startswith("data: "):
                    answer.frames.append(json.loads(line.removeprefix("data: ")))
        return answer

    async def abort(self, task: asyncio.Task[Any], **fields: Any) -> Any:
        """Return the task's result. The abort is repeated, because one that overtakes its request is forgotten."""
        async with asyncio.timeout(60):
            while not task.done():
                headers = {"authorization": f"Bearer {ADMIN_KEY}"}
                (await self.http.post("/abort_request", json=fields, headers=headers)).raise_for_status()
                await asyncio.wait([task], timeout=0.25)
        return task.result()

    @asynccontextmanager
    async def busy(self, count: int) -> AsyncIterator[None]:
        """Fill every slot with a batch of `count` prompts."""
        answer = Answer()
        body = without_logprobs(request(GENERATE, True, LONG)) | {"text": [PROMPT] * count}
        task = asyncio.create_task(self.send(GENERATE, body, answer))

        async def running() -> bool:
            return len({frame["index"] for frame in answer.frames}) >= MAX_RUNNING

        try:
            await until(running, 30, "the requests run")
            yield
        finally:
            await self.abort(task, abort_all=True)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def sides(launcher: Callable[..., Engine], tmp_path_factory) -> AsyncIterator[tuple[Side, Side]]:
    engine = launcher(ranks=1)
    folder = tmp_path_factory.mktemp("endings")
    keys = [{"name": "client", "key": API_KEY}, {"name": "admin", "key": ADMIN_KEY, "operator": True}]
    flags = ["--keys-file", str(write_keys_file(folder, *keys)), "--public-metrics", "--stream-ids", "on-request"]
    async with (
        gateway(engine, folder, flags=flags) as url,
        engine.client() as direct,
        httpx.AsyncClient(base_url=url, headers=direct.headers, timeout=60) as through,
    ):
        # Two seconds after SGLang has refused a stream, its cleanup fails and closes that connection.
        direct.headers["connection"] = "close"
        yield Side(direct, engine), Side(through, engine)
    await quiet(engine)


def request(path: str, stream: bool, tokens: int, prompt: Any = PROMPT, **sampling: Any) -> dict[str, Any]:
    """Return a greedy request that asks for everything that trainers and evaluators read."""
    sampling = {"temperature": 0, "ignore_eos": True, **sampling}
    if path == GENERATE:
        return {
            "text" if isinstance(prompt, str) else "input_ids": prompt,
            "stream": stream,
            "sampling_params": {"max_new_tokens": tokens, **sampling},
            "return_logprob": True,
            "logprob_start_len": 0,
            "top_logprobs_num": 2,
            "token_ids_logprob": [70, 71],
        }
    body = {"model": NAME, "stream": stream, "max_tokens": tokens, **sampling}
    if stream:
        body["stream_options"] = {"include_usage": True}
    if path == COMPLETIONS:
        return body | {"prompt": prompt, "logprobs": 2}
    body |= {"messages": [{"role": "user", "content": prompt}], "logprobs": True, "top_logprobs": 2}
    return body if stream else body | {"return_meta_info": True}


def without_logprobs(body: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in body.items() if "logprob" not in name}


def assemble(path: str, answer: Answer) -> dict[str, Any]:
    """Return what a client has when the answer has ended, however it was cut into frames."""
    result: dict[str, Any] = {"status": answer.status, "is_done": answer.is_done, "choices": {}}
    for frame in answer.frames:
        assert "error" not in frame and answer.status == 200, str(frame)
        if path == GENERATE:
            for number, output in enumerate(frame if isinstance(frame, list) else [frame]):
                result["choices"][output.get("index", number)] = output
            continue
        result["usage"] = frame.get("usage") or result.get("usage")
        for choice in frame["choices"]:
            add(result["choices"].setdefault(choice["index"], {}), choice)
    return result


def add(whole: dict[str, Any], part: dict[str, Any]) -> None:
    for name, value in part.items():
        if isinstance(value, dict):
            whole[name] = whole.get(name) or {}
            add(whole[name], value)
        elif name in ("text", "content") or isinstance(value, list):
            whole[name] = whole[name] + value if whole.get(name) and value else whole.get(name) or value
        elif value is not None:
            whole[name] = value


def differences(own: Any, ours: Any, ignored: set[str], where: str = "") -> Iterator[str]:
    """Yield what the gateway's answer lacks of SGLang's `own`."""
    if isinstance(own, dict) and isinstance(ours, dict):
        for name, value in own.items():
            if name in ignored or value is None or str(name).endswith(("_ts", "_time", "_latency", "_throughput")):
                continue
            yield from differences(value, ours.get(name, "<missing>"), ignored, f"{where}.{name}")
    elif isinstance(own, list) and isinstance(ours, list) and len(own) == len(ours):
        for number, pair in enumerate(zip(own, ours, strict=True)):
            yield from differences(*pair, ignored, f"{where}[{number}]")
    elif ours != (pytest.approx(own, abs=0.01) if isinstance(own, float) else own):
        yield f"{where}: SGLang has {own!r:.150}, and the gateway {ours!r:.150}"


def check_same(own: Any, ours: Any, *ignored: str) -> None:
    found = list(differences(own, ours, VARYING.union(ignored)))
    if found:
        pytest.fail("\n".join(found[:14]), pytrace=False)


async def compare(sides: tuple[Side, Side], path: str, body: dict[str, Any]) -> dict[str, Any]:
    own, ours = [assemble(path, await side.send(path, body)) for side in sides]
    check_same(own, ours)
    return ours


def finish_of(choice: dict[str, Any]) -> str:
    return choice["meta_info"]["finish_reason"]["type"] if "meta_info" in choice else choice["finish_reason"]


def shape(value: Any) -> Any:
    """Return the fields and their types, for answers that were cut at different tokens."""
    if isinstance(value, dict):
        return {name: shape(entry) for name, entry in value.items()}
    return None if value is None else type(value).__name__


@every_route
@streamed_or_not
@pytest.mark.parametrize("n", [1, 2])
async def test_an_ordinary_answer(sides, path, stream, n):
    ours = await compare(sides, path, request(path, stream, 3, n=n))
    assert [finish_of(choice) for choice in ours["choices"].values()] == ["length"] * n


@pytest.mark.parametrize("path", [GENERATE, CHAT])
@streamed_or_not
async def test_no_new_tokens(sides, path, stream):
    ours = await compare(sides, path, request(path, stream, 0))
    assert finish_of(ours["choices"][0]) == "length"


@streamed_or_not
async def test_a_prompt_is_scored(sides, stream):
    """This is how lm-eval scores a continuation."""
    ids = [70, 71, 72, 73]
    for tokens in (0, 1):
        ours = await compare(sides, GENERATE, request(GENERATE, stream, tokens, ids) | {"logprob_start_len": 2})
        assert [entry[1] for entry in ours["choices"][0]["meta_info"]["input_token_logprobs"]] == ids[2:]
    body = request(COMPLETIONS, stream, 1, ids) | {"echo": True}
    scores = (await compare(sides, COMPLETIONS, body))["choices"][0]["logprobs"]["token_logprobs"]
    own, only_prompt = [await side.send(COMPLETIONS, body | {"max_tokens": 0}) for side in sides]
    assert own.status == 400  # the gateway allows it, as OpenAI does
    check_same(scores[:-1], assemble(COMPLETIONS, only_prompt)["choices"][0]["logprobs"]["token_logprobs"])


@every_route
@streamed_or_not
@pytest.mark.parametrize("stop", ["stop_token_ids", "stop"])
async def test_the_first_token_is_a_stop(sides, path, stream, stop):
    direct, _ = sides
    (token,) = (await direct.http.post("/tokenize", json={"prompt": "a", "add_special_tokens": False})).json()["tokens"]
    stops = {stop: [token] if stop == "stop_token_ids" else ["a"]}
    body = request(path, stream, 8, ignore_eos=False, logit_bias={str(token): 100}, **stops)
    assert finish_of((await compare(sides, path, body))["choices"][0]) == "stop"


REFUSED = {
    "long prompt": {"prompt": "lease " * 2 * CONTEXT},
    "long output": {"tokens": 2 * CONTEXT},
    "negative output": {"tokens": -1},
    "temperature": {"temperature": -1},
    "top_p": {"top_p": 2},
    "top_k": {"top_k": -5, "temperature": 1},
    "penalty": {"frequency_penalty": 9},
    "regex": {"regex": "("},
    "biased token": {"logit_bias": {"999999": 1}},
    "no token": {"prompt": []},
}


def refusal_of(answer: Answer) -> int:
    """Return the status, or the one in the stream's error: SGLang sends its headers before it checks a request."""
    if answer.status != 200:
        return answer.status
    for frame in answer.frames:
        if "error" in frame:
            return 400 if frame["error"]["type"] == "invalid_request" else frame["error"]["code"]
    return answer.frames[-1].get("meta_info", {}).get("finish_reason", {}).get("status_code", 200)


@every_route
@streamed_or_not
async def test_what_sglang_refuses_is_refused(sides, path, stream):
    own, ours = {}, {}
    for name, fields in REFUSED.items():
        body = without_logprobs(request(path, stream, **{"tokens": 2, **fields}))
        if (path, name) != (CHAT, "no token"):
            own[name], ours[name] = [refusal_of(await side.send(path, body)) for side in sides]
    assert ours == own == dict.fromkeys(own, 400)


@pytest.mark.parametrize("path", [GENERATE, COMPLETIONS])
@streamed_or_not
async def test_ids_outside_the_vocabulary_are_refused(sides, path, stream):
    """They are not sent to SGLang, whose scheduler they would crash."""
    for token in (999999, -1):
        assert (await sides[1].send(path, request(path, stream, 2, [70, token]))).status == 400


@every_route
@streamed_or_not
async def test_an_abort_while_running(sides, path, stream):
    results = []
    for side in sides:
        rid, answer = fresh_rid("running"), Answer()
        task = asyncio.create_task(side.send(path, request(path, stream, LONG) | {"rid": rid}, answer))
        await asyncio.sleep(0.1)
        await side.send(path, request(path, False, 4))  # it began later, so the first has tokens when it ends
        results.append(assemble(path, await side.abort(task, **({"rid": rid} if stream else {"abort_all": True}))))
    own, ours = results
    check_same(shape(own), shape(ours))
    assert finish_of(own["choices"][0]) == finish_of(ours["choices"][0]) == "abort"
    if path == GENERATE:
        meta, ids = ours["choices"][0]["meta_info"], ours["choices"][0]["output_ids"]
        assert [entry[1] for entry in meta["output_token_logprobs"]] == ids != []
        assert meta["completion_tokens"] == len(ids) and meta["id"] == rid


async def abort_waiting(side: Side, path: str, stream: bool, ahead: int) -> dict[str, Any]:
    """Return the answer to a request that is aborted behind so many others, without what may differ."""
    rid = fresh_rid("waiting")
    async with side.busy(ahead):
        task = asyncio.create_task(side.send(path, request(path, stream, LONG) | {"rid": rid}))
        await asyncio.wait([task], timeout=0.1)
        chat = {"model": NAME, "messages": [{"role": "user", "content": PROMPT}]}
        for _ in range(2):  # these are rendered after the request, so it has reached its queue when they return
            (await side.http.post("/tokenize", json=chat)).raise_for_status()
        answer = assemble(path, await side.abort(task, rid=rid))
    (choice,) = answer["choices"].values()
    assert finish_of(choice) == "abort"
    if "meta_info" in choice:
        assert choice["meta_info"]["finish_reason"].pop("message").startswith("Abort")
    return answer


def count_prompt(answer: dict[str, Any]) -> int:
    return (answer.get("usage") or answer["choices"][0]["meta_info"])["prompt_tokens"]


@every_route
@streamed_or_not
async def test_an_abort_before_the_first_token(sides, path, stream):
    """SGLang has one queue. In a gateway, a request waits for admission and then for a slot."""
    direct, through = sides
    own = await abort_waiting(direct, path, stream, MAX_RUNNING)
    admitted = await abort_waiting(through, path, stream, MAX_RUNNING)
    not_admitted = await abort_waiting(through, path, stream, 2 * (MAX_RUNNING + MAX_QUEUED))
    assert count_prompt(admitted) > 0 and count_prompt(not_admitted) == 0
    check_same(own, admitted, "prompt_tokens", "total_tokens")  # SGLang counts no prompt that it has not read
    check_same(own, not_admitted, "weight_version", "weight_versions")  # no worker was chosen


async def test_what_each_key_may_do(sides):
    """The gateway has the flags that `infctl serve --api-key --admin-api-key` gives it."""
    calls = [("GET", path, None) for path in ("/ready", "/v1/models", "/model_info", "/server_info")]
    calls += [("POST", path, request(path, False, 1)) for path in (GENERATE, COMPLETIONS, CHAT)]
    calls += [("POST", "/tokenize", {"prompt": "a"}), ("POST", "/flush_cache", None)]
    calls += [("POST", "/abort_request", {"rid": "none"}), ("POST", "/abort_request", {"abort_all": True})]
    await quiet(sides[0].engine)
    differing = {}
    for name, key in (("none", ""), ("wrong", "wrong"), ("client", API_KEY), ("admin", ADMIN_KEY)):
        for method, path, body in calls:
            allowed = []
            for side in sides:
                call = side.http.build_request(method, path, json=body, headers={"authorization": f"Bearer {key}"})
                if not key:
                    del call.headers["authorization"]
                status = (await side.http.send(call)).status_code
                assert status in (200, 401, 403), (name, path)
                allowed.append(status == 200)
            if allowed[0] != allowed[1]:
                differing[name, path] = allowed[1]
    # The gateway allows more, as docs/operate/engine-routes.md says: the admin key is also a client's key.
    for_clients = [path for _, path, _ in calls if path not in ("/ready", "/flush_cache", "/abort_request")]
    assert differing == dict.fromkeys([("client", "/abort_request"), *(("admin", path) for path in for_clients)], True)
