"""Circuit breakers for live workers that keep failing: the circuit opens, then one request tests the worker.

A worker with an open circuit is still the last resort. The rules are in `domain.routing.circuit_breaker`.
"""

from __future__ import annotations

from collections.abc import Callable, Set

import structlog

from infctl.domain.request.events import Break
from infctl.domain.routing.circuit_breaker import UNRELATED_SECONDS, CircuitBreaker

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
        self._breakers: dict[str, CircuitBreaker] = {}

    def open_circuits(self) -> Set[str]:
        """Return the launches whose circuit is open."""
        if not self._breakers:
            return frozenset()
        now = self._now()
        return {launch for launch, breaker in self._breakers.items() if not breaker.allows(now)}

    def has_failed(self, launch: str) -> bool:
        """Return whether the launch has failed or refused a request lately, and completed none since."""
        return launch in self._breakers and self._now() - self._breakers[launch].at <= UNRELATED_SECONDS

    def on_failure(self, launch: str, kind: Break, why: str) -> None:
        if kind not in FAILURES:
            return
        now = self._now()
        for other in [other for other, breaker in self._breakers.items() if breaker.forgotten(now)]:
            del self._breakers[other]  # it may have gone without a notice
        before = self._breakers.get(launch, CircuitBreaker())
        after = self._breakers[launch] = before.failed(now)
        if after.rests > before.rests:
            self._counters["breaker_opened"] += 1
            seconds = after.closed_until - now
            log.warning("worker.rests", launch=launch, failures=after.failures, seconds=round(seconds, 1), why=why)

    def sent(self, launch: str) -> None:
        if (breaker := self._breakers.get(launch)) is not None:
            self._breakers[launch] = breaker.sent(self._now())

    def first_token(self, launch: str) -> None:
        if (breaker := self._breakers.get(launch)) is not None:
            self._breakers[launch] = breaker.after_first_token()

    def succeeded(self, launch: str) -> None:
        """Reset the breaker, after a complete response or the end of the launch."""
        self._breakers.pop(launch, None)

    def stats(self) -> dict[str, int]:
        """Return how many times in a row each circuit has opened."""
        return {launch: breaker.rests for launch, breaker in self._breakers.items() if breaker.rests}
