"""Workers that live and fail one request after the other: they rest, then one request tries them.

Kept true: a worker that rests is the last resort and not gone: where no other one is ready it is asked all the same.
What is decided is in `domain.breaker`.
"""

from __future__ import annotations

from collections.abc import Callable, Set

import structlog

from infctl.domain.breaker import Breaker
from infctl.domain.request_events import Break

log = structlog.get_logger()
# what is wrong with the request, with its key, or only with the number of others there is no failure of the worker
FAILURES = frozenset({Break.REFUSED, Break.EOF, Break.RESET, Break.ENGINE_FAILED, Break.GAP})


class Breakers:
    """Holds only launches that failed lately."""

    def __init__(self, now: Callable[[], float], counters: dict[str, int]) -> None:
        self._now = now
        self._counters = counters
        self._known: dict[str, Breaker] = {}

    def resting(self) -> Set[str]:
        """Launches that are asked only where no other one is ready."""
        if not self._known:
            return frozenset()
        now = self._now()
        return {launch for launch, known in self._known.items() if not known.allows(now)}

    def broke(self, launch: str, kind: Break, why: str) -> None:
        if kind not in FAILURES:
            return
        now = self._now()
        for other in [one for one, known in self._known.items() if known.forgotten(now)]:
            del self._known[other]  # it may be gone without a notice, and nobody would name it again
        before = self._known.get(launch, Breaker())
        after = self._known[launch] = before.failed(now)
        if after.rests > before.rests:
            self._counters["breaker_opened"] += 1
            seconds = after.closed_until - now
            log.warning("worker.rests", launch=launch, failures=after.failures, seconds=round(seconds, 1), why=why)

    def sent(self, launch: str) -> None:
        if (known := self._known.get(launch)) is not None:
            self._known[launch] = known.sent(self._now())

    def spoke(self, launch: str) -> None:
        if (known := self._known.get(launch)) is not None:
            self._known[launch] = known.spoke()

    def worked(self, launch: str) -> None:
        """It gave a whole answer; or it is gone."""
        self._known.pop(launch, None)

    def stats(self) -> dict[str, int]:
        """How often in a row each one was sent to rest."""
        return {launch: known.rests for launch, known in self._known.items() if known.rests}
