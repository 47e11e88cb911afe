"""Remembers the marks of unfinished requests, so that sending one again does not buy it four more crashes (ADR 23)."""

from __future__ import annotations

from infctl.domain.request.events import Condemned
from infctl_daemon.gateway.streams.stream import Stream

TTL_SECONDS = 3600.0
MAX_REQUESTS = 4096
KNOWN_POISON = Condemned("the same request was found to crash engines within the last hour")


class CrashHistory:
    def __init__(self) -> None:
        self._marks: dict[int, tuple[int, float]] = {}  # by fingerprint, with their expiry; the oldest first

    def record_end(self, stream: Stream, marks: int) -> None:
        fingerprint = _fingerprint(stream)
        self._marks.pop(fingerprint, None)
        if not stream.finish_reason:
            self._marks[fingerprint] = marks, stream.context.now() + TTL_SECONDS
        self._evict(stream.context.now())

    def find_marks(self, stream: Stream) -> int:
        self._evict(stream.context.now())
        if not self._marks:
            return 0
        marks, _ = self._marks.get(_fingerprint(stream), (0, 0.0))
        return marks

    def _evict(self, now: float) -> None:
        while self._marks:
            oldest, (_, expires_at) = next(iter(self._marks.items()))
            if expires_at > now and len(self._marks) <= MAX_REQUESTS:
                return
            del self._marks[oldest]


def is_copy(stream: Stream, original: Stream) -> bool:
    is_same_length = stream.job.prompt_tokens == original.job.prompt_tokens  # spares most of the hashing
    return is_same_length and _fingerprint(stream) == _fingerprint(original)


def _fingerprint(stream: Stream) -> int:
    """Identify a key's request, apart from its seed, which the gateway may have drawn."""
    request = stream.job.request
    sampling = {name: value for name, value in request.sampling.items() if name != "sampling_seed"}
    options = repr((sampling, request.max_new, request.extra))
    return hash((stream.caller.principal.name, request.model, options, tuple(stream.job.prompt_ids)))
