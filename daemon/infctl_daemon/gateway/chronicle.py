"""What becomes of streams whose worker is lost, as numbers and as lines of the log.

Kept true: it is told at seams only: an attempt's beginning, first token and end, and what a stream announces; a frame
costs nothing here. Lines are written after the streams of a fault have been sent on, a few in each turn of the loop.
No prompt and no answer is in them.
"""

from __future__ import annotations

import asyncio
from collections import deque
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import structlog

from infctl.domain import request_events as ev
from infctl.domain.causes import Cause, named, traits
from infctl.domain.fault_kind import cause_of
from infctl.domain.ids import request_of
from infctl.domain.request import Phase
from infctl.domain.request_events import Break, ErrorType
from infctl.store import stamp
from infctl.store.records import FaultNotice
from infctl_daemon.gateway import catalogue as of
from infctl_daemon.gateway.damage import Damages
from infctl_daemon.runtime.log import about, writes
from infctl_daemon.runtime.metrics import Book

if TYPE_CHECKING:
    from infctl_daemon.gateway.attempt import Attempt
    from infctl_daemon.gateway.core import Core
    from infctl_daemon.gateway.stream import Stream

log = structlog.get_logger()
AT_ONCE = 32  # lines in a turn of the loop
WAITING = 10_000  # lines; the oldest go first
_ACTIONS = {"stream.migrating": "replay", "stream.moving": "move", "stream.taken-over": "take-over"}
# these come by the thousand when there is too much to do, or are the client's own
_QUIET = frozenset({Break.OVERLOADED, ErrorType.OVERLOADED, ErrorType.INVALID_REQUEST, ErrorType.MODEL_NOT_FOUND})
# what is said of other breaks are an engine's own words, which may quote the request
_SAYS_WHY = frozenset({Break.FAULT, Break.FROZEN, Break.GAP})


def _is_bound(stream: Stream) -> bool:
    """No worker could have gone on with it: its client knew, or it ends the engines that run it."""
    return stream.error is not None and stream.error[0] in (ErrorType.NOT_RECOVERABLE, ErrorType.POISON)


@dataclass(frozen=True, slots=True)
class _Move:
    """A stream on its way from `launch`, since a moment of the loop's clock."""

    action: str
    launch: str
    seen: Break | None
    since: float


class Chronicle:
    """`book` holds the numbers that are fed; others read them."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self.book = Book()
        self.damages = Damages(core)
        self.tokens = 0  # of attempts that are over
        self._moves: dict[str, _Move] = {}
        self._lines: deque[tuple[str, str, dict[str, Any]]] = deque(maxlen=WAITING)

    # attempts
    def sent(self) -> None:
        self.book.count(of.ATTEMPTS)

    def spoke(self, stream: Stream) -> None:
        """The first token of an attempt."""
        if stream.state.epoch.attempt == 1 and stream.state.epoch.term == 1:
            self.book.add(of.FIRST_TOKEN, stream.waited())

    def over(self, attempt: Attempt) -> None:
        self.tokens += attempt.upstream.frames.count

    # streams
    def told(self, stream: Stream, said: ev.Announce) -> None:
        """What the stream has just announced."""
        if action := _ACTIONS.get(said.kind):
            if said.cause == Break.GAP:
                self.book.count(of.SEQUENCE_GAPS)
            seen = Break(said.cause) if said.cause else None
            self._moves.setdefault(stream.id, _Move(action, said.launch, seen, self._core.now()))
            self._say("debug" if said.cause in _QUIET else "info", stream, said, recovery_action=action)
        elif said.kind == "stream.resumed":
            self._resumed(stream, said)
        elif said.kind == "stream.failed":
            self._say("debug" if said.cause in _QUIET else "warning", stream, said, recovery_action="end")
        else:
            self._say("debug", stream, said)

    def _resumed(self, stream: Stream, said: ev.Announce) -> None:
        attempt, tried = stream.attempt, stream.history.tried
        self.book.count(of.REPLAYED, by=len(stream.job.prompt_ids) + (attempt.base if attempt else 0))
        if (move := self._moves.pop(stream.id, None)) is None:
            return
        (kind, fault), took = self._fault(move), self._core.now() - move.since
        self.book.count(of.MIGRATIONS, kind, "resumed")
        self.book.add(of.MIGRATION, took, kind)
        silence = tried[-1].silence if tried else None
        if silence is not None:
            self.book.add(of.GAP, silence, kind)
        self.damages.went_on(move.launch, fault, took if silence is None else silence, attempt.base if attempt else 0)
        told: dict[str, Any] = {} if silence is None else {"gap_ms": round(silence * 1000.0, 1)}
        if (notice := self._core.fleet.faulted(move.launch)) is not None:
            told["fault_id"] = notice.fault_id
        self._say(
            "info", stream, said, fault=fault, recovery_action=move.action, took_ms=round(took * 1000.0, 1), **told
        )

    def ended(self, stream: Stream) -> None:
        """It is not ours any more, or over."""
        state = stream.state
        if not state.owned:
            outcome = "handed-over"
        elif state.phase is Phase.FAILED and stream.error is not None:
            outcome = str(stream.error[0])
        else:
            outcome = str(state.phase).lower()
        self.book.count(of.ENDED, outcome)
        if (move := self._moves.pop(stream.id, None)) is not None:
            kind, fault = self._fault(move)
            outcome = "failed" if state.phase is Phase.FAILED and state.owned else outcome
            # what ended while it moved had nothing left to be said
            self.book.count(of.MIGRATIONS, kind, "resumed" if outcome == "completed" else outcome)
            if outcome == "completed":
                self.damages.went_on(move.launch, fault, self._core.now() - move.since, state.committed)
            elif outcome == "failed" and not _is_bound(stream):
                self.damages.ended(move.launch, fault, state.committed)
        if state.owned and _is_bound(stream):
            launch = move.launch if move is not None else stream.launch
            notice = self._core.fleet.faulted(launch)
            self.damages.bound(launch, notice.reason if notice else Cause.OTHER)

    def _fault(self, move: _Move) -> tuple[str, str]:
        """What it was that the stream moved for: the kind, and the cause."""
        if move.action == "take-over":
            return of.GATEWAY_LOST, "gateway-lost"
        notice = self._core.fleet.faulted(move.launch)
        cause = Cause.MOVED if move.action == "move" else cause_of(move.seen, notice.reason if notice else "")
        return str(traits(cause).kind), str(cause)

    # faults
    def noticed(self, notice: FaultNotice) -> None:
        """Of a launch that was in the routing table: how late we learned of it, and what was sent there meanwhile."""
        self.book.count(of.FAULTS, str(named(notice.reason)))
        self.damages.noticed(notice.launch, notice.reason, notice.at_ms, notice.fault_id)
        if notice.at_ms:
            self.book.add(of.NOTICE, max(0.0, stamp.now_ms() - notice.at_ms) / 1000.0)
            _, last = self._core.fleet.dispatched.get(notice.launch, (0, 0.0))
            self.book.add(of.LAST_REQUEST, max(0.0, last - notice.at_ms) / 1000.0)

    # lines
    def _say(self, level: str, stream: Stream, said: ev.Announce, **more: Any) -> None:
        """Which request, where it stands, and of which worker this speaks."""
        if not writes(level):
            return
        state, fleet, launch = stream.state, self._core.fleet, said.launch or stream.launch
        notice, record = (fleet.faulted(launch), fleet.record(launch)) if launch else (None, None)
        words = {
            "request_id": request_of(stream.id) or stream.id,
            "stream": stream.id,
            "term": state.epoch.term,
            "attempt": state.epoch.attempt,
            "launch": launch,
            **about(record),
            "fault_id": notice.fault_id if notice else "",
            "model_revision": stream.revision,
            "adapter": stream.job.adapter,
            "position": state.committed,
            "failure_reason": str(said.cause) or state.lost.partition(":")[0],
            "why": said.message if said.cause in _SAYS_WHY else "",
            **more,
        }
        if not self._lines:
            asyncio.get_running_loop().call_soon(self._write)
        self._lines.append(
            (level, said.kind, {word: value for word, value in words.items() if value not in ("", None)})
        )

    def _write(self) -> None:
        for _ in range(min(AT_ONCE, len(self._lines))):
            level, event, words = self._lines.popleft()
            getattr(log, level)(event, **words)
        if self._lines:
            asyncio.get_running_loop().call_soon(self._write)
