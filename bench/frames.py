"""What the gateway's own code costs for a frame, without sockets: engine bytes in, client bytes out, CPU microseconds.

By surface, and by how long the answer is already: an engine's frames repeat all of it, the cost of a token must not
grow with it (`ratios`: a token at 4,000 by one at 100). The least of several rounds is told: what others do on the
machine can only add to it.
"""

from __future__ import annotations

import os
import time
from functools import partial
from types import SimpleNamespace
from typing import Any, cast

from tokenizers import Tokenizer

from bench.envelope import envelope
from infctl.domain import request as machine
from infctl.domain.ids import Epoch, stream_id
from infctl.domain.model import Contract
from infctl.domain.replay import Sampling
from infctl_daemon.engine.sim.frames import Answer as Said
from infctl_daemon.engine.sim.model import write_model
from infctl_daemon.gateway.answer import Answer
from infctl_daemon.gateway.asked import Asked, Bundle, Job
from infctl_daemon.gateway.attempt import Attempt
from infctl_daemon.gateway.caller import Caller
from infctl_daemon.gateway.core import Core
from infctl_daemon.gateway.detok import Detokenizer
from infctl_daemon.gateway.heard import Heard
from infctl_daemon.gateway.lane import send
from infctl_daemon.gateway.rounds import CACHED
from infctl_daemon.gateway.stream import Stream
from infctl_daemon.gateway.surface_chat import ChatForm
from infctl_daemon.gateway.surface_completion import CompletionForm
from infctl_daemon.gateway.surface_generate import GenerateForm

LENGTHS = (100, 1000, 4000)
AT_ONCE = 20  # frames of one measurement
HEAD = b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n"
EPOCH, LAUNCH = Epoch(1, 1), "a-22222222"


class _Socket:
    """Takes what a client is sent; a lane writes to the file `number` itself."""

    def __init__(self, number: int) -> None:
        self.get_extra_info = {"socket": SimpleNamespace(fileno=lambda: number)}.get

    def get_write_buffer_size(self) -> int:
        return 0

    def is_closing(self) -> bool:
        return False

    def write(self, data: bytes) -> None: ...


def _core() -> Core:
    """As much of a gateway as a stream on a live worker needs."""
    nothing = SimpleNamespace(record=lambda stream: None)

    return cast(
        "Core",
        SimpleNamespace(
            now=time.monotonic,
            tell=nothing,
            recorder=SimpleNamespace(on=False),
            incarnation=7,
            fence=lambda state, lost: SimpleNamespace(lost=lost),
            spoke=lambda stream: None,
            after=lambda work: None,
            attempt_started=lambda attempt: None,
            heard=Heard(time.monotonic),
        ),
    )


def _chunks(rid: str, tokenizer: Tokenizer, count: int) -> tuple[list[int], list[bytes]]:
    """What an engine sends for an answer of `count` tokens."""
    said = Said(rid, "f" * 64)
    ids = [300 + n * 7 % 900 for n in range(count)]
    chunks = []
    for token in ids:
        said.take([token], tokenizer.decode([token]), None, (32, 0, 0))
        chunks.append(said.chunk())
    return ids, chunks


def _one(tokenizer: Tokenizer, surface: str, chunks: list[bytes], nowhere: int) -> list[float]:
    """Seconds that each frame took, the mean of `AT_ONCE` around each of LENGTHS."""
    sid = stream_id(1, bytes(11))
    prompt = list(range(300, 332))
    asked = Asked(model="tiny", prompt=prompt, sampling={}, max_new=len(chunks))
    bundle = Bundle([asked], stream=True)
    forms = {
        "completion": partial(CompletionForm, bundle, 1, tokenizer, sid),
        "chat": partial(ChatForm, bundle, 1, tokenizer, sid),
        "generate": partial(GenerateForm, bundle, "f" * 64),
    }
    job = Job(asked, prompt, Sampling(len(chunks)), ())
    state = machine.Request(sid, 1e9, phase=machine.Phase.PREFILLING, epoch=EPOCH, launch=LAUNCH)
    core = _core()
    stream = Stream(core, state, job, Detokenizer(tokenizer, prompt), (Contract.EXACT, ""), Caller())
    answer = Answer(forms[surface](), bundle)
    answer.expect(cast("Any", SimpleNamespace(transport=_Socket(nowhere), begin=bytes)))
    stream.show(answer.join(sid, job))
    attempt = Attempt(core, stream, EPOCH, LAUNCH, 0, b"", b"", 32000)
    done = 2
    for chunk in (HEAD, *chunks[:done]):
        attempt.upstream.data_received(chunk)
    attempt.on_calm({}, 0)
    lane: Any = stream.lane

    def hear(chunk: bytes) -> None:
        send([lane.take(chunk, 0.0)])

    took: list[float] = []
    for length in LENGTHS:
        for chunk in chunks[done : length - AT_ONCE // 2]:
            hear(chunk)
        done = length - AT_ONCE // 2
        near, spent = chunks[done : done + AT_ONCE], 0.0
        together = CACHED // len(near[0]) + 1  # fresh copies, as many as a round reads from its sockets
        for first in range(0, AT_ONCE, together):
            fresh = [bytes(memoryview(chunk)) for chunk in near[first : first + together]]
            began = time.perf_counter()
            for chunk in fresh:
                hear(chunk)
            spent += time.perf_counter() - began
        took.append(spent / AT_ONCE)
        done += AT_ONCE
    assert len(stream.tokens) == done and stream.lane is lane
    return took


async def run(args: list[str], *, quick: bool) -> dict[str, Any]:
    import tempfile
    from pathlib import Path

    with tempfile.TemporaryDirectory() as folder:
        write_model(Path(folder))
        tokenizer = Tokenizer.from_file(f"{folder}/tokenizer.json")
    _, chunks = _chunks(f"{stream_id(1, bytes(11))}-000100010007", tokenizer, LENGTHS[-1] + AT_ONCE)
    results: dict[str, Any] = {}
    ratios: dict[str, float] = {}
    for surface in ("completion", "chat", "generate"):
        with open(os.devnull, "wb") as nowhere:
            rounds = [_one(tokenizer, surface, chunks, nowhere.fileno()) for _ in range(1 if quick else 25)]
        least = [min(took) * 1e6 for took in zip(*rounds, strict=True)]
        results[surface] = {f"us_at_{length}": round(us, 1) for length, us in zip(LENGTHS, least, strict=True)}
        ratios[f"{surface}.at_4000_by_at_100"] = round(least[-1] / least[0], 2)
    return envelope(results, ["infctl"], ratios)
