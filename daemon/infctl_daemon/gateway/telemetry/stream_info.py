"""Stream details for operators: positions, budgets and attempts, but no tokens or text."""

from typing import Any

import msgspec

from infctl.domain.ids import request_of
from infctl.domain.request.machine import TERMINAL
from infctl.store.stamp import text_of
from infctl_daemon.gateway.journal.token_log import TokenLog
from infctl_daemon.gateway.streams.history import AttemptRecord
from infctl_daemon.gateway.streams.registry import StreamObserver
from infctl_daemon.gateway.streams.stream import Stream

MAX_ENDED = 1024  # about as many as one process runs at once


class StreamInfoCache(StreamObserver):
    """Retains the details of recently ended streams, evicting the oldest first."""

    def __init__(self, token_log: TokenLog) -> None:
        self._token_log = token_log
        self._ended: dict[str, dict[str, Any]] = {}

    def closed(self, stream: Stream) -> None:
        self._ended.pop(stream.id, None)
        self._ended[stream.id] = self.describe(stream)
        if len(self._ended) > MAX_ENDED:
            del self._ended[next(iter(self._ended))]

    def describe(self, stream: Stream) -> dict[str, Any]:
        return _describe(stream, self._token_log.upto(stream))

    def find(self, target_id: str) -> list[dict[str, Any]]:
        """Return the details of one stream, or of all streams of a request."""
        if (details := self._ended.get(target_id)) is not None:
            return [details]
        return [info for stream_id, info in sorted(self._ended.items()) if request_of(stream_id) == target_id]


def _describe(stream: Stream, journalled: int | None) -> dict[str, Any]:
    """Describe a stream.

    Tokens are `received` from engines, `committed` to the output, `shown` (released) to subscribers, and `written` to
    each connection.
    """
    state = stream.state
    job = stream.job
    attempt = stream.attempt
    now = stream.context.now()
    has_ended = state.phase in TERMINAL
    return {
        "stream": stream.id,
        "state": state.phase.value,
        "owned": state.owned,
        "term": state.epoch.term,
        "attempt": state.epoch.attempt,
        "priority": stream.caller.options.priority.value,
        "most_tokens": job.sampling.max_new,
        "received": attempt.base + attempt.received if attempt else state.committed,
        "committed": state.committed,
        "shown": stream.released_tokens,
        "written": [subscriber.position for subscriber in stream.subscribers],
        "journalled": journalled,
        "migrations": state.migrations,
        "migration_limit": state.migration_limit,
        "recomputed_tokens": job.recomputed,
        "dropped_tokens": stream.dropped,
        "lost": state.lost,
        "preparation": msgspec.to_builtins(stream.preparation.to_record()) if stream.preparation else None,
        "finish_reason": stream.finish_reason,
        "error": stream.why_failed,
        "deadline_left_ms": None if has_ended or state.no_progress else _ms(state.deadline - now),
        "grace_left_ms": _ms(state.grace_until - now) if state.detached and not has_ended else None,
        "attempts": _describe_attempts(stream),
        "attempts_forgotten": stream.history.forgotten,
    }


def _describe_attempts(stream: Stream) -> list[dict[str, Any]]:
    attempts = list(stream.history.attempts)
    if not attempts:
        return []
    ends = [attempt.start for attempt in attempts[1:]] + [stream.state.committed]
    return [_describe_attempt(attempt, end) for attempt, end in zip(attempts, ends, strict=True)]


def _describe_attempt(attempt: AttemptRecord, end: int) -> dict[str, Any]:
    return {
        "term": attempt.epoch.term,
        "attempt": attempt.epoch.attempt,
        "group": attempt.group,
        "launch": attempt.launch,
        "node": attempt.node,
        "began_at": text_of(attempt.began_ms),
        "start": attempt.start,
        "tokens": end - attempt.start,
        "silence_ms": None if attempt.silence is None else _ms(attempt.silence),
        "left": attempt.left,
    }


def _ms(seconds: float) -> float:
    return round(max(0.0, seconds) * 1000.0, 1)
