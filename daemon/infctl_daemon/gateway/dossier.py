"""What a gateway knows of a stream beyond its record in the store: positions, budgets, attempts. No token and no text.

Of streams that ended a moment ago the last ones are kept.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from infctl.domain.request import TERMINAL
from infctl.store.stamp import text_of

if TYPE_CHECKING:
    from infctl_daemon.gateway.history import Tried
    from infctl_daemon.gateway.stream import Stream

MOST_ENDED = 1024


class Dossiers:
    """Of streams that ended here; the oldest goes first."""

    def __init__(self) -> None:
        self._ended: dict[str, dict[str, Any]] = {}

    def keep(self, stream: Stream) -> None:
        self._ended.pop(stream.id, None)
        self._ended[stream.id] = dossier(stream)
        if len(self._ended) > MOST_ENDED:
            del self._ended[next(iter(self._ended))]

    def find(self, named: str) -> list[dict[str, Any]]:
        """Of one stream, or of every answer of one request."""
        if (one := self._ended.get(named)) is not None:
            return [one]
        return [told for sid, told in sorted(self._ended.items()) if sid[:-2] == named]


def dossier(stream: Stream) -> dict[str, Any]:
    """`received` are tokens that engines sent, `committed` those that belong to the answer, `shown` those that its
    readers may know; `written` says for each reader how many were given to its connection.
    """
    state, job, attempt = stream.state, stream.job, stream.attempt
    now = stream.core.now()
    over = state.phase in TERMINAL
    return {
        "stream": stream.id,
        "state": state.phase.value,
        "owned": state.owned,
        "term": state.epoch.term,
        "attempt": state.epoch.attempt,
        "priority": stream.caller.wishes.priority.value,
        "most_tokens": job.sampling.max_new,
        "received": attempt.base + attempt.received if attempt else state.committed,
        "committed": state.committed,
        "shown": stream.shown,
        "written": [part.position for part in stream.parts],
        "journalled": stream.core.ledger.upto(stream),
        "migrations": state.migrations,
        "migration_limit": state.migration_limit,
        "recomputed_tokens": job.recomputed,
        "dropped_tokens": stream.dropped,
        "lost": state.lost,
        "finish_reason": stream.finish_reason,
        "error": stream.why_failed,
        "deadline_left_ms": None if over else _ms(state.deadline - now),
        "grace_left_ms": _ms(state.grace_until - now) if state.detached and not over else None,
        "attempts": _attempts(stream),
        "attempts_forgotten": stream.history.forgotten,
    }


def _attempts(stream: Stream) -> list[dict[str, Any]]:
    tried = list(stream.history.tried)
    ends = [one.start for one in tried[1:]] + [stream.state.committed]
    return [_attempt(one, end) for one, end in zip(tried, ends, strict=True)]


def _attempt(one: Tried, end: int) -> dict[str, Any]:
    return {
        "term": one.epoch.term,
        "attempt": one.epoch.attempt,
        "group": one.group,
        "launch": one.launch,
        "node": one.node,
        "began_at": text_of(one.began_ms),
        "start": one.start,
        "tokens": end - one.start,
        "silence_ms": None if one.silence is None else _ms(one.silence),
        "left": one.left,
    }


def _ms(seconds: float) -> float:
    return round(max(0.0, seconds) * 1000.0, 1)
