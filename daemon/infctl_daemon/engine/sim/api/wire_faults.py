"""Faults between a healthy engine and its client: cut connections, corrupt frames and rejections.

They affect only gateway requests (whose ids are stream ids), never a daemon's canary. The engine keeps running and
aborts requests that lost their connection, as SGLang does.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from aiohttp import web

from infctl.domain.ids import is_stream_id
from infctl_daemon.engine.sim.api import frames
from infctl_daemon.engine.sim.api.engine import Live
from infctl_daemon.engine.sim.api.replies import json_reply
from infctl_daemon.engine.sim.api.stream import EventStream
from infctl_engine.protocol import OPTIONS_FIELD

LIVE = ("cut", "garbage", "bad_id", "taken_back", "abort_500", "abort_503")
NEXT = ("http_500", "retokenize")
KINDS = (*LIVE, *NEXT)
_FAR = 2_000_000_000  # no vocabulary reaches it
_WORDS = {500: "the scheduler raised an exception", 503: "The request queue is full."}


def of_a_gateway(body: dict[str, Any]) -> bool:
    rid = body.get("rid")
    return isinstance(rid, str) and is_stream_id(rid.partition("-")[0])


@dataclass(frozen=True)
class Call:
    """An open stream of a gateway."""

    rid: str
    lives: Sequence[Live]
    incremental: bool = False

    @property
    def tokens(self) -> int:
        return max((live.answer.completion for live in self.lives), default=0)

    def ids(self) -> list[int]:
        return self.lives[0].answer.ids() if self.lives else []


class WireFaults:
    """`inject` acts on every open call at once, or on the next `count` ones; `on_call` is told of each new one."""

    def __init__(self) -> None:
        self._open: dict[EventStream, Call] = {}
        self._next: dict[str, int] = {}
        self.on_call: Callable[[Call], None] = lambda call: None

    def opened(self, stream: EventStream, body: dict[str, Any], lives: Sequence[Live]) -> None:
        if of_a_gateway(body):
            call = self._open[stream] = Call(body["rid"], lives, OPTIONS_FIELD in body)
            self.on_call(call)

    def closed(self, stream: EventStream) -> None:
        self._open.pop(stream, None)

    def refuses(self, body: dict[str, Any]) -> web.Response | None:
        """The answer to a call that is to fail before its stream begins."""
        if not self._next.get("http_500") or not of_a_gateway(body):
            return None
        self._next["http_500"] -= 1
        return json_reply(frames.openai_error(_WORDS[500], 500), 500)

    def received(self, body: dict[str, Any]) -> dict[str, Any]:
        """Return the body as the engine takes it: some image processors tokenise a prompt again, to other ids."""
        if not self._next.get("retokenize") or not of_a_gateway(body):
            return body
        self._next["retokenize"] -= 1
        return {**body, "input_ids": body["input_ids"][:-1]}

    def inject(self, kind: str, count: int) -> None:
        if kind in NEXT:
            self._next[kind] = count
            return
        for stream, call in list(self._open.items()):
            if kind == "cut":
                stream.break_off()
            elif kind == "garbage":
                stream.end_with(b'data: {"text":"\xff\x00","output_ids":[1,\n\n')
            elif kind == "bad_id":
                stream.end_with(_last(call, call.tokens, [_FAR]))
            elif kind == "taken_back":
                stream.end_with(_last(call, call.tokens - 1, []))
            else:
                status = int(kind[-3:])
                finish = {"type": "abort", "message": _WORDS[status], "status_code": status}
                stream.end_with(_frame(call, call.tokens, [], finish))

    def clear(self) -> None:
        self._next.clear()


def _last(call: Call, at: int, ids: list[int]) -> bytes:
    """An end that looks like a good one."""
    return _frame(call, at, ids, {"type": "length", "length": at + len(ids)})


def _frame(call: Call, at: int, ids: list[int], finish: dict[str, Any]) -> bytes:
    """A last frame in which `ids` follow the first `at` tokens."""
    meta = {"id": call.rid, "finish_reason": finish, "weight_version": "default", "completion_tokens": at + len(ids)}
    if call.incremental:
        frame = {"rid": call.rid, "at": at, "ids": ids, "meta": meta}
    else:
        frame = {"text": "", "output_ids": call.ids()[:at] + ids, "meta_info": meta}
    return b"data: " + frames.encode(frame) + b"\n\n"
