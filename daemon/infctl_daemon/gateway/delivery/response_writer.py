"""Writes a request's streams to one client, without ever waiting for a slow one.

Below the socket's high-water mark, each frame is written in the poll batch that committed it, without a task. Above it
(R12), each stream's pending output merges into one frame, which the handler's task sends once the socket drains.

A response ends when all its streams have, or at the first error. An encoding error fails only that response.
"""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final, cast

import structlog
from aiohttp import web

from infctl.domain.request.events import ErrorType
from infctl_daemon.gateway.delivery.fast_path import SocketFastPath
from infctl_daemon.gateway.delivery.sse_response import SseResponse
from infctl_daemon.gateway.errors import INTERNAL_ERROR, ClientError
from infctl_daemon.gateway.protocols.sse import (
    BLANK,
    EVENT_ID,
    NO_EVENT_ID,
    ChoiceEncoder,
    ParsingChoiceEncoder,
    ResponseEncoder,
)
from infctl_daemon.gateway.protocols.usage import PromptDetails, Usage
from infctl_daemon.gateway.request.generation import GenerationJob, RequestBatch
from infctl_daemon.gateway.streams.abort import ABORTED
from infctl_daemon.gateway.streams.ports import FastPathStream, Subscriber
from infctl_daemon.gateway.tokenizer.checksum import crc_of
from infctl_daemon.gateway.upstream.frames import IncrementalReader
from infctl_daemon.gateway.upstream.poller import FastPath, Pieces, Poller

HIGH_WATER: Final = 256 * 1024  # about a thousand frames, so only a client that stops reading gets there
KEEP_ALIVE: Final = 15.0  # a quarter of the minute after which proxies commonly close a silent connection
PING: Final = b": ping\n"  # no blank line: a separate comment block breaks the official client
log = structlog.get_logger()


class ChoiceWriter(Subscriber):
    """Subscribes to one stream and encodes its output as one choice of the response."""

    __slots__ = (
        "_ids",
        "_pending",
        "_text",
        "_writer",
        "choice_encoder",
        "count",
        "crc",
        "fast_path",
        "finished",
        "job",
        "position",
    )  # fmt: skip

    def __init__(self, writer: ResponseWriter, choice_encoder: ChoiceEncoder, job: GenerationJob) -> None:
        self._writer = writer
        self.choice_encoder = choice_encoder
        self.job = job
        self.position = 0  # of the last frame that was built for the client
        self.crc = 0
        self.count = 0
        self.fast_path: FastPath | None = None
        self.finished: tuple[str, str | int | None] | None = None
        self._pending: tuple[list[int], str, int, int, str] | None = None
        self._ids: list[int] = []
        self._text: list[str] = []

    def on_meta(self, meta: dict[str, Any]) -> None:
        self.choice_encoder.on_meta(meta)

    def seek(self, ids: Sequence[int]) -> None:
        """Set the client's position. Call it on all choices first: each event id includes every position."""
        self.position = len(ids)
        self.crc = crc_of(ids)

    def skip(self, ids: Sequence[int], text: str) -> None:
        """Advance the encoder past tokens that the client received in an earlier response."""
        self.seek(ids)
        self.count = len(ids)
        self.choice_encoder.tokens(ids, text, b"", "")

    def tokens(self, ids: Sequence[int], text: str, position: int, crc: int, note: str) -> None:
        if self.finished is not None:
            return  # it was aborted while these tokens waited for the journal
        self.count = position
        writer = self._writer
        if writer.error is not None:
            return  # another stream failed, and this one is about to be ended
        if not writer.streaming:
            self._ids.extend(ids)
            self._text.append(text)
            return
        # merge pending tokens into one frame
        if self._pending is None:
            self._pending = (list(ids), text, position, crc, note)
        else:
            pending_ids, earlier_text, _, _, earlier_note = self._pending
            pending_ids.extend(ids)
            self._pending = (pending_ids, earlier_text + text, position, crc, note or earlier_note)
        writer.wait()

    def rewind(self) -> None:
        self.count = 0
        self._ids = []
        self._text = []

    def open_fast_path(
        self, stream: FastPathStream, frames: IncrementalReader, fast_paths: dict[int, FastPath], fd: int
    ) -> None:
        if (transport := self._writer.idle_transport()) is not None:
            SocketFastPath(fast_paths, fd, frames, stream, self, transport, self._writer.id_format)

    def frame(self, ids: Sequence[int], text: str, event_id: bytes) -> bytes:
        """Encode a frame for the fast path to send; return b"" on an error."""
        try:
            return self.choice_encoder.tokens(ids, text, event_id, "")
        except Exception as error:
            self._writer.on_error(error)
            return b""

    def passed(self, position: int, crc: int, *, has_output: bool) -> None:
        """Record that the fast path has sent everything through `position`."""
        self.position = self.count = position
        self.crc = crc
        self._writer.written += has_output

    def finish(self, reason: str, matched: str | int | None, text: str) -> None:
        self.finished = (reason, matched)
        try:
            if self._writer.streaming:
                self._writer.catch_up()
                self._writer.enqueue(self.choice_encoder.finish(reason, matched, text))
            else:
                self._text.append(text)
            self._writer.ended(self)
        except Exception as error:
            self._writer.on_error(error)

    def fail(self, error: ErrorType, message: str, code: str | None = None) -> None:
        if (error, message) == ABORTED and self._writer.encoder.shows_abort:
            self.finish("abort", None, "")  # as in SGLang, the client keeps its output, and other choices go on
        else:
            self._writer.fail(error, message, code)

    def disconnect(self) -> None:
        """Close the connection without a last frame: another gateway owns the stream."""
        self._writer.disconnect()

    def take_pending(self) -> Pieces:
        """Take the pending frame, if any, as a sequence of buffers."""
        try:
            if self._pending is not None:
                ids, text, self.position, self.crc, note = self._pending
                self._pending = None
                return (self.choice_encoder.tokens(ids, text, *self._writer.frame_end(self, note)),)
        except Exception as error:
            self._writer.on_error(error)
        return ()

    @property
    def reasoning_tokens(self) -> int:
        return 0

    def choice(self) -> dict[str, Any]:
        assert self.finished is not None
        return self.choice_encoder.choice(self._ids, "".join(self._text), *self.finished)


class ParsedChoiceWriter(ChoiceWriter):
    """A choice with reasoning or tool-call parsing. If that needs a worker, the end of the response waits for it."""

    __slots__ = ()

    @property
    def reasoning_tokens(self) -> int:
        return cast("ParsingChoiceEncoder", self.choice_encoder).reasoning_tokens

    def _is_client_stop(self, matched: str | int | None) -> bool:
        if isinstance(matched, str):
            return matched not in self._writer.batch.model_stops
        return matched in self.job.sampling.stop_token_ids and matched not in self.job.eos_ids

    def finish(self, reason: str, matched: str | int | None, text: str) -> None:
        self._writer.catch_up()
        is_cut = reason != "stop" or self._is_client_stop(matched)
        try:
            encoder = cast("ParsingChoiceEncoder", self.choice_encoder)
            parsing = encoder.close(self._ids, "".join(self._text) + text, is_cut=is_cut)
        except Exception as error:
            self._writer.on_error(error)
            return
        self._text = []
        end = partial(ChoiceWriter.finish, self, reason, matched, "")
        if parsing is None:
            end()
        else:
            self._writer.wait_for(parsing, end)


class ResponseWriter:
    """One client's response. `done` is set when it is complete, or has failed with `error`.

    It is never silent for more than `keep_alive` seconds. `asks_for_ids`: the client knows infctl's stream format.
    """

    def __init__(
        self,
        encoder: ResponseEncoder,
        batch: RequestBatch,
        keep_alive: float = KEEP_ALIVE,
        poller: Poller | None = None,
        *,
        ids: bool = True,
        asks_for_ids: bool = False,
    ) -> None:
        self.encoder = encoder
        self.streaming = batch.stream
        self.choices: list[ChoiceWriter] = []
        self.done = asyncio.Event()
        self.error: tuple[ErrorType, str] | None = None
        self.code: str | None = None  # if more specific than the error's type
        self.direct = False
        self.id_format = EVENT_ID if ids else NO_EVENT_ID
        self._ids = ids
        self.batch = batch
        self._running = 0
        self._pending_response: SseResponse | None = None  # its headers go out with the first frame
        self._response: web.StreamResponse | None = None
        self.began_ms = 0.0  # Unix time when the headers were sent; later errors go in frames
        self._transport: asyncio.Transport | None = None
        self._queued_frames: list[bytes | memoryview] = []
        self._has_pending = False
        self._wake = asyncio.Event()
        self._keep_alive = keep_alive
        self._asks_for_ids = asks_for_ids
        self.written = 0
        self._written_at_check = 0
        self.check_at = math.inf  # for a silence
        self._poller = poller or Poller()
        self._parse_tasks: set[asyncio.Future[None]] = set()

    def join(self, stream: str, job: GenerationJob) -> ChoiceWriter:
        writer_type = ChoiceWriter if self.batch.parsing is None else ParsedChoiceWriter
        choice = writer_type(self, self.encoder.choice_encoder(len(self.choices), stream, job), job)
        self.choices.append(choice)
        self._running += 1
        return choice

    def restart(self, encoder: ResponseEncoder, jobs: Sequence[tuple[str, GenerationJob]]) -> None:
        """Replace jobs that have no token yet; `jobs` pairs each with its stream's id."""
        encoder.replace(self.encoder)
        self.encoder = encoder
        for number, (stream, job) in enumerate(jobs):
            choice = self.choices[number]
            choice.job = job
            choice.choice_encoder = encoder.choice_encoder(number, stream, job)

    # called by the choices
    def flush(self) -> None:
        """Write pending output directly, unless the handler's task is responsible for it."""
        transport = self._transport
        if not self.direct or not self._has_pending or transport is None:
            return
        self._encode_pending()
        if self.error is not None:
            return
        pieces = self._queued_frames
        self._queued_frames = []
        size = 0
        for piece in pieces:
            size += len(piece)
        if not size:
            return  # an empty chunk would end the response
        self.written += 1
        if self._response is None and self._pending_response is not None:
            self._response = self._pending_response
            self.began_ms = time.time() * 1000.0
            self._poller.write(transport, (self._pending_response.begin(), b"%x\r\n" % size, *pieces, b"\r\n"), size)
            return
        self._poller.write(transport, (b"%x\r\n" % size, *pieces, b"\r\n"), size)

    def idle_transport(self) -> asyncio.Transport | None:
        """Return the client's transport if it suits a fast path: one choice and no pending output."""
        transport = self._transport
        if (
            not self.direct
            or self._has_pending
            or self._response is None
            or transport is None
            or len(self.choices) != 1
        ):
            return None
        if transport.is_closing() or transport.get_write_buffer_size():
            return None
        return transport

    def close_fast_path(self) -> None:
        """Close the fast path; required before any other write to the client."""
        if self.choices and (fast_path := self.choices[0].fast_path) is not None:
            fast_path.close()

    def frame_end(self, choice: ChoiceWriter, note: str) -> tuple[bytes, str]:
        """Return the event id and the comment for the next frame of `choice`."""
        if not self._ids:
            return b"\n", ""
        choices = self.choices
        if len(choices) == 1:
            return EVENT_ID % (choice.position, choice.crc), note
        digest = crc_of([other.crc for other in choices])
        return b"id: %s-%08x\n\n" % (".".join([str(other.position) for other in choices]).encode(), digest), note

    def wait(self) -> None:
        """Schedule pending output: in this poll batch if the socket has room, else through the handler's task."""
        if self.direct:
            if self._has_pending:
                return  # a flush is already scheduled
            transport = self._transport
            if transport is not None and transport.get_write_buffer_size() < HIGH_WATER:
                self._has_pending = True
                self._poller.flush_soon(self)
                return
            self.direct = False
        self._has_pending = True
        self._wake.set()

    def enqueue(self, frame: bytes) -> None:
        """Queue `frame` after all pending output, unless the response is done."""
        if self.done.is_set():
            return
        self.close_fast_path()
        self.direct = False
        self.catch_up()
        if self.done.is_set():
            return  # encoding the pending output failed
        self._queued_frames.append(frame)
        self._wake.set()

    def catch_up(self) -> None:
        """Encode pending output now, since each event id must count the frames before it."""
        if self._has_pending:
            self._encode_pending()

    def wait_for(self, parsing: Awaitable[None], then: Callable[[], None]) -> None:
        def on_done(done: asyncio.Future[None]) -> None:
            self._parse_tasks.discard(done)
            error = None if done.cancelled() else done.exception()
            if isinstance(error, ClientError):
                self.fail(error.error, error.message)
            elif isinstance(error, Exception):
                self.on_error(error)
            else:
                then()

        task = asyncio.ensure_future(parsing)
        self._parse_tasks.add(task)
        task.add_done_callback(on_done)

    def ended(self, choice: ChoiceWriter) -> None:
        self._running -= 1
        if self._running or self.done.is_set():
            return
        if self.streaming:
            self.enqueue(self.encoder.final_frames(self.usage()))
        self.done.set()

    def fail(self, error: ErrorType, message: str, code: str | None = None) -> None:
        if self.done.is_set():
            return
        self.error = (error, message)
        self.code = code
        if self._response is not None:
            self.catch_up()
            self.enqueue(self.encoder.error_frames(ClientError(error, message, code=code), self.usage()))
        self.done.set()
        self._wake.set()

    def on_error(self, error: Exception) -> None:
        """Fail only this response, after a bug in encoding it."""
        if self.done.is_set():
            return
        log.error("answer.failed", exc_info=error)
        self.fail(ErrorType.INTERNAL, INTERNAL_ERROR)

    def disconnect(self) -> None:
        """Abort the connection, so that the client reconnects."""
        if self.done.is_set():
            return
        self.error = (ErrorType.UNAVAILABLE, "another gateway took over this request")
        self.close_fast_path()
        self.direct = self._has_pending = False
        self._queued_frames.clear()
        if self._response is not None and self._transport is not None:
            self._transport.abort()
        self.done.set()
        self._wake.set()

    # called by the handler
    def expect(self, response: SseResponse) -> None:
        """Allow the first frame to be written directly, with the headers of `response`."""
        self._pending_response = response
        self._transport = response.transport
        self.direct = not self._has_pending and not self._queued_frames

    def release(self) -> None:
        """Stop writing, since the connection may be reused for another response."""
        self.close_fast_path()
        self.direct = False

    async def wait_for_output(self, seconds: float) -> None:
        """Wait up to `seconds` for work for the handler."""
        timer = asyncio.get_running_loop().call_later(seconds, self._wake.set)  # usual case: avoid TimeoutError
        try:
            await self._wake.wait()
        finally:
            timer.cancel()

    async def begin(self, request: web.Request, response: web.StreamResponse) -> None:
        """Send the headers unless the first frame did, and start writing frames directly."""
        if self._response is not None:
            return
        await response.prepare(request)
        await response.write(b"")
        transport = request.transport
        # direct writes use chunked encoding, which needs HTTP/1.1; otherwise the handler's task writes
        if transport is not None and request.version >= (1, 1):
            self._transport = transport
            self.direct = not self._has_pending and not self._queued_frames
        self._response = response
        self.began_ms = time.time() * 1000.0

    async def follow(self) -> None:
        """Send what could not be written directly, then resume direct writes, until the response ends."""
        response = self._response
        assert response is not None
        self.check_at = min(self.check_at, asyncio.get_running_loop().time() + self._keep_alive / 2)
        self._written_at_check = self.written
        while True:
            while self._has_pending or self._queued_frames:
                self._encode_pending()
                frames = b"".join(self._queued_frames)
                self._queued_frames = []
                self.written += bool(frames)
                await response.write(frames)
            if self.done.is_set():
                return
            self.direct = self._transport is not None
            self._wake.clear()
            try:
                async with asyncio.timeout_at(self.check_at):
                    await self._wake.wait()
            except TimeoutError:
                self._end_silence()

    def _end_silence(self) -> None:
        """Queue a keep-alive if nothing was sent since the last check, which is half of the longest silence ago."""
        if self.choices and (fast_path := self.choices[0].fast_path) is not None:
            fast_path.sync()
        if self.written == self._written_at_check and not self.done.is_set():
            self.close_fast_path()
            self.catch_up()
            running = (number for number, choice in enumerate(self.choices) if choice.finished is None)
            event = self.encoder.keep_alive(next(running, 0), asks_for_ids=self._asks_for_ids)
            self.enqueue(event or (PING if self._ids else BLANK))
            self._written_at_check += 1  # the keep-alive itself
        else:
            self._written_at_check = self.written
        self.check_at = asyncio.get_running_loop().time() + self._keep_alive / 2

    def _encode_pending(self) -> None:
        self._has_pending = False
        earlier_error = self.error
        for choice in self.choices:
            pieces = choice.take_pending()
            if self.error is not earlier_error:
                return  # encoding failed, and nothing may follow the error
            self._queued_frames += pieces

    def usage(self) -> Usage:
        """Return the usage: each prompt once, however many choices it has, and every generated token."""
        prompts = [choice.job for choice in self.choices[:: self.batch.per_prompt]]
        prompt = sum(job.prompt_tokens for job in prompts)
        completion = sum(choice.count for choice in self.choices)
        reasoning = sum(choice.reasoning_tokens for choice in self.choices)
        recomputed = sum(choice.job.recomputed for choice in self.choices)
        usage = Usage.of(prompt, completion, sum(job.cached for job in prompts), reasoning, recomputed)
        if media_tokens := prompts[0].media_tokens:  # a chat has only one prompt
            usage.prompt_tokens_details = PromptDetails(usage.cached_tokens, **media_tokens)
        return usage

    def body(self) -> Any:
        """Return the body of a non-streaming response."""
        return self.encoder.body(
            [self._encode_choice(i, choice) for i, choice in enumerate(self._select_best())], self.usage()
        )

    def _encode_choice(self, number: int, choice: ChoiceWriter) -> dict[str, Any]:
        body = choice.choice()
        return {**body, "index": number} if "index" in body else body

    def _select_best(self) -> list[ChoiceWriter]:
        per_prompt = self.batch.per_prompt
        keep = self.batch.keep
        if keep == per_prompt:
            return self.choices
        chosen: list[ChoiceWriter] = []
        for first in range(0, len(self.choices), per_prompt):
            chosen += sorted(self.choices[first : first + per_prompt], key=_likelihood, reverse=True)[:keep]
        return chosen


def _likelihood(choice: ChoiceWriter) -> float:
    return choice.job.logprobs.mean() if choice.job.logprobs is not None else 0.0
