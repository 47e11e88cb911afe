"""Measures the gateway's CPU microseconds per frame in process, from engine bytes to client bytes, without sockets.

Results are per API and output length. Engine frames are cumulative, but the cost of a token must not grow with the
output; `ratios` compares token 4,000 with token 100, and the Messages and Responses APIs with chat. `_tools` marks
requests whose output is parsed for tool calls. The minimum over several rounds is reported, because noise only adds
time.
"""

from __future__ import annotations

import os
import time
from types import SimpleNamespace
from typing import Any, cast

from tokenizers import Tokenizer

from bench.report import make_report
from infctl.domain.ids import Epoch, stream_id
from infctl.domain.model import Contract
from infctl.domain.parsing.output import ParserOptions
from infctl.domain.request import machine
from infctl.domain.request.replay import Sampling
from infctl_daemon.engine.sim.frames import Answer as Said
from infctl_daemon.engine.sim.model import write_model
from infctl_daemon.gateway.app import Gateway
from infctl_daemon.gateway.delivery.response_writer import ResponseWriter
from infctl_daemon.gateway.protocols.registry import APIS, ResponseInfo
from infctl_daemon.gateway.request.context import RequestContext
from infctl_daemon.gateway.request.generation import GenerationJob, GenerationRequest, RequestBatch
from infctl_daemon.gateway.request.prepared import ServedVariant
from infctl_daemon.gateway.request.response_options import ResponseOptions
from infctl_daemon.gateway.streams.attempt import Attempt
from infctl_daemon.gateway.streams.ports import Placement
from infctl_daemon.gateway.streams.stream import Stream
from infctl_daemon.gateway.tokenizer.detokenizer import Detokenizer
from infctl_daemon.gateway.upstream.poller import CACHE_BYTES, _send
from tests.support.in_process import in_process

LENGTHS = (100, 1000, 4000)
LIKE_CHAT = ("messages", "responses")
CASES = ("completion", "generate", *(api + tools for tools in ("", "_tools") for api in ("chat", *LIKE_CHAT)))
TOOLS = ParserOptions(calls="qwen25", tools=[{"function": {"name": "look"}}])
RESPONSE = ResponseOptions(
    store=False, background=False, echo={}, history=[], calls={}, summary=False, encrypted=False, size=0
)
AT_ONCE = 20  # frames per measurement
HEAD = b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n"
EPOCH, LAUNCH = Epoch(1, 1), "a-22222222"


class _Socket:
    """A fake client transport. The fast path writes directly to the file descriptor `number`."""

    def __init__(self, number: int) -> None:
        self.get_extra_info = {"socket": SimpleNamespace(fileno=lambda: number)}.get

    def get_write_buffer_size(self) -> int:
        return 0

    def is_closing(self) -> bool:
        return False

    def write(self, data: bytes) -> None: ...


def _chunks(rid: str, tokenizer: Tokenizer, count: int) -> tuple[list[int], list[bytes]]:
    """Return the token ids and the engine's frames for an output of `count` tokens."""
    said = Said(rid, "f" * 64)
    ids = [300 + n * 7 % 900 for n in range(count)]
    chunks = []
    for token in ids:
        said.take([token], tokenizer.decode([token]), None, (32, 0, 0))
        chunks.append(said.chunk())
    return ids, chunks


def _one(gateway: Gateway, tokenizer: Tokenizer, case: str, chunks: list[bytes], nowhere: int) -> list[float]:
    """Return the mean seconds per frame over `AT_ONCE` frames around each of `LENGTHS`."""
    sid = stream_id(1, bytes(11))
    prompt = list(range(300, 332))
    asked = GenerationRequest(model="tiny", prompt=prompt, sampling={}, max_new=len(chunks))
    api, _, tools = case.partition("_")
    batch = RequestBatch([asked], stream=True, parsing=TOOLS if tools else None, response=RESPONSE)
    served = ServedVariant(cast("Any", SimpleNamespace(revision="f" * 64)), tokenizer)
    encoder = APIS[api].encoder(ResponseInfo(sid, 1, batch, served, gateway.rpc))
    job = GenerationJob(asked, prompt, Sampling(len(chunks)), ())
    state = machine.Request(sid, 1e9, phase=machine.Phase.PREFILLING, epoch=EPOCH, launch=LAUNCH)
    parts = gateway.context, gateway.dispatcher, gateway.registry
    stream = Stream(*parts, state, job, Detokenizer(tokenizer, prompt), (Contract.EXACT, ""), RequestContext())
    answer = ResponseWriter(encoder, batch)
    answer.expect(cast("Any", SimpleNamespace(transport=_Socket(nowhere), begin=bytes)))
    stream.show(answer.join(sid, job))
    attempt = Attempt(
        stream, EPOCH, Placement(launch=LAUNCH), b"", 32000, gateway.registry, gateway.detector, gateway.last_seen
    )
    done = 2
    for chunk in (HEAD, *chunks[:done]):
        attempt.upstream.data_received(chunk)
    attempt.on_drained({}, 0)
    fast_path: Any = stream.fast_path

    def hear(chunk: bytes) -> None:
        _send([fast_path.take(chunk, 0.0)])

    took: list[float] = []
    for length in LENGTHS:
        for chunk in chunks[done : length - AT_ONCE // 2]:
            hear(chunk)
        done = length - AT_ONCE // 2
        near, spent = chunks[done : done + AT_ONCE], 0.0
        together = CACHE_BYTES // len(near[0]) + 1  # fresh copies, as many as one poll batch reads
        for first in range(0, AT_ONCE, together):
            fresh = [bytes(memoryview(chunk)) for chunk in near[first : first + together]]
            began = time.perf_counter()
            for chunk in fresh:
                hear(chunk)
            spent += time.perf_counter() - began
        took.append(spent / AT_ONCE)
        done += AT_ONCE
    assert len(stream.tokens) == done and stream.fast_path is fast_path
    return took


async def run(args: list[str], *, quick: bool) -> dict[str, Any]:
    import tempfile
    from pathlib import Path

    with tempfile.TemporaryDirectory() as folder:
        write_model(Path(folder))
        tokenizer = Tokenizer.from_file(f"{folder}/tokenizer.json")
    _, chunks = _chunks(f"{stream_id(1, bytes(11))}-000100010007", tokenizer, LENGTHS[-1] + AT_ONCE)
    async with in_process() as gateway:
        with open(os.devnull, "wb") as null:
            rounds = [
                {case: _one(gateway, tokenizer, case, chunks, null.fileno()) for case in CASES}
                for _ in range(1 if quick else 25)
            ]
    least = {case: [min(took) * 1e6 for took in zip(*(one[case] for one in rounds), strict=True)] for case in CASES}
    results = {case: {f"us_at_{n}": round(us, 1) for n, us in zip(LENGTHS, least[case], strict=True)} for case in CASES}
    ratios = {f"{case}.at_4000_by_at_100": round(us[-1] / us[0], 2) for case, us in least.items()}
    for case, us in least.items():
        if (api := case.partition("_")[0]) in LIKE_CHAT:
            ratios[f"{case}.by_chat"] = round(sum(us) / sum(least[case.replace(api, "chat")]), 2)
    return make_report(results, ["infctl"], ratios)
