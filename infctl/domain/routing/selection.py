"""Selects the endpoint for a request: filters for eligible ones, then applies a routing policy.

Callers pass only endpoints that have their group's highest generation, no fault notice, and are not quarantined.
"""

from collections.abc import Callable, Iterable, Mapping
from enum import StrEnum

from infctl.domain.model import Endpoint, EndpointState
from infctl.domain.request.events import ErrorType
from infctl.domain.routing.policies import Policy
from infctl.domain.routing.policies.least_loaded import least_loaded
from infctl.domain.value import value

IsBusy = Callable[[Endpoint], bool]  # whether a request would have to wait there


def never_busy(endpoint: Endpoint) -> bool:
    return False


class NoRoute(StrEnum):
    """Why no endpoint was selected, most definite reason first."""

    UNKNOWN_MODEL = "model_not_found"
    NONE_READY = "unavailable"
    ALL_FULL = "overloaded"


@value
class Requirements:
    """What a request needs from its next worker. Revision, digest and version are set only for a replay.

    `avoid_node` is the host that the request is leaving; its groups come last. `deterministic` requires an exact
    continuation, and so the same `engine_version`. `adapter` is the LoRA adapter. `capabilities` are those that
    restore the request's state.
    """

    model: str
    revision: str = ""
    tokenizer_digest: str = ""
    context_length: int = 0
    exclude_launches: frozenset[str] = frozenset()
    exclude_groups: frozenset[str] = frozenset()
    avoid_node: str = ""
    deterministic: bool = False
    adapter: str = ""
    engine_version: str = ""
    capabilities: frozenset[str] = frozenset()
    relayed_route: str = ""


def compatible(endpoint: Endpoint, wanted: Requirements) -> bool:
    """Check that the endpoint has the required weights, tokenizer, context length, adapter and capabilities."""
    return (
        endpoint.model == wanted.model
        and (not wanted.revision or endpoint.revision == wanted.revision)
        and (not wanted.tokenizer_digest or endpoint.tokenizer_digest == wanted.tokenizer_digest)
        and endpoint.context_length >= wanted.context_length
        and (not wanted.adapter or wanted.adapter in endpoint.adapters)
        and (not wanted.relayed_route or wanted.relayed_route in endpoint.routes)
        and wanted.capabilities <= endpoint.capabilities
        and (not wanted.deterministic or (endpoint.deterministic and _has_same_engine(endpoint, wanted)))
    )


def _has_same_engine(endpoint: Endpoint, wanted: Requirements) -> bool:
    """Compare engine versions: another one may sum in a different order and pick a different token."""
    return not wanted.engine_version or endpoint.engine_version == wanted.engine_version


def find_eligible(
    endpoints: Iterable[Endpoint], wanted: Requirements, *, last_resort: bool = False
) -> list[Endpoint] | NoRoute:
    """Return the ready endpoints that can serve the request, full or not.

    If there are none, fall back to spares. With `last_resort`, fall back to suspect ones then: a new request has
    nothing to lose, while a replay waits instead.
    """
    of_model = [e for e in endpoints if e.model == wanted.model]
    if not of_model:
        return NoRoute.UNKNOWN_MODEL
    fit = [
        endpoint
        for endpoint in of_model
        if endpoint.state in (EndpointState.READY, EndpointState.SUSPECT)
        and compatible(endpoint, wanted)
        and endpoint.launch not in wanted.exclude_launches
        and endpoint.group not in wanted.exclude_groups
    ]
    ready = [e for e in fit if e.state is EndpointState.READY]
    if ready:
        return [e for e in ready if not e.standby] or ready
    return fit if fit and last_resort else NoRoute.NONE_READY


def pick(
    endpoints: Iterable[Endpoint],
    wanted: Requirements,
    load: Mapping[str, int],
    *,
    ignore_caps: bool = False,
    last_resort: bool = False,
    is_busy: IsBusy = never_busy,
    soon: Mapping[str, int] | None = None,
    policy: Policy = least_loaded,
) -> Endpoint | NoRoute:
    """Select an eligible endpoint. `load` counts running requests by launch.

    With `ignore_caps` a full one may be returned. `soon` is the predicted load and defaults to `load`.
    """
    eligible = find_eligible(endpoints, wanted, last_resort=last_resort)
    if isinstance(eligible, NoRoute):
        return eligible
    return choose(
        eligible, load, ignore_caps=ignore_caps, avoid_node=wanted.avoid_node, is_busy=is_busy, soon=soon, policy=policy
    )


def choose(
    eligible: list[Endpoint],
    load: Mapping[str, int],
    *,
    ignore_caps: bool = False,
    avoid_node: str = "",
    is_busy: IsBusy = never_busy,
    soon: Mapping[str, int] | None = None,
    policy: Policy = least_loaded,
) -> Endpoint | NoRoute:
    """Apply the policy to eligible endpoints; the arguments are those of `pick`.

    Avoid full endpoints first, then busy ones, then those on `avoid_node`.
    """
    expected = load if soon is None else soon

    def drawbacks(endpoint: Endpoint) -> tuple[bool, bool, bool]:
        full = load.get(endpoint.launch, 0) >= endpoint.capacity
        return full, is_busy(endpoint), bool(avoid_node) and endpoint.node == avoid_node

    best = eligible[0] if len(eligible) == 1 else policy(eligible, expected)
    rank = drawbacks(best)
    if any(rank) and len(eligible) > 1:  # rank all endpoints only when the first choice has a drawback
        ranks = [drawbacks(e) for e in eligible]
        rank = min(ranks)
        best = policy(
            [e for e, candidate_rank in zip(eligible, ranks, strict=True) if candidate_rank == rank], expected
        )
    return NoRoute.ALL_FULL if rank[0] and not ignore_caps else best


def why_not(why: NoRoute, model: str, *, known: bool) -> tuple[ErrorType, str]:
    """Return the client's error. `known`: some pool serves the model, ready or not."""
    if why is NoRoute.ALL_FULL:
        return ErrorType.OVERLOADED, f"every ready group of {model} is full"
    if why is NoRoute.UNKNOWN_MODEL and not known:
        return ErrorType.MODEL_NOT_FOUND, f"no pool serves {model!r}"
    return ErrorType.UNAVAILABLE, f"no ready group serves {model} now"
