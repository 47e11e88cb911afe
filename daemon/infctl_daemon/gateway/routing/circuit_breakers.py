"""Circuit breakers for live workers that keep failing: the circuit opens, then one request tests the worker.

A worker with an open circuit is still the last resort. The rules are in `domain.routing.circuit_breaker`.
"""

from __future__ import annotations

from collections.abc import Callable, Set

import structlog

from infctl.domain.request.events import Break
from infctl.domain.routing.circuit_breaker import APART, CircuitBreaker

log = structlog.get_logger()
# bad requests and bad keys are not the worker's failures
FAILURES = frozenset(
    {Break.REFUSED, Break.EOF, Break.RESET, Break.ENGINE_FAILED, Break.GAP, Break.OVERLOADED, Break.ABORTED}
)


class CircuitBreakers:
    """Tracks only launches that failed recently."""

    def __init__(self, now: Callable[[], float], counters: dict[str, int]) -> None:
        self._now = now
        self._counters = counters
        self._known: dict[str, CircuitBreaker] = {}

    def open_circuits(self) -> Set[str]:
        """Return the launches whose circuit is open."""
        if not self._known:
            return frozenset()
        now = self._now()
        return {launch for launch, breaker in self._known.items() if not breaker.allows(now)}

    def has_failed(self, launch: str) -> bool:
        """Return whether the launch has failed or refused a request lately, and completed none since."""
        return launch in self._known and self._now() - self._known[launch].at <= APART

    def on_failure(self, launch: str, kind: Break, why: str) -> None:
        if kind not in FAILURES:
            return
        now = self._now()
        for other in [other for other, breaker in self._known.items() if breaker.forgotten(now)]:
            del self._known[other]  # it may have gone without a notice
        before = self._known.get(launch, CircuitBreaker())
        after = self._known[launch] = before.failed(now)
        if after.rests > before.rests:
            self._counters["breaker_opened"] += 1
            seconds = after.closed_until - now
            log.warning("worker.rests", launch=launch, failures=after.failures, seconds=round(seconds, 1), why=why)

    def sent(self, launch: str) -> None:
        if (breaker := self._known.get(launch)) is not None:
            self._known[launch] = breaker.sent(self._now())

    def first_token(self, launch: str) -> None:
        if (breaker := self._known.get(launch)) is not None:
            self._known[launch] = breaker.spoke()

    def succeeded(self, launch: str) -> None:
        """Reset the breaker, after a complete response or the end of the launch."""
        self._known.pop(launch, None)

    def stats(self) -> dict[str, int]:
        """Return how many times in a row each circuit has opened."""
        return {launch: breaker.rests for launch, breaker in self._known.items() if breaker.rests}
