"""Turns the frames and the end of a connection to an engine into events of its stream.

Invariant: a replay that carries state passes on no token before each of its workers has confirmed restoring that state.
On a pair, a first token or a completion that does not match the transfer fails the attempt.
"""

import time
from typing import Any, ClassVar, Protocol

from infctl.domain.ids import Epoch
from infctl.domain.model import CONTINUED
from infctl.domain.request import events as ev
from infctl.domain.request.events import Break
from infctl_daemon.gateway.errors import engine_message, first_line
from infctl_daemon.gateway.request.media import MEDIA_FIELDS
from infctl_daemon.gateway.streams.ports import Placement
from infctl_daemon.gateway.streams.stream import Stream
from infctl_daemon.gateway.streams.transfer import mismatch
from infctl_daemon.gateway.upstream.connection import ConnectionEnd, EngineConnection
from infctl_daemon.gateway.upstream.frames import Frame, FrameMeta, FrameReader, IncrementalReader
from infctl_daemon.gateway.upstream.last_seen import LastSeen
from infctl_daemon.gateway.upstream.poller import FastPath
from infctl_engine.protocol import MEDIA_KINDS, PARSED_DIFFERENTLY, PARSER_FAILED


class FailureSink(Protocol):
    """Receives the outcome of an attempt on a launch, and passes failures on to the stream."""

    def attempt_failed(self, attempt: Attempt, launch: str, kind: Break, why: str) -> None: ...

    def attempt_succeeded(self, launch: str) -> None: ...

    def queue_full(self, launch: str) -> None: ...

    def bad_receipt(self, launch: str, why: str) -> None: ...

    def transfer_ended(self, prefill: str, decode: str, outcome: str) -> None: ...


class AttemptEvents(Protocol):
    """Tracks which attempts depend on which launch."""

    def attempt_ended(self, attempt: Attempt) -> None: ...

    def leave(self, launch: str, attempt: Attempt) -> None: ...

    def first_token(self, stream: Stream) -> None: ...


class Attempt:
    """One try on one launch; its events carry its epoch and launch. On a pair, this is the decode half."""

    __slots__ = ("__weakref__", "_carried", "_closed", "_finished_cleanly", "_held_frames", "_unconfirmed",
                 "_wants_meta", "base",
                 "epoch", "events", "failures", "last_seen", "launch", "placement", "prefill", "silent", "stream",
                 "upstream")  # fmt: skip
    connection_type: ClassVar[type[EngineConnection]] = EngineConnection

    def __init__(
        self,
        stream: Stream,
        epoch: Epoch,
        placement: Placement,
        request: bytes,
        frames: FrameReader,
        events: AttemptEvents,
        failures: FailureSink,
        last_seen: LastSeen,
    ) -> None:
        self.stream = stream
        self.epoch = epoch
        self.placement = placement
        self.launch = placement.launch
        self.base = len(stream.tokens)
        self.events = events
        self.failures = failures
        self.last_seen = last_seen
        self.prefill: PrefillAttempt | None = None
        self.silent = True
        self._closed = False
        self._finished_cleanly = False
        self._carried = 0
        self._unconfirmed: set[str] = set()  # launches whose receipt is outstanding
        self._held_frames: list[Frame] = []  # frames that wait for the prefill worker's receipt
        self._wants_meta = wants_meta(stream)
        self.upstream = self.connection_type(self, request, frames)

    @property
    def launches(self) -> tuple[str, ...]:
        """The launches that it depends on now."""
        prefill = self.prefill
        return (self.launch,) if prefill is None or not prefill.open else (self.launch, prefill.launch)

    @property
    def received(self) -> int:
        """The number of tokens that the engine has sent."""
        return self.upstream.frames.count

    def has_connected(self, launch: str) -> bool:
        """Check whether the connection to this launch was ever open, so that it may have received the request."""
        if self.prefill is not None and self.prefill.launch == launch:
            return self.prefill.upstream.has_connected
        return self.upstream.has_connected

    def expect_receipts(self, carried: int, launches: set[str]) -> None:
        """Require each launch to confirm that it has restored the state of `carried` tokens."""
        self._carried = carried
        self._unconfirmed = launches

    def check_receipt(self, launch: str, frame: Frame) -> str:
        """Take the launch's receipt from a frame, if one is outstanding. Return what is wrong with it, or ""."""
        if launch not in self._unconfirmed:
            return ""
        receipt = frame.meta.infctl_ack if frame.meta is not None else None
        if isinstance(receipt, list) and receipt[:1] == [self._carried]:
            self._unconfirmed.remove(launch)
            return ""
        why = f"the engine plugin's receipt for {self._carried} tokens is {'wrong' if receipt else 'missing'}"
        self.failures.bad_receipt(launch, why)
        return why

    def _confirm_replay(self, frame: Frame) -> bool:
        """Check the receipts before a replay's first tokens. Return whether the frame may be used now."""
        if not frame.ids and not _is_last(frame):
            return False
        if why := self.check_receipt(self.launch, frame):
            self._fail(Break.NOT_RESTORED, why)
        elif self._unconfirmed:
            self._held_frames.append(frame)
        return not self._unconfirmed

    def _check_prompt_length(self, meta: FrameMeta) -> bool:
        """Learn the length of a prompt with media from its first attempt, and fail a replay that has another.

        The engine expands media again in each attempt, and without the plugin it may also tokenise all the text again.
        """
        job = self.stream.job
        engine_tokens = meta.prompt_tokens
        if not engine_tokens or not any(map(job.request.extra.get, MEDIA_FIELDS)):
            return True
        job.media_tokens = {f"{kind}_tokens": getattr(meta, f"{kind}_tokens") or 0 for kind in MEDIA_KINDS}
        if not self.base:
            job.image_tokens = engine_tokens - len(job.prompt_ids)
        elif engine_tokens != (expected := job.prompt_tokens + self.base):
            self._fail(
                Break.NOT_RESTORED, f"the replay of a chat with media has {engine_tokens} tokens, not {expected}"
            )
            return False
        return True

    def fits_transfer(self, frame: Frame) -> bool:
        """Check a worker's report against the attempt's transfer, and fail the attempt if they differ."""
        transfer = self.placement.transfer
        if transfer is None or frame.meta is None or not (why := mismatch(transfer, self.placement.rid, frame.meta)):
            return True
        self.transfer_failed("mismatched", why)
        return False

    def transfer_failed(self, outcome: str, why: str) -> None:
        """Fail the attempt and blame the pair, because either worker may be healthy."""
        if self._closed or (transfer := self.placement.transfer) is None:
            return
        self._release()
        transfer.failed = True
        self.failures.transfer_ended(transfer.source, self.launch, outcome)
        self.failures.attempt_failed(self, self.stream.state.prefill or self.launch, Break.TRANSFER, why)

    def release_held(self) -> None:
        """Pass on the frames that came before the prefill worker's receipt."""
        frames = self._held_frames
        self._held_frames = []
        for frame in frames:
            if not self._closed:
                self.on_frame(frame)

    def classify(self, kind: Break) -> Break:
        """Return the kind of a failure. A worker that rejects a replay's state says nothing about the request."""
        return Break.NOT_RESTORED if kind is Break.ERROR_FRAME and self._unconfirmed else kind

    def on_frame(self, frame: Frame) -> None:
        now = self.last_seen.frame(self.launch)
        stream = self.stream
        ids = frame.ids
        reason = frame.meta.finish_reason if frame.meta is not None else None
        if reason is not None and reason.get("type") == "abort":
            self._fail(*_classify_abort(reason))  # its ids are not real: SGLang fills in a 0 when it refuses a prompt
            return
        first_meta = None if frame.start else frame.meta
        if first_meta is not None and not (self.fits_transfer(frame) and self._check_prompt_length(first_meta)):
            return
        if self._unconfirmed and frame.error is None and not self._confirm_replay(frame):
            return
        if frame.meta is not None and frame.meta.cached_tokens and not self.base:  # a replay has another prompt
            stream.job.record_cached(frame.meta.cached_tokens, frame.meta.cached_tokens_details)
        if self._wants_meta:
            meta = self.upstream.frames.last_meta
            stream.on_meta(meta)
            if (logprobs := stream.job.logprobs) is not None:
                logprobs.on_meta(meta, frame.start, ids)
        start = self.base + frame.start
        if frame.deltas and stream.attempt is self:
            stream.job.deltas[start:] = frame.deltas  # first, because the encoders read them for each token
        if ids:
            only_tokens = reason is None and frame.error is None and not self._wants_meta
            if not (only_tokens and stream.grow(self.epoch, self.launch, start, ids)):
                stream.feed(ev.TokensArrived(self.epoch, self.launch, start, len(ids)), ids)
            stream.last_token_at = now
        if frame.error is not None:
            self._on_error(frame.error)
        elif reason is not None and not self._closed:
            self._finish(reason)

    def _on_error(self, error: dict[str, Any]) -> None:
        kind, why = _classify_error(error)
        if error.get("type") == PARSED_DIFFERENTLY:
            kind = Break.NOT_RESTORED
        elif error.get("type") == PARSER_FAILED:
            why = f"SGLang's parser failed on the model's output ({why}); see infctl logs {self.placement.group}"
            if not self.base or self.received:
                self.stream.feed(ev.GatewayFailed(why))
                return
            kind = Break.NOT_RESTORED  # another worker has parsed the carried tokens
        self.stream.job.parsed_differently |= kind is Break.NOT_RESTORED
        self._fail(kind, why)

    def on_drained(self, fast_paths: dict[int, FastPath], fd: int) -> None:
        frames = self.upstream.frames
        if isinstance(frames, IncrementalReader) and frames.count and not (self._closed or self._wants_meta):
            self.stream.offer_fast_path(self, frames, fast_paths, fd)

    def on_end(self, end: ConnectionEnd) -> None:
        if end.bug:
            self.stream.feed(ev.GatewayFailed(end.why))
        elif not (self._held_frames and _is_last(self._held_frames[-1])):
            self._fail(*classify_end(end))

    def close(self) -> None:
        """Close the connection; nothing from this attempt reaches the stream afterwards."""
        self._release()
        self.upstream.close(gently=self._finished_cleanly)
        if self.prefill is not None:
            self.prefill.close()
            self.prefill = None  # breaks a reference cycle

    def _finish(self, reason: dict[str, Any]) -> None:
        total = self.base + self.upstream.frames.count
        matched = reason.get("matched")
        self._finished_cleanly = True
        self.stream.job.meta = self.upstream.frames.last_meta
        self._release()
        self.failures.attempt_succeeded(self.launch)
        event = ev.AttemptFinished(self.epoch, self.launch, str(reason.get("type")), total)
        self.stream.complete(event, matched if isinstance(matched, str | int) else None)

    def _fail(self, kind: Break, why: str) -> None:
        if self._closed:
            return
        if kind is Break.ENGINE_FAILED and self.silent and self.placement.transfer is not None:
            self.transfer_failed("failed", why)
            return
        if kind is Break.OVERLOADED and self.silent:
            self.failures.queue_full(self.launch)  # before a waiting request is admitted in its place
        self._release()
        self.failures.attempt_failed(self, self.launch, self.classify(kind), why)

    def _release(self) -> None:
        if not self._closed:
            self._closed = True
            self.stream.close_fast_path()
            self.events.attempt_ended(self)


class PrefillAttempt:
    """The prefill half of an attempt on a pair; `open` until its worker has responded or the attempt is over.

    Its response confirms that the KV cache has arrived. Any other end fails the attempt at once, because the decode
    worker would wait until its own timeout.
    """

    __slots__ = ("_attempt", "launch", "open", "upstream")

    def __init__(self, attempt: Attempt, launch: str, request: bytes, frames: FrameReader) -> None:
        self._attempt = attempt
        self.launch = launch
        self.open = True
        self.upstream = EngineConnection(self, request, frames)

    def on_frame(self, frame: Frame) -> None:
        attempt = self._attempt
        attempt.last_seen.frame(self.launch)
        reason = frame.meta.finish_reason if frame.meta is not None else None
        if (failure := find_failure(frame)) is not None:
            self._fail(*failure)
        elif reason is not None and not attempt.fits_transfer(frame):
            self._release()
        elif reason is not None and (why := attempt.check_receipt(self.launch, frame)):
            self._fail(Break.NOT_RESTORED, why)
        elif reason is not None and self._release():
            if (transfer := attempt.placement.transfer) is not None:
                seconds = self.upstream.frames.last_meta.get("after_prefill")  # with --enable-metrics
                transfer.done_ms = time.time() * 1000.0
                transfer.seconds = seconds if type(seconds) is float else None
            attempt.failures.transfer_ended(self.launch, attempt.launch, "completed")
            attempt.failures.attempt_succeeded(self.launch)
            attempt.stream.feed(ev.TransferDone(attempt.epoch, attempt.launch))
            attempt.release_held()

    def on_drained(self, fast_paths: object, fd: int) -> None:
        """Do nothing: this half produces no tokens."""

    def on_end(self, end: ConnectionEnd) -> None:
        if end.bug:
            self._attempt.stream.feed(ev.GatewayFailed(end.why))
        else:
            self._fail(*classify_end(end))

    def close(self) -> None:
        self.upstream.close(gently=not self._release())

    def _fail(self, kind: Break, why: str) -> None:
        attempt = self._attempt
        if not self._release():
            return
        if kind is Break.ENGINE_FAILED and attempt.silent:
            attempt.transfer_failed("failed", f"prefill: {why}")
        else:
            attempt.failures.attempt_failed(attempt, self.launch, attempt.classify(kind), f"prefill: {why}")

    def _release(self) -> bool:
        """Return whether it was still open."""
        was_open = self.open
        self.open = False
        if was_open:
            self._attempt.events.leave(self.launch, self._attempt)
        return was_open


def wants_meta(stream: Stream) -> bool:
    """Check whether the stream needs the engine's `meta_info` with every frame."""
    return (stream.shows_meta and stream.contract not in CONTINUED) or stream.job.logprobs is not None


def _is_last(frame: Frame) -> bool:
    return frame.meta is not None and frame.meta.finish_reason is not None


def find_failure(frame: Frame) -> tuple[Break, str] | None:
    """Classify the frame's error or abort, if it has one."""
    if frame.error is not None:
        return _classify_error(frame.error)
    reason = frame.meta.finish_reason if frame.meta is not None else None
    return _classify_abort(reason) if reason is not None and reason.get("type") == "abort" else None


def _classify_error(error: dict[str, Any]) -> tuple[Break, str]:
    return Break.ERROR_FRAME, first_line(str(error.get("message", error)))


def _classify_abort(reason: dict[str, Any]) -> tuple[Break, str]:
    """Classify a `finish_reason` of type abort."""
    status = reason.get("status_code")
    message = first_line(str(reason.get("message", "")))
    if status == 400:
        return Break.ERROR_FRAME, message
    if status in (429, 503):
        return Break.OVERLOADED, message
    return (Break.ABORTED if status is None else Break.ENGINE_FAILED), message


def classify_end(end: ConnectionEnd) -> tuple[Break, str]:
    """Classify a connection that ended before its request did."""
    if not end.connected:
        kind = end.connect_failure
    elif end.status in (401, 403):
        kind = Break.UNAUTHORIZED
    elif end.status == 400:
        kind = Break.ERROR_FRAME
    elif end.status in (429, 503):
        kind = Break.OVERLOADED
    elif end.status not in (0, 200):
        kind = Break.ENGINE_FAILED
    else:
        kind = Break.RESET if end.reset else Break.EOF
    return kind, engine_message(end.body) if end.body else end.why
