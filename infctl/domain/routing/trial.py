"""How gateways gather evidence about a template on trial: its share of requests, and probes where those are few."""

from collections.abc import Mapping, Sequence

from infctl.domain.model import Endpoint, Role
from infctl.domain.routing.policies import Policy
from infctl.domain.routing.policies.cache_aware import ASSUMED_RATE, Prompt

# Requests that the new groups may be ahead of their share. With this slack, chance seldom costs a cache hit.
MAX_LEAD = 20.0
MOVING_SHARE = 0.25  # of the time that a new group may spend on prefilling the prompts that were moved to it
MIN_SAMPLES = 5  # answers in a minute by which a group can be judged
SAMPLES_AFTER_FAILURE = 20  # enough for `MIN_FAILURES` at `FAILING_SHARE`
MIN_FAILURES = 5  # more than the attempts of one bad request
FAILING_SHARE = 0.25  # far above what a healthy group shows
PROBE_TOKENS = 16  # enough for an ITL, and under a second
PROBE_INTERVAL = 10.0  # keeps `MIN_SAMPLES` within the last minute
PROBED_GROUPS = 2  # of the new ones, and as many old ones to compare them with
WATCH_FOR = 600.0  # seconds after a rollout in which failures still revert it


class TrafficShare:
    """Gives the groups of one template their share of a pool's new requests, by slots.

    The routing policy is overruled only while they are behind. A conversation that was moved then stays, because its
    longest prefix is on the new group.
    """

    def __init__(self, template_hash: str) -> None:
        self.template_hash = template_hash
        self._owed = 1.0  # requests
        self._next_move_at = 0.0

    def choose(
        self,
        preferred: Endpoint,
        policy: Policy,
        endpoints: Sequence[Endpoint],
        load: Mapping[str, float],
        prompt: Prompt,
        now: float,
    ) -> Endpoint:
        """Return `preferred`, the policy's choice among `endpoints`, or a new group that has a free slot."""
        in_pool = [endpoint for endpoint in endpoints if endpoint.pool == preferred.pool]
        new = [endpoint for endpoint in in_pool if endpoint.template_hash == self.template_hash]
        if not new or preferred.role is Role.PREFILL:  # a prefill worker follows its decode worker's template
            return preferred
        chosen = preferred
        self._owed += _count_slots(new) / _count_slots(in_pool)
        if self._owed >= 1 and preferred.template_hash != self.template_hash and now >= self._next_move_at:
            with_room = [endpoint for endpoint in new if load.get(endpoint.launch, 0) < endpoint.max_running]
            if with_room:
                chosen = policy(with_room, load)
                (cache,) = prompt.states([chosen])
                prefill_seconds = (prompt.tokens - cache.cached) / (cache.rate or ASSUMED_RATE)
                self._next_move_at = now + prefill_seconds / MOVING_SHARE
        if chosen.template_hash == self.template_hash:
            self._owed -= 1
        self._owed = max(-MAX_LEAD, min(1.0, self._owed))
        return chosen


def _count_slots(endpoints: Sequence[Endpoint]) -> int:
    return sum(max(1, endpoint.max_running) for endpoint in endpoints)


def is_probe_due(*, served: int, probes: int, failures: int, since_last_probe: float) -> bool:
    """Decide from a launch's counts of the last minute. After a failure, more probes show whether it was chance."""
    needed = SAMPLES_AFTER_FAILURE if failures else MIN_SAMPLES
    if served >= needed or failures >= 2 * MIN_FAILURES:
        return False
    return served + probes < needed or since_last_probe >= PROBE_INTERVAL


def is_failing(failures: int, requests: int) -> bool:
    """Check whether a group fails so many requests that it needs no comparison with others."""
    return failures >= MIN_FAILURES and failures >= FAILING_SHARE * requests
