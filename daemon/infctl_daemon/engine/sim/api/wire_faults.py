"""Faults between a healthy engine and its client: cut connections, corrupt frames and rejections.

They affect only gateway requests (whose ids are stream ids), never a daemon's canary. The engine keeps running and
aborts requests that lost their connection, as SGLang does.
"""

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

OPEN_CALL_FAULTS = ("cut", "garbage", "bad_id", "taken_back", "abort_500", "abort_503")
NEXT_CALL_FAULTS = ("http_500", "retokenize")
KINDS = (*OPEN_CALL_FAULTS, *NEXT_CALL_FAULTS)
_INVALID_TOKEN = 2_000_000_000  # no vocabulary reaches it
_MESSAGES = {500: "the scheduler raised an exception", 503: "The request queue is full."}


def is_from_gateway(body: dict[str, Any]) -> bool:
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
        self._open_calls: dict[EventStream, Call] = {}
        self._pending_counts: dict[str, int] = {}
        self.on_call: Callable[[Call], None] = lambda call: None

    def opened(self, stream: EventStream, body: dict[str, Any], lives: Sequence[Live]) -> None:
        if is_from_gateway(body):
            call = self._open_calls[stream] = Call(body["rid"], lives, OPTIONS_FIELD in body)
            self.on_call(call)

    def closed(self, stream: EventStream) -> None:
        self._open_calls.pop(stream, None)

    def refuses(self, body: dict[str, Any]) -> web.Response | None:
        """The answer to a call that is to fail before its stream begins."""
        if not self._pending_counts.get("http_500") or not is_from_gateway(body):
            return None
        self._pending_counts["http_500"] -= 1
        return json_reply(frames.openai_error(_MESSAGES[500], 500), 500)

    def received(self, body: dict[str, Any]) -> dict[str, Any]:
        """Return the body as the engine takes it: some image processors tokenise a prompt again, to other ids."""
        if not self._pending_counts.get("retokenize") or not is_from_gateway(body):
            return body
        self._pending_counts["retokenize"] -= 1
        return {**body, "input_ids": body["input_ids"][:-1]}

    def inject(self, kind: str, count: int) -> None:
        if kind in NEXT_CALL_FAULTS:
            self._pending_counts[kind] = count
            return
        for stream, call in list(self._open_calls.items()):
            if kind == "cut":
                stream.break_off()
            elif kind == "garbage":
                stream.end_with(b'data: {"text":"\xff\x00","output_ids":[1,\n\n')
            elif kind == "bad_id":
                stream.end_with(_length_frame(call, call.tokens, [_INVALID_TOKEN]))
            elif kind == "taken_back":
                stream.end_with(_length_frame(call, call.tokens - 1, []))
            else:
                status = int(kind[-3:])
                finish = {"type": "abort", "message": _MESSAGES[status], "status_code": status}
                stream.end_with(_frame(call, call.tokens, [], finish))

    def clear(self) -> None:
        self._pending_counts.clear()


def _length_frame(call: Call, position: int, ids: list[int]) -> bytes:
    """An end that looks like a good one."""
    return _frame(call, position, ids, {"type": "length", "length": position + len(ids)})


def _frame(call: Call, position: int, ids: list[int], finish: dict[str, Any]) -> bytes:
    """A last frame in which `ids` follow the first `position` tokens."""
    meta = {
        "id": call.rid,
        "finish_reason": finish,
        "weight_version": "default",
        "completion_tokens": position + len(ids),
    }
    if call.incremental:
        frame = {"rid": call.rid, "at": position, "ids": ids, "meta": meta}
    else:
        frame = {"text": "", "output_ids": call.ids()[:position] + ids, "meta_info": meta}
    return b"data: " + frames.encode(frame) + b"\n\n"
