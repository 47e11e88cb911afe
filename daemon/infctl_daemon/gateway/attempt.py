"""Between a connection to an engine and the stream that it is for: frames and ends become the stream's events."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from infctl.domain import request_events as ev
from infctl.domain.ids import Epoch
from infctl.domain.model import Contract
from infctl.domain.request_events import Break
from infctl_daemon.gateway.breaks import of_abort, of_end, report
from infctl_daemon.gateway.errors import first_line
from infctl_daemon.gateway.frames import UNENDED, Frame
from infctl_daemon.gateway.lane import Lane
from infctl_daemon.gateway.prefill_half import PrefillHalf
from infctl_daemon.gateway.upstream import End, Upstream

if TYPE_CHECKING:
    from infctl_daemon.gateway.core import Core
    from infctl_daemon.gateway.stream import Stream


class Attempt:
    """One try on one launch: feeds the stream with what the engine says, stamped with its epoch and launch.

    On a pair that is the decode half; `prefill` is the other one.
    """

    __slots__ = ("_closed", "_ended_well", "_heard", "_hears", "base", "core", "epoch", "launch", "prefill", "silent",
                 "stream", "upstream")  # fmt: skip

    def __init__(
        self,
        core: Core,
        stream: Stream,
        epoch: Epoch,
        launch: str,
        base: int,
        head: bytes,
        body: bytes,
        vocab_size: int,
    ) -> None:
        self.core = core
        self._heard = core.heard
        self.stream = stream
        self.epoch = epoch
        self.launch = launch
        self.base = base
        self.prefill: PrefillHalf | None = None
        self.silent = True  # no token came yet
        self._closed = False
        self._ended_well = False
        self._hears = (stream.shows_meta and stream.contract is Contract.NONE) or stream.job.logprobs is not None
        self.upstream = Upstream(self, head, body, vocab_size, keep_meta=self._hears)

    def on_frame(self, frame: Frame) -> None:
        now = self._heard.frame(self.launch)
        stream = self.stream
        meta = frame.meta
        if (meta is UNENDED or (meta is not None and meta.finish_reason is None)) and not self._hears:
            if ids := frame.ids:
                start = self.base + frame.start
                if not stream.grow(self.epoch, self.launch, start, frame):
                    stream._frame_ids = ids
                    stream.feed(ev.TokensArrived(self.epoch, self.launch, start, len(ids)))
                stream.heard_at = now
            return
        if meta is not None and meta.finish_reason is not None and meta.finish_reason.get("type") == "abort":
            # its ids are not to be trusted: SGLang fills in a 0 where a prompt was refused
            self._finished(meta.finish_reason)
            return
        ids = frame.ids
        if self._hears:
            told = self.upstream.frames.last_meta
            stream.hear(told)
            if (known := stream.job.logprobs) is not None:
                known.hear(told, frame.start, ids)
        if ids:
            stream._frame_ids = ids
            stream.feed(ev.TokensArrived(self.epoch, self.launch, self.base + frame.start, len(ids)))
            stream.heard_at = now
        if frame.error is not None:
            self._broken(Break.ERROR_FRAME, first_line(str(frame.error.get("message", frame.error))))
            return
        if meta is not None and meta.finish_reason is not None and not self._closed:
            self._finished(meta.finish_reason)

    def on_calm(self, lanes: dict[int, Lane], number: int) -> None:
        frames = self.upstream.frames
        if frames.goes_on and frames.count and not self._closed:
            self.stream.open_lane(self, lanes, number)

    @property
    def received(self) -> int:
        """Tokens that the engine has sent."""
        stream = self.stream
        if stream.lane is not None and stream.attempt is self:
            return len(stream.tokens) - self.base
        return self.upstream.frames.count

    def _finished(self, reason: dict[str, Any]) -> None:
        kind = reason.get("type")
        if kind == "abort":
            self._broken(*of_abort(reason))
            return
        total = self.base + self.upstream.frames.count
        matched = reason.get("matched")
        self.stream._matched = matched if isinstance(matched, str | int) else None
        self._ended_well = True
        self._release()
        self.core.breakers.worked(self.launch)
        self.stream.feed(ev.AttemptFinished(self.epoch, self.launch, str(kind), total))

    def on_end(self, end: End) -> None:
        if end.bug:
            self.stream.feed(ev.GatewayFailed(end.why))
        else:
            self._broken(*of_end(end))

    def _broken(self, kind: Break, why: str) -> None:
        if self._closed:
            return
        if kind is Break.OVERLOADED and self.silent:
            self.core.admission.refused_by(self.launch)  # before the next one is called to its place
        self._release()
        report(self.core, self.stream, self.epoch, self.launch, kind, why)

    def _release(self) -> None:
        if not self._closed:
            self._closed = True
            self.stream.close_lane()
            self.core.attempt_ended(self)

    def close(self) -> None:
        """End the connection; nothing of this attempt reaches the stream any more."""
        self._release()
        self.upstream.close(gently=self._ended_well)
        if self.prefill is not None:
            self.prefill.close()
            self.prefill = None  # it knows us, too: both would stay until garbage is looked for

    @property
    def launches(self) -> tuple[str, ...]:
        """Those that it needs now."""
        first = self.prefill
        return (self.launch,) if first is None or not first.open else (self.launch, first.launch)
