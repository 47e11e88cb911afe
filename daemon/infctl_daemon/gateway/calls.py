"""Clients' requests apart from the responses that show them, so that a client can come back to one.

Every running request is here, and for the resume window those that ended, where their clients asked for resume or named
an idempotency key. What is kept of them is bounded in number and size: the oldest goes first.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field

from infctl.domain.ids import is_stream_id, request_of
from infctl.domain.model import Variant
from infctl.domain.request import Phase
from infctl_daemon.gateway.answer import Answer
from infctl_daemon.gateway.asked import Bundle
from infctl_daemon.gateway.principal import Principal
from infctl_daemon.gateway.sse import Form
from infctl_daemon.gateway.stream import Stream

MOST_ENDED = 4096
MOST_BYTES = 64 * 1024 * 1024
PER_TOKEN = 48  # bytes that one id costs here, in its two lists


@dataclass(slots=True, eq=False)
class Call:
    """One client's request. `form` makes a fresh one for each response, all with the same response id.

    `answers` are the responses that show it now. `switch` moves it to another variant of its model, if it can.
    """

    id: str
    who: Principal
    bundle: Bundle
    form: Callable[[], Form]
    headers: dict[str, str]
    streams: list[Stream]
    kept: bool = False
    answers: list[Answer] = field(default_factory=list)
    switch: Callable[[Call, Variant], None] | None = None

    @property
    def unbegun(self) -> bool:
        """None of its streams has a token or a worker, and all are looking for one."""
        return all(
            not one.tokens and one.attempt is None and one.state.phase is Phase.MIGRATING for one in self.streams
        )

    @property
    def over(self) -> bool:
        return all(stream.ended.is_set() for stream in self.streams)

    @property
    def size(self) -> int:
        """Bytes, roughly."""
        listed = sum(s.job.logprobs.size for s in self.streams if s.job.logprobs is not None)
        return listed + sum(PER_TOKEN * (len(s.job.prompt_ids) + len(s.tokens)) + len(s.text) for s in self.streams)


class Calls:
    """`window` in seconds is asked for when a request ends."""

    def __init__(self, window: Callable[[], float]) -> None:
        self._window = window
        self._known: dict[str, Call] = {}
        self._ended: dict[str, tuple[int, asyncio.TimerHandle]] = {}
        self._size = 0

    def add(self, call: Call) -> None:
        self._known[call.id] = call
        if call.streams[0].ended.is_set():
            self.stream_ended(call.id)

    def find(self, named: str) -> Call | None:
        """By its own id, or by that of one of its streams."""
        found = self._known.get(named)
        if found is None and is_stream_id(named):
            found = self._known.get(request_of(named))
        return found

    def stream_ended(self, stream: str) -> None:
        """The last one of a request ends it."""
        call = self.find(stream)
        if call is None or call.id in self._ended or not call.over:
            return
        call.switch = None  # it holds the request's text
        if not call.kept or not all(one.state.owned for one in call.streams):
            del self._known[call.id]
            return
        timer = asyncio.get_running_loop().call_later(self._window(), self._drop, call.id)
        size = call.size
        self._ended[call.id] = (size, timer)
        self._size += size
        while len(self._ended) > MOST_ENDED or self._size > MOST_BYTES:
            self._drop(next(iter(self._ended)))

    def _drop(self, named: str) -> None:
        size, timer = self._ended.pop(named)
        timer.cancel()
        self._size -= size
        del self._known[named]
