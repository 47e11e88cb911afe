"""A client and the streams that answer it: frames go straight to its socket; a slow one is caught up, never waited for.

While the socket's buffer is below the bound each frame is written in the round that committed it: no task runs.
Above it the client is lagging (R12): what waits is one frame for each stream, which grows, and the handler's task
sends it once the socket drained. A response of several streams ends when all have ended, or with the first error.
What fails while a client's own bytes are made is that client's error: its streams and their other readers go on.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final, cast

import structlog
from aiohttp import web

from infctl.domain.request_events import ErrorType
from infctl_daemon.gateway.asked import Bundle, Job
from infctl_daemon.gateway.errors import A_BUG, error_body
from infctl_daemon.gateway.event_stream import EventStream
from infctl_daemon.gateway.frames import Frame
from infctl_daemon.gateway.lane import Lane
from infctl_daemon.gateway.rounds import Pieces, Rounds
from infctl_daemon.gateway.sse import (
    MARK,
    Form,
    ReadableSurface,
    Surface,
    crc_of,
    error_frame,
)
from infctl_daemon.gateway.surface_generate import GenerateSurface
from infctl_daemon.gateway.usage import CompletionDetails, Recovered, Usage

HIGH_WATER: Final = 256 * 1024
KEEP_ALIVE: Final = 15.0
PING: Final = b": ping\n"  # no blank line: a comment block of its own breaks the official client
log = structlog.get_logger()


class Part:
    """One stream's place in the answer: what the stream tells, in the words of its surface."""

    __slots__ = (
        "_answer", "_ids", "_lag", "_repeated", "_text", "count", "crc", "finished", "job", "lane", "position",
        "surface",
    )  # fmt: skip

    def __init__(self, answer: Answer, surface: Surface, job: Job) -> None:
        self._answer = answer
        self.surface = surface
        self.job = job
        self.position = 0  # of the last frame that was built for the client
        self.crc = 0
        self.count = 0
        self.lane: Lane | None = None
        self.finished: tuple[str, str | int | None] | None = None
        self._lag: tuple[list[int], str, int, int, str] | None = None
        self._repeated: tuple[Frame, int, int, str] | None = None
        self._ids: list[int] = []
        self._text: list[str] = []

    def hear(self, told: dict[str, Any]) -> None:
        self.surface.absorb(told)

    def stands_after(self, ids: Sequence[int]) -> None:
        """The client has these. Said of all parts before a frame is built: the id of each names every position."""
        self.position, self.crc = len(ids), crc_of(ids)

    def knows(self, ids: Sequence[int], text: str) -> None:
        """The client has these from an earlier response: the surface goes on as if it had shown them here."""
        self.stands_after(ids)
        self.count = len(ids)
        self.surface.tokens(ids, text, b"", "")

    def tokens(self, ids: Sequence[int], text: str, position: int, crc: int, note: str) -> None:
        self.count = position
        answer = self._answer
        if answer.error is not None:
            return  # of another stream: this one will be ended
        if not answer.streaming:
            self._ids.extend(ids)
            self._text.append(text)
            return
        if self._repeated is not None:
            note = note or self._repeated[3]
            self._repeated = None  # what the surface says next has all of it
        # one frame may carry many tokens: what waits is kept once, not frame by frame
        if self._lag is None:
            self._lag = (list(ids), text, position, crc, note)
        else:
            before, said, _, _, earlier = self._lag
            before.extend(ids)
            self._lag = (before, said + text, position, crc, note or earlier)
        answer.wait()

    @property
    def repeats(self) -> bool:
        """It may be told by `repeat`, as its client gets what an engine says in the engine's own words."""
        return self._answer.streaming and self.surface.repeats

    def repeat(self, frame: Frame, position: int, crc: int) -> None:
        """As `tokens`, of a frame that has all of the answer: nobody has made its text, and `read` tells it later."""
        self.count = position
        if self._answer.error is not None:
            return
        note = self._repeated[3] if self._repeated is not None else ""
        if self._lag is not None:
            (ids, text, _, _, note), self._lag = self._lag, None
            self.read(ids, text)
            if self._answer.error is not None:
                return  # that broke it
        self._repeated = frame, position, crc, note
        self._answer.wait()

    def read(self, ids: Sequence[int], text: str) -> None:
        """All that it was told by `repeat` since the last time, before `tokens` or an end go on from there."""
        try:
            self.surface.tokens(ids, text, b"", "")
        except Exception as error:
            self._answer.broke(error)

    def clear_socket(self) -> asyncio.Transport | None:
        return self._answer.clear_socket()

    def frame(self, ids: Sequence[int], text: str, mark: bytes) -> bytes:
        """For its lane, which sends it itself; empty where it could not be made."""
        try:
            return self.surface.tokens(ids, text, mark, "")
        except Exception as error:
            self._answer.broke(error)
            return b""

    def passed(self, position: int, crc: int) -> None:
        """Its lane has sent the client everything through this token."""
        self.position = self.count = position
        self.crc = crc
        self._answer.written += 1

    def finish(self, reason: str, matched: str | int | None, text: str) -> None:
        self.finished = (reason, matched)
        try:
            if self._answer.streaming:
                self._answer.catch_up()
                self._answer.later(self.surface.finish(reason, matched, text))
            else:
                self._text.append(text)
            self._answer.ended(self)
        except Exception as error:
            self._answer.broke(error)

    def fail(self, error: ErrorType, message: str, code: str | None = None) -> None:
        self._answer.fail(error, message, code)

    def cut(self) -> None:
        """Another gateway goes on with the stream: nothing more is said here, not even an end."""
        self._answer.cut()

    def waiting(self) -> Pieces:
        """The frame that has waited for the client, if there is one, in pieces."""
        try:
            if self._lag is not None:
                (ids, text, self.position, self.crc, note), self._lag = self._lag, None
                return (self.surface.tokens(ids, text, self._answer.mark(self), note),)
            if self._repeated is not None:
                (frame, self.position, self.crc, note), self._repeated = self._repeated, None
                surface = cast("GenerateSurface", self.surface)
                return surface.repeat(frame, self.position, self.crc, note)
        except Exception as error:
            self._answer.broke(error)
        return ()

    @property
    def reasoning_tokens(self) -> int:
        return 0

    def choice(self) -> dict[str, Any]:
        assert self.finished is not None
        return self.surface.choice(self._ids, "".join(self._text), *self.finished)


class ReadPart(Part):
    """Its text is taken apart; where that needs a worker, the answer's end waits for it."""

    __slots__ = ()

    @property
    def reasoning_tokens(self) -> int:
        return cast("ReadableSurface", self.surface).reasoning_tokens

    def finish(self, reason: str, matched: str | int | None, text: str) -> None:
        self._answer.catch_up()
        try:
            reading = cast("ReadableSurface", self.surface).close("".join(self._text) + text)
        except Exception as error:
            self._answer.broke(error)
            return
        self._text = []
        end = partial(Part.finish, self, reason, matched, "")
        if reading is None:
            end()
        else:
            self._answer.wait_for(reading, end)


class Answer:
    """One client's response. `done` is set when nothing more will come; `error` says why that was too early."""

    def __init__(
        self, form: Form, bundle: Bundle, keep_alive: float = KEEP_ALIVE, rounds: Rounds | None = None
    ) -> None:
        self.form = form
        self.streaming = bundle.stream
        self.parts: list[Part] = []
        self.done = asyncio.Event()
        self.error: tuple[ErrorType, str] | None = None
        self.code: str | None = None  # where it says more than the error's type
        self.direct = False
        self._bundle = bundle
        self._running = 0
        self._coming: EventStream | None = None  # its head goes out with the first words
        self._response: web.StreamResponse | None = None
        self.began_ms = 0.0  # since 1970, once the response's head is out: then only frames tell the client
        self._transport: asyncio.Transport | None = None
        self._last: list[bytes | memoryview] = []
        self._lagging = False
        self._wake = asyncio.Event()
        self._keep_alive = keep_alive
        self.written = 0
        self._rounds = rounds or Rounds()
        self._readings: set[asyncio.Future[None]] = set()

    def join(self, stream: str, job: Job) -> Part:
        kind = Part if self._bundle.parsing is None else ReadPart
        part = kind(self, self.form.surface(len(self.parts), stream, job), job)
        self.parts.append(part)
        self._running += 1
        return part

    def restart(self, form: Form, jobs: Sequence[tuple[str, Job]]) -> None:
        """Show other jobs, each with its stream's id, in place of those that have no token yet."""
        self.form = form
        for number, (stream, job) in enumerate(jobs):
            part = self.parts[number]
            part.job, part.surface = job, form.surface(number, stream, job)

    # what the parts tell
    def say(self) -> None:
        """Write what waits, unless the handler's task does: an end came, or an error."""
        transport = self._transport
        if not self.direct or not self._lagging or transport is None:
            return
        self._collect()
        if self.error is not None:
            return
        pieces, self._last = self._last, []
        size = 0
        for piece in pieces:
            size += len(piece)
        self.written += 1
        if self._response is None and self._coming is not None:
            self._response, self.began_ms = self._coming, time.time() * 1000.0
            self._rounds.write(transport, (self._coming.begin(), b"%x\r\n" % size, *pieces, b"\r\n"), size)
            return
        self._rounds.write(transport, (b"%x\r\n" % size, *pieces, b"\r\n"), size)

    def clear_socket(self) -> asyncio.Transport | None:
        """The client's connection, where one answer goes there unencrypted and nothing waits to be sent."""
        transport = self._transport
        if not self.direct or self._lagging or self._response is None or transport is None or len(self.parts) != 1:
            return None
        if transport.is_closing() or transport.get_write_buffer_size() or transport.get_extra_info("ssl_object"):
            return None
        return transport

    def close_lane(self) -> None:
        """Before anything else is written to the client."""
        if self.parts and (lane := self.parts[0].lane) is not None:
            lane.close()

    def mark(self, part: Part) -> bytes:
        parts = self.parts
        if len(parts) == 1:
            return MARK % (part.position, part.crc)
        digest = crc_of([p.crc for p in parts])
        return b"id: %s-%08x\n\n" % (".".join([str(p.position) for p in parts]).encode(), digest)

    def wait(self) -> None:
        """A part has something for the client, who gets it in this round if there is room for it."""
        if self.direct:
            if self._lagging:
                return  # it will be said together
            transport = self._transport
            if transport is not None and transport.get_write_buffer_size() < HIGH_WATER:
                self._lagging = True
                self._rounds.soon(self)
                return
            self.direct = False
        self._lagging = True
        self._wake.set()

    def later(self, frame: bytes) -> None:
        """Send `frame` after everything that waits; nothing follows an end."""
        if self.done.is_set():
            return
        self.close_lane()
        self.direct = False
        self.catch_up()
        if self.done.is_set():
            return  # what waited broke, and nothing follows an error
        self._last.append(frame)
        self._wake.set()

    def catch_up(self) -> None:
        """What waits goes before all that is said next: each frame's mark counts those that were built before it."""
        if self._lagging:
            self._collect()

    def wait_for(self, reading: Awaitable[None], then: Callable[[], None]) -> None:
        def over(done: asyncio.Future[None]) -> None:
            self._readings.discard(done)
            if not done.cancelled() and isinstance(error := done.exception(), Exception):
                self.broke(error)
            else:
                then()

        task = asyncio.ensure_future(reading)
        self._readings.add(task)
        task.add_done_callback(over)

    def ended(self, part: Part) -> None:
        self._running -= 1
        if self._running or self.done.is_set():
            return
        if self.streaming:
            self.later(self.form.closing(self.usage()))
        self.done.set()

    def fail(self, error: ErrorType, message: str, code: str | None = None) -> None:
        if self.done.is_set():
            return
        self.error, self.code = (error, message), code
        if self._response is not None:
            self.later(error_frame(error_body(error, message, code=code)))
        self.done.set()
        self._wake.set()

    def broke(self, error: Exception) -> None:
        """What this client was to see could not be made: a bug, and nobody else's trouble."""
        if self.done.is_set():
            return
        log.error("answer.failed", exc_info=error)
        self.fail(ErrorType.INTERNAL, A_BUG)

    def cut(self) -> None:
        """The client finds its connection closed, and comes back."""
        if self.done.is_set():
            return
        self.error = (ErrorType.UNAVAILABLE, "another gateway goes on with this request")
        self.close_lane()
        self.direct = self._lagging = False
        self._last.clear()
        if self._response is not None and self._transport is not None:
            self._transport.abort()
        self.done.set()
        self._wake.set()

    # what the handler does
    def expect(self, response: EventStream) -> None:
        """The first words may go out as they come, with the head of `response`."""
        self._coming = response
        self._transport = response.transport
        self.direct = not self._lagging and not self._last

    def release(self) -> None:
        """The response is over: its connection may carry another one."""
        self.close_lane()
        self.direct = False

    async def first_word(self, seconds: float) -> None:
        """Until there is something to do for the handler, or the time is over."""
        timer = asyncio.get_running_loop().call_later(seconds, self._wake.set)  # for most it is: no exception for that
        try:
            await self._wake.wait()
        finally:
            timer.cancel()

    async def begin(self, request: web.Request, response: web.StreamResponse) -> None:
        """Send the head, unless the first words had it with them; from here on frames go out as they come."""
        if self._response is not None:
            return
        await response.prepare(request)
        await response.write(b"")
        transport = request.transport
        # chunks are framed by hand, which needs HTTP/1.1; for others the handler's task writes
        if transport is not None and request.version >= (1, 1):
            self._transport = transport
            self.direct = not self._lagging and not self._last
        self._response, self.began_ms = response, time.time() * 1000.0

    async def follow(self) -> None:
        """Until the answer ends: send what could not be sent directly, then go back to sending directly."""
        response = self._response
        assert response is not None
        while True:
            while self._lagging or self._last:
                self._collect()
                frames, self._last = self._last, []
                await response.write(b"".join(frames))
            if self.done.is_set():
                return
            self.direct = self._transport is not None
            self._wake.clear()
            await self._woken()

    async def _woken(self) -> None:
        """Wait for something to do here; a client that hears nothing for long is told that we live."""
        response = self._response
        while not self._wake.is_set():
            before = self.written
            try:
                async with asyncio.timeout(self._keep_alive):
                    await self._wake.wait()
            except TimeoutError:
                if self.parts and (lane := self.parts[0].lane) is not None:
                    lane.book()
                if self.written == before and response is not None:
                    self.close_lane()
                    await response.write(PING)

    def _collect(self) -> None:
        self._lagging = False
        before = self.error
        for part in self.parts:
            pieces = part.waiting()
            if self.error is not before:
                return  # it broke, and nothing follows an error
            self._last += pieces

    def usage(self) -> Usage:
        """Each prompt counts once, however many answers it got; every generated token counts."""
        prompt = sum(len(part.job.prompt_ids) for part in self.parts[:: self._bundle.per_prompt])
        completion = sum(part.count for part in self.parts)
        thought = sum(part.reasoning_tokens for part in self.parts)
        recomputed = sum(part.job.recomputed for part in self.parts)
        return Usage(
            prompt,
            completion,
            prompt + completion,
            CompletionDetails(thought) if thought else None,
            Recovered(recomputed) if recomputed else None,
        )

    def whole(self) -> Any:
        """The body for a client that did not ask for a stream."""
        return self.form.whole([self._numbered(i, part) for i, part in enumerate(self._chosen())], self.usage())

    def _numbered(self, number: int, part: Part) -> dict[str, Any]:
        choice = part.choice()
        return {**choice, "index": number} if "index" in choice else choice

    def _chosen(self) -> list[Part]:
        each, keep = self._bundle.per_prompt, self._bundle.keep
        if keep == each:
            return self.parts
        chosen: list[Part] = []
        for first in range(0, len(self.parts), each):
            chosen += sorted(self.parts[first : first + each], key=_likelihood, reverse=True)[:keep]
        return chosen


def _likelihood(part: Part) -> float:
    return part.job.logprobs.mean() if part.job.logprobs is not None else 0.0
