"""Measures what a token costs the gateway in process, from engine bytes to client bytes, without sockets.

Results are CPU microseconds and engine bytes, by API and position. `ratios` compares token 30,000 with token 300 (the
target is 1.2), and the Messages and Responses APIs with chat. `_parsed` marks output that the engine has parsed, and
`_tools` output in which the gateway looks for tool calls. Plain `generate` must grow: its clients get cumulative
frames. The minimum over several rounds is reported, because noise only adds time.
"""

import os
import tempfile
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import msgspec
from tokenizers import Tokenizer

from bench.harness.report import make_report
from infctl.domain.ids import Epoch, engine_rid, stream_id
from infctl.domain.model import Contract
from infctl.domain.parsing.output import ParserOptions
from infctl.domain.request import machine
from infctl.domain.request.replay import Sampling
from infctl_daemon.engine.sim.api.frames import as_chunk
from infctl_daemon.engine.sim.model import write_model
from infctl_daemon.gateway.app import Gateway
from infctl_daemon.gateway.delivery.response_writer import ResponseWriter
from infctl_daemon.gateway.protocols.registry import APIS, ResponseInfo
from infctl_daemon.gateway.request.context import RequestContext
from infctl_daemon.gateway.request.generation import GenerationJob, GenerationRequest, RequestBatch
from infctl_daemon.gateway.request.logprobs import Logprobs
from infctl_daemon.gateway.request.prepared import ServedVariant
from infctl_daemon.gateway.request.response_options import ResponseOptions
from infctl_daemon.gateway.streams.attempt import Attempt
from infctl_daemon.gateway.streams.ports import Placement
from infctl_daemon.gateway.streams.stream import Stream
from infctl_daemon.gateway.tokenizer.detokenizer import Detokenizer
from infctl_daemon.gateway.upstream.frames import IncrementalReader
from infctl_engine.frames import frames_of
from infctl_engine.protocol import Options
from tests.support.clusters.in_process import in_process

POSITIONS = (300, 30_000)
LIKE_CHAT = ("messages", "responses")
CASES = (
    "completion",
    "completion_logprobs",
    "generate",
    "generate_incremental",
    "chat_logprobs",
    *(api + feature for feature in ("", "_parsed", "_tools") for api in ("chat", *LIKE_CHAT)),
)
TOOLS = [{"function": {"name": "look"}}]
PARSING = {"tools": ParserOptions(calls="qwen", tools=TOOLS), "parsed": ParserOptions(tools=TOOLS, engine_calls=True)}
RESPONSE = ResponseOptions(
    store=False, background=False, echo={}, history=[], calls={}, summary=False, encrypted=False, size=0
)
ALTERNATIVES = 5
FRAMES_PER_ROUND = 20  # frames per measurement
ROUNDS = 15
HEAD = b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n"
EPOCH = Epoch(1, 1)
LAUNCH = "a-22222222"
STREAM = stream_id(1, bytes(11))
RID = engine_rid(STREAM, EPOCH, 7)


class _Socket:
    """A fake client transport. The fast path writes directly to the file descriptor `number`."""

    def __init__(self, number: int) -> None:
        self.get_extra_info = {"socket": SimpleNamespace(fileno=lambda: number)}.get

    def get_write_buffer_size(self) -> int:
        return 0

    def is_closing(self) -> bool:
        return False

    def write(self, data: bytes) -> None: ...

    def writelines(self, data: Any) -> None: ...


async def _chunks(tokenizer: Tokenizer, feature: str, count: int) -> list[bytes]:
    """Return the plugin's frames for an output of `count` tokens."""

    async def outputs() -> Any:
        ids: list[int] = []
        lists: dict[str, list[Any]] = {"output_token_logprobs": [], "output_top_logprobs": []}
        for position in range(count):
            token = 300 + position * 7 % 900
            ids.append(token)
            lists["output_token_logprobs"].append((-0.25, token, None))
            lists["output_top_logprobs"].append([(-1.25, token + rank, None) for rank in range(ALTERNATIVES)])
            meta = {"id": RID, "finish_reason": None, "prompt_tokens": 32, "completion_tokens": len(ids)}
            yield {"output_ids": ids, "meta_info": meta | lists if feature == "logprobs" else meta}

    chunks = []
    async for frame in frames_of(outputs(), RID, Options(always_meta=feature == "logprobs"), None):
        if feature == "parsed":
            frame.deltas = [(("text", tokenizer.decode(frame.ids)),)]
        chunks.append(as_chunk(b"data: %b\n\n" % msgspec.json.encode(frame)))
    return chunks


def _start(gateway: Gateway, tokenizer: Tokenizer, case: str, chunks: list[bytes], null_fd: int) -> Attempt:
    """Return an attempt that has received `chunks`."""
    api, _, feature = case.partition("_")
    prompt = list(range(300, 332))
    request = GenerationRequest("tiny", prompt, {}, None, parser_state="{}" if feature == "parsed" else "")
    batch = RequestBatch([request], stream=True, parsing=PARSING.get(feature), response=RESPONSE)
    batch.incremental = feature == "incremental"
    job = GenerationJob(request, prompt, Sampling(2 * POSITIONS[-1]), ())
    if feature == "logprobs":
        batch.top_logprobs = ALTERNATIVES
        job.logprobs = Logprobs()
    served = ServedVariant(cast("Any", SimpleNamespace(revision="f" * 64)), tokenizer)
    encoder = APIS[api].encoder(ResponseInfo(STREAM, 1, batch, served, gateway.rpc))
    state = machine.Request(STREAM, 1e9, phase=machine.Phase.PREFILLING, epoch=EPOCH, launch=LAUNCH)
    parts = gateway.context, gateway.dispatcher, gateway.registry
    stream = Stream(*parts, state, job, Detokenizer(tokenizer, prompt), (Contract.EXACT, ""), RequestContext())
    writer = ResponseWriter(encoder, batch)
    writer.expect(cast("Any", SimpleNamespace(transport=_Socket(null_fd), begin=bytes)))
    stream.subscribe(writer.join(STREAM, job))
    frames = IncrementalReader(32000, RID, parsed=feature == "parsed")
    placement = Placement(launch=LAUNCH)
    attempt = Attempt(stream, EPOCH, placement, b"", frames, gateway.registry, gateway.detector, gateway.last_seen)
    stream.attempt = attempt
    for chunk in (HEAD, *chunks):
        attempt.upstream.data_received(chunk)
    attempt.on_drained({}, 0)
    assert writer.error is None and (stream.fast_path is None) == (feature == "logprobs")
    return attempt


def _microseconds(attempt: Attempt, chunks: list[bytes]) -> float:
    """Return the mean time of the attempt's next frames."""
    stream: Any = attempt.stream
    position = len(stream.tokens)
    began = time.perf_counter()
    for chunk in chunks[position : position + FRAMES_PER_ROUND]:
        if stream.fast_path is None:
            attempt.upstream.data_received(chunk)
        else:
            stream.fast_path.send(stream.fast_path.take(chunk, 0.0))
    seconds = time.perf_counter() - began
    assert len(stream.tokens) == position + FRAMES_PER_ROUND
    return seconds / FRAMES_PER_ROUND * 1e6


async def _measure(gateway: Gateway, tokenizer: Tokenizer, positions: tuple[int, int]) -> dict[str, Any]:
    """One stream for each case and position; they all take turns."""
    half = ROUNDS * FRAMES_PER_ROUND // 2
    chunks = {case: await _chunks(tokenizer, case.partition("_")[2], positions[-1] + half) for case in CASES}
    with open(os.devnull, "wb") as null:
        attempts = {
            (case, at): _start(gateway, tokenizer, case, chunks[case][: at - half], null.fileno())
            for case in CASES
            for at in positions
        }
        order = list(attempts)
        rounds = []
        for _ in range(ROUNDS):
            order.reverse()  # the second stream of a case finds its code in the CPU's cache
            rounds.append({(case, at): _microseconds(attempts[case, at], chunks[case]) for case, at in order})
    return {
        case: {
            "positions": positions,
            "us": [round(min(times[case, at] for times in rounds), 1) for at in positions],
            "bytes": [round(sum(map(len, chunks[case][at - half : at + half])) / (2 * half)) for at in positions],
        }
        for case in CASES
    }


async def run(args: list[str], *, quick: bool) -> dict[str, Any]:
    with tempfile.TemporaryDirectory() as folder:
        write_model(Path(folder))
        tokenizer = Tokenizer.from_file(f"{folder}/tokenizer.json")
    async with in_process() as gateway:
        results = await _measure(gateway, tokenizer, (300, 600) if quick else POSITIONS)
    ratios = {}
    for case, result in results.items():
        for unit in ("us", "bytes"):
            ratios[f"{case}.{unit}.late_by_early"] = round(result[unit][1] / result[unit][0], 2)
        if (api := case.partition("_")[0]) in LIKE_CHAT:
            ratios[f"{case}.by_chat"] = round(sum(result["us"]) / sum(results[case.replace(api, "chat")]["us"]), 2)
    return make_report(results, ["infctl"], ratios)
