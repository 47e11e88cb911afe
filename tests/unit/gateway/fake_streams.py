"""Streams and responses without a worker: the test feeds the tokens, and reads what a client would get."""

import asyncio
import json
from collections import defaultdict
from functools import partial
from types import SimpleNamespace

from infctl.domain.ids import Epoch
from infctl.domain.model import Contract, Limits
from infctl.domain.request import events as ev
from infctl.domain.request import machine
from infctl.domain.request.replay import Sampling
from infctl.store.keys import Keys
from infctl_daemon.gateway.delivery.response_writer import ResponseWriter
from infctl_daemon.gateway.protocols.chat.response import ChatResponseEncoder
from infctl_daemon.gateway.protocols.completions.response import CompletionResponseEncoder
from infctl_daemon.gateway.protocols.generate.response import GenerateResponseEncoder
from infctl_daemon.gateway.request.context import RequestContext
from infctl_daemon.gateway.request.generation import GenerationJob, GenerationRequest, RequestBatch
from infctl_daemon.gateway.request.logprobs import Logprobs
from infctl_daemon.gateway.streams.registry import StreamRegistry
from infctl_daemon.gateway.streams.stream import Stream
from infctl_daemon.gateway.tokenizer.detokenizer import Detokenizer
from infctl_daemon.runtime.metrics import MetricStore
from tests.unit.gateway.byte_tokenizers import TOKENIZER, ids_of

PROMPT = ids_of("say: ")
REQUEST = GenerationRequest(model="m", prompt=PROMPT, sampling={}, max_new=99)
BATCH = RequestBatch([REQUEST], stream=True, token_ids=True, include_usage=True)
FORMS = {
    "completion": partial(CompletionResponseEncoder, BATCH, 1, TOKENIZER, "r1"),
    "chat": partial(ChatResponseEncoder, BATCH, 1, TOKENIZER, "r1"),
    "generate": partial(GenerateResponseEncoder, BATCH, "rev"),
}


def context(**fields):
    """Return a gateway context whose clock does not move and that defers nothing."""
    defaults = {
        "name": "gw", "incarnation": 7, "keys": Keys(), "limits": Limits(), "recorder": SimpleNamespace(on=False),
        "counters": defaultdict(int), "metrics": MetricStore(), "now": lambda: 0.0, "call_soon": lambda work: work(),
        "stopping": False, "replaced_by": "", "spawn": asyncio.ensure_future, "valkey_url": "",
    }  # fmt: skip
    return SimpleNamespace(**defaults | fields)


class Recorded:
    """A dispatcher without workers, which notes the launches that it was told to abort on."""

    def __init__(self):
        self.aborted = []

    def abort(self, launch, rid, settled):
        self.aborted.append(launch)


def observe(stream, observer):
    stream._events.add(stream)
    stream._events.observers.append(observer)


def stream_of(stops=()) -> Stream:
    state = machine.Request("r1", 600.0, phase=machine.Phase.PREFILLING, epoch=Epoch(1, 1), launch="a-1")
    job = GenerationJob(REQUEST, PROMPT, Sampling(99), tuple(stops))
    detokenizer = Detokenizer(TOKENIZER, PROMPT, stops=stops)
    return Stream(
        context(),
        Recorded(),
        StreamRegistry(SimpleNamespace(silent=defaultdict(int))),
        state,
        job,
        detokenizer,
        (Contract.CONTINUABLE, ""),
        RequestContext(),
    )


def feed_tokens(stream: Stream, ids: list[int]) -> None:
    """As an attempt does: the first tokens by an event, the next ones the short way."""
    if not stream.grow(Epoch(1, 1), "a-1", len(stream.tokens), ids):
        stream.feed(ev.TokensArrived(Epoch(1, 1), "a-1", len(stream.tokens), len(ids)), ids)


class Reader:
    """A client: what it was sent, as one frame after the other."""

    def __init__(self, kind: str) -> None:
        self.answer = ResponseWriter(FORMS[kind](), BATCH)
        self.part = self.answer.join("r1", GenerationJob(REQUEST, PROMPT, Sampling(99), ()))
        self.ids: list[int] = []
        self.text = ""
        self.marks: list[str] = []
        self.roles = 0
        self.end = ""

    def read(self) -> None:
        self.answer._encode_pending()
        sent = b"".join(self.answer._queued_frames)
        self.answer._queued_frames = []
        for line in sent.decode().split("\n"):
            if line.startswith("id: "):
                self.marks.append(line[4:])
            elif line.startswith("data: {"):
                self._frame(json.loads(line[6:]))

    def _frame(self, frame) -> None:
        if "output_ids" in frame:
            self.ids = frame["output_ids"]
            self.text = frame["text"]
            self.end = str(frame["meta_info"]["finish_reason"] or "")
            return
        for choice in frame["choices"]:
            delta = choice.get("delta", choice)
            self.roles += "role" in delta
            self.ids += choice.get("token_ids", [])
            self.text += delta.get("text", delta.get("content", ""))
            self.end = choice["finish_reason"] or self.end


def jobs(count: int, logprobs: list[Logprobs] | None = None) -> list[GenerationJob]:
    request = GenerationRequest(model="m", prompt=[1, 2], sampling={}, max_new=9)
    return [GenerationJob(request, [1, 2], Sampling(9), (), logprobs[i] if logprobs else None) for i in range(count)]


def answer_of(count: int, stream: bool = True, keep_alive: float = 15.0, **batch: object) -> ResponseWriter:
    request_batch = RequestBatch(
        [j.request for j in jobs(count)], stream=stream, token_ids=True, include_usage=True, **batch
    )  # type: ignore[arg-type]
    answer = ResponseWriter(CompletionResponseEncoder(request_batch, 1, None, "r1"), request_batch, keep_alive)  # type: ignore[arg-type]
    for job in jobs(count):
        answer.join("r1", job)
    return answer
