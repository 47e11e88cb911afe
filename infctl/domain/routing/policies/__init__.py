"""Routing policies, one per file. `selection.choose` handles capacity and host avoidance for all of them."""

from collections.abc import Callable, Mapping, Sequence

from infctl.domain.model import Endpoint

# A pure function: given at least one eligible endpoint and the requests per launch, return one of the endpoints.
# A policy that depends on the request takes that as a first argument, which the caller binds.
Policy = Callable[[Sequence[Endpoint], Mapping[str, float]], Endpoint]

LEAST_LOADED = "least-loaded"
