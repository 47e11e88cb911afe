"""The prefill half of an attempt on a pair: it computes the prompt, the decode half says the tokens.

Kept true: both get the same request in the same breath, under a room that no other attempt has; the answer of this half
is awaited, for it says that the cache has arrived; any other end of it ends the attempt at once, because the decode
worker would wait for as long as its own limit.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from infctl.domain import request_events as ev
from infctl.domain.ids import room_of
from infctl.domain.request_events import Break
from infctl.domain.trace_context import TraceParent
from infctl.store.records import EndpointRecord
from infctl_daemon.gateway.breaks import of_abort, of_end, report
from infctl_daemon.gateway.engine_request import address, request_head
from infctl_daemon.gateway.errors import first_line
from infctl_daemon.gateway.frames import Frame
from infctl_daemon.gateway.upstream import End, Upstream

if TYPE_CHECKING:
    from infctl_daemon.gateway.attempt import Attempt

NOT_BY_PAIRS = "log probabilities of the prompt are not given by prefill/decode pairs"


def meeting(prefill: EndpointRecord, rid: str) -> dict[str, Any]:
    """What both halves are told of where they meet."""
    return {
        "bootstrap_host": urlsplit(prefill.url).hostname,
        "bootstrap_port": prefill.bootstrap_port,
        "bootstrap_room": room_of(rid),
    }


class PrefillHalf:
    """`open` until its worker has answered, or the attempt is over."""

    __slots__ = ("_attempt", "_upstream", "launch", "open")

    def __init__(self, attempt: Attempt, worker: EndpointRecord, body: bytes, trace: TraceParent | None = None) -> None:
        """Sends the request; every outcome is told to the attempt's stream."""
        self._attempt = attempt
        self.launch = worker.launch
        self.open = True
        core, (host, port) = attempt.core, address(worker.url)
        head = request_head(f"{host}:{port}", "/generate", core.fleet.api_key(worker.launch), len(body), trace)
        self._upstream = Upstream(self, head, body, worker.vocab_size)
        core.joins(worker.launch, attempt)
        self._upstream.start(host, port, core.tls_for(worker.url))

    def on_frame(self, frame: Frame) -> None:
        attempt = self._attempt
        attempt.core.heard.frame(self.launch)
        if frame.error is not None:
            self._broken(Break.ERROR_FRAME, first_line(str(frame.error.get("message", frame.error))))
            return
        reason = frame.meta.finish_reason if frame.meta is not None else None
        if reason is None:
            return
        if reason.get("type") == "abort":
            self._broken(*of_abort(reason))
        elif self._ends():
            attempt.core.breakers.worked(self.launch)
            attempt.stream.feed(ev.TransferDone(attempt.epoch, attempt.launch))

    def on_calm(self, lanes: object, number: int) -> None:
        """It has no tokens for anybody."""

    def on_end(self, end: End) -> None:
        if end.bug:
            self._attempt.stream.feed(ev.GatewayFailed(end.why))
        else:
            self._broken(*of_end(end))

    def _broken(self, kind: Break, why: str) -> None:
        if self._ends():
            attempt = self._attempt
            report(attempt.core, attempt.stream, attempt.epoch, self.launch, kind, f"prefill: {why}")

    def _ends(self) -> bool:
        """False where it had ended before."""
        was, self.open = self.open, False
        if was:
            self._attempt.core.leaves(self.launch, self._attempt)
        return was

    def close(self) -> None:
        """The attempt is over."""
        self._upstream.close(gently=not self._ends())
