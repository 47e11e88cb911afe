"""The least-loaded routing policy."""

from collections.abc import Mapping, Sequence
from operator import attrgetter

from infctl.domain.model import Endpoint

_GROUP = attrgetter("group")


def least_loaded(endpoints: Sequence[Endpoint], load: Mapping[str, float]) -> Endpoint:
    """Return the endpoint with the smallest share of its capacity in use; break ties by load, then by group name."""
    # this runs for each request over up to a thousand endpoints, so it avoids the `capacity` property
    shares = [load.get(e.launch, 0) / max(1, e.max_running + e.max_queued) for e in endpoints]
    smallest = min(shares)
    least = [e for e, share in zip(endpoints, shares, strict=True) if share == smallest]
    return min(least, key=lambda e: (load.get(e.launch, 0), e.group)) if smallest else min(least, key=_GROUP)
