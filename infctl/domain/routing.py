"""Which endpoint gets a request: the least loaded one that can serve it, by rules that need no clock.

An endpoint counts only when it carries the highest generation seen of its group, no fault names its launch, and it
is not quarantined by this gateway.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from enum import StrEnum
from operator import attrgetter

from infctl.domain.admission import NOBODY
from infctl.domain.model import Endpoint, EndpointState
from infctl.domain.request_events import ErrorType
from infctl.domain.value import value

_GROUP = attrgetter("group")


class NoRoute(StrEnum):
    """Why nothing was picked; the first that applies, from the most to the least definite."""

    UNKNOWN_MODEL = "model_not_found"
    NONE_READY = "unavailable"
    ALL_FULL = "overloaded"


@value
class Wanted:
    """What the next worker must be. Revision, digest and version are empty at admission and set for a replay.

    `avoid_node`: the host that the request comes from; its other groups are taken last. `deterministic`: what follows
    must be what would have followed, which needs the same `engine_version`. `adapter`: the LoRA adapter that answers.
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


def compatible(endpoint: Endpoint, wanted: Wanted) -> bool:
    """Can this endpoint continue the request with the same weights, tokenizer and room?"""
    return (
        endpoint.model == wanted.model
        and (not wanted.revision or endpoint.revision == wanted.revision)
        and (not wanted.tokenizer_digest or endpoint.tokenizer_digest == wanted.tokenizer_digest)
        and endpoint.context_length >= wanted.context_length
        and (not wanted.adapter or wanted.adapter in endpoint.adapters)
        and (not wanted.deterministic or (endpoint.deterministic and _same_engine(endpoint, wanted)))
    )


def _same_engine(endpoint: Endpoint, wanted: Wanted) -> bool:
    """Another version may add up in another order, and choose another token."""
    return not wanted.engine_version or endpoint.engine_version == wanted.engine_version


def able(endpoints: Iterable[Endpoint], wanted: Wanted, *, last_resort: bool = False) -> list[Endpoint] | NoRoute:
    """The ready endpoints that can serve the request, full or not.

    With `last_resort` suspect ones where no ready one is able: a new request has nothing to lose there. A stream on its
    way from a fault waits for a ready one instead.
    """
    known = [e for e in endpoints if e.model == wanted.model]
    if not known:
        return NoRoute.UNKNOWN_MODEL
    fit = [
        e
        for e in known
        if e.state in (EndpointState.READY, EndpointState.SUSPECT)
        and compatible(e, wanted)
        and e.launch not in wanted.exclude_launches
        and e.group not in wanted.exclude_groups
    ]
    return [e for e in fit if e.state is EndpointState.READY] or (fit if last_resort else []) or NoRoute.NONE_READY


def pick(
    endpoints: Iterable[Endpoint],
    wanted: Wanted,
    load: Mapping[str, int],
    *,
    ignore_caps: bool = False,
    last_resort: bool = False,
    silent: Mapping[str, int] = NOBODY,
    soon: Mapping[str, int] | None = None,
) -> Endpoint | NoRoute:
    """The able endpoint with the smallest share of its capacity in use (then by name).

    `load` counts running requests by launch. A replay away from a fault passes `ignore_caps`: a queue on a survivor
    beats an error. `silent`: those of this gateway without a first token; an engine whose queue they fill comes after
    the others. `soon` (`load` where it is not given) is what each launch will carry in a moment: the least is taken.
    """
    found = able(endpoints, wanted, last_resort=last_resort)
    if isinstance(found, NoRoute):
        return found
    return choose(found, load, ignore_caps=ignore_caps, avoid_node=wanted.avoid_node, silent=silent, soon=soon)


def choose(
    found: list[Endpoint],
    load: Mapping[str, int],
    *,
    ignore_caps: bool = False,
    avoid_node: str = "",
    silent: Mapping[str, int] = NOBODY,
    soon: Mapping[str, int] | None = None,
) -> Endpoint | NoRoute:
    """As `pick`, of endpoints that are able."""
    expected = load if soon is None else soon

    def order(e: Endpoint) -> tuple[bool, bool, bool, float, int, str]:
        running = expected.get(e.launch, 0)
        near = bool(avoid_node) and e.node == avoid_node
        late = silent.get(e.launch, 0) >= e.queue
        full = load.get(e.launch, 0) >= e.capacity
        return full, late, near, running / max(1, e.capacity), running, e.group

    best = found[0] if len(found) == 1 else _least(found, expected)
    full, late, near, *_ = order(best)
    if (full or late or near) and len(found) > 1:
        best = min(found, key=order)  # one with more to do may be the better one
        full = order(best)[0]
    return NoRoute.ALL_FULL if full and not ignore_caps else best


def _least(found: list[Endpoint], load: Mapping[str, int]) -> Endpoint:
    """The one with the smallest share of its capacity in use. It is looked for among a thousand for each request."""
    shares = [load.get(e.launch, 0) / max(1, e.max_running + e.max_queued) for e in found]
    smallest = min(shares)
    least = [e for e, share in zip(found, shares, strict=True) if share == smallest]
    return min(least, key=lambda e: (load.get(e.launch, 0), e.group)) if smallest else min(least, key=_GROUP)


def why_not(why: NoRoute, model: str, *, known: bool) -> tuple[ErrorType, str]:
    """What a client is told; `known`: some pool serves the model, ready or not."""
    if why is NoRoute.ALL_FULL:
        return ErrorType.OVERLOADED, f"every ready group of {model} is full"
    if why is NoRoute.UNKNOWN_MODEL and not known:
        return ErrorType.MODEL_NOT_FOUND, f"no pool serves {model!r}"
    return ErrorType.UNAVAILABLE, f"no ready group serves {model} now"
