"""All that a gateway holds against one launch. Detectors write the record, and routing reads it.

Invariant: only the end of a launch is final. Every other verdict expires, or its detector tests the launch again.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from infctl.domain.model import ROUTE_CAPABILITIES, Endpoint, EndpointState
from infctl.domain.routing.health.circuit_breaker import CircuitBreaker
from infctl.domain.routing.pairs import PairState
from infctl.store.records.cluster import FaultNotice

FIRST_WITHDRAWAL_SECONDS = 60.0  # longer than a stream looks for a worker, so that it does not fail there twice
MAX_WITHDRAWAL_SECONDS = 600.0  # each new test may cost a stream a prefill and a migration


@dataclass(frozen=True, slots=True)
class LaunchHealth:
    """Times are monotonic seconds."""

    fault: FaultNotice | None = None
    has_ended: bool = False  # its daemon told us so, while etcd could not
    proven_until: float = math.inf  # finite while only our probes confirm it, and etcd does not
    quarantine: str = ""  # the reason
    is_stalled: bool = False  # the quarantine is for silence, so the launch may only be slow
    is_unreachable: bool = False  # probably by our own fault, so nobody is told
    breaker: CircuitBreaker = field(default_factory=CircuitBreaker)
    withdrawn_until: float = -math.inf  # its capabilities are not believed before then
    withdrawal_seconds: float = 0.0
    pairs: Mapping[str, PairState] = field(default_factory=dict)  # of a decode launch, by prefill launch

    def is_available(self, now: float) -> bool:
        """Return whether the launch may get work, if only as the last resort."""
        if self.fault is not None or self.has_ended or now >= self.proven_until:
            return False
        return not self.quarantine or self.is_stalled

    def apply_to(self, endpoint: Endpoint, now: float) -> Endpoint:
        """Return the endpoint as routing should see it."""
        is_last_resort = self.is_stalled or self.is_unreachable or not self.breaker.allows(now)
        if is_last_resort and endpoint.state is EndpointState.READY:
            endpoint = replace(endpoint, state=EndpointState.SUSPECT)
        if now < self.withdrawn_until:
            endpoint = replace(endpoint, capabilities=endpoint.capabilities & ROUTE_CAPABILITIES)
        if self.pairs:
            passed = frozenset(prefill for prefill, state in self.pairs.items() if state is PairState.PASSED)
            wrong = frozenset(prefill for prefill, state in self.pairs.items() if state is PairState.WRONG)
            endpoint = replace(endpoint, passed=passed, wrong=wrong)
        return endpoint

    def next_expiry(self, now: float) -> float:
        """Return when time alone will change a verdict."""
        times = self.proven_until, self.breaker.closed_until, self.withdrawn_until
        return min((at for at in times if at > now), default=math.inf)

    def withdraw_capabilities(self, now: float) -> LaunchHealth:
        """Withdraw the launch's capabilities for a while. Each withdrawal lasts twice as long as the one before."""
        seconds = min(MAX_WITHDRAWAL_SECONDS, 2 * self.withdrawal_seconds or FIRST_WITHDRAWAL_SECONDS)
        return replace(self, withdrawn_until=now + seconds, withdrawal_seconds=seconds)


HEALTHY = LaunchHealth()
