"""Circuit breakers for live workers that keep failing: the circuit opens, then one request tests the worker.

A worker with an open circuit is still the last resort. The rules are in `domain.routing.health.circuit_breaker`.
"""

import structlog

from infctl.domain.request.events import Break
from infctl.domain.routing.health.circuit_breaker import UNRELATED_SECONDS, CircuitBreaker
from infctl_daemon.gateway.routing.launch_health import HEALTHY
from infctl_daemon.gateway.routing.table import RoutingTable

log = structlog.get_logger()
# bad requests and bad keys are not the worker's failures
FAILURES = frozenset(
    {Break.REFUSED, Break.EOF, Break.RESET, Break.ENGINE_FAILED, Break.GAP, Break.OVERLOADED, Break.ABORTED}
)


class CircuitBreakers:
    """Updates the breaker in each launch's health record."""

    def __init__(self, table: RoutingTable, counters: dict[str, int]) -> None:
        self._table = table
        self._counters = counters

    def _breaker_of(self, launch: str) -> CircuitBreaker:
        breaker = self._table.health_of(launch).breaker
        return HEALTHY.breaker if breaker.forgotten(self._table.now()) else breaker

    def has_failed(self, launch: str) -> bool:
        """Return whether the launch has failed or refused a request lately, and completed none since."""
        return self._table.now() - self._breaker_of(launch).at <= UNRELATED_SECONDS

    def on_failure(self, launch: str, kind: Break, why: str) -> None:
        if kind not in FAILURES:
            return
        now = self._table.now()
        before = self._breaker_of(launch)
        after = before.failed(now)
        self._table.set_breaker(launch, after)
        if after.rests > before.rests:
            self._counters["breaker_opened"] += 1
            seconds = after.closed_until - now
            log.warning("worker.rests", launch=launch, failures=after.failures, seconds=round(seconds, 1), why=why)

    def sent(self, launch: str) -> None:
        self._table.set_breaker(launch, self._breaker_of(launch).sent(self._table.now()))

    def first_token(self, launch: str) -> None:
        self._close(launch, self._breaker_of(launch).after_first_token())

    def succeeded(self, launch: str) -> None:
        """Reset the breaker after a complete response."""
        self._close(launch, HEALTHY.breaker)

    def _close(self, launch: str, breaker: CircuitBreaker) -> None:
        """Workers often fail for the same cause. The first to recover must not get all the requests that waited."""
        was_open = self._breaker_of(launch).on_trial
        self._table.set_breaker(launch, breaker)
        if was_open:
            now = self._table.now()
            for other, health in self._table.health().items():
                self._table.set_breaker(other, health.breaker.end_open_period(now))

    def stats(self) -> dict[str, int]:
        """Return how many times in a row each circuit has opened."""
        return {launch: rests for launch in self._table.health() if (rests := self._breaker_of(launch).rests)}
