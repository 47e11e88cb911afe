"""Routing for prefill/decode pairs.

Invariants: a prefill or decode worker counts only while it has a counterpart with the same weights, tokenizer and
template; both workers of a pair can serve the request, and a new request needs capacity on both.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from functools import partial

from infctl.domain.model import Endpoint, EndpointState, Role, Variant
from infctl.domain.routing.admission import NOBODY
from infctl.domain.routing.policies import Policy
from infctl.domain.routing.policies.least_loaded import least_loaded
from infctl.domain.routing.selection import NoRoute, Requirements, able, pick
from infctl.domain.value import value

_ANSWERS = (EndpointState.READY, EndpointState.SUSPECT)


@value
class Route:
    """`speaker` generates the tokens; `prefill` computes its prompt, or is None for a unified worker."""

    speaker: Endpoint
    prefill: Endpoint | None = None


def _kind(endpoint: Endpoint) -> tuple[str, ...]:
    return endpoint.model, endpoint.revision, endpoint.tokenizer_digest, endpoint.template_hash


def _partners(endpoint: Endpoint) -> tuple[str, ...]:
    """Return a key shared by decode workers that can use the same prefill workers."""
    return *_kind(endpoint), endpoint.engine_version


def complete(endpoints: Iterable[Endpoint]) -> list[Endpoint]:
    """Drop prefill and decode workers that have no counterpart."""
    found = list(endpoints)
    if all(e.role is Role.UNIFIED for e in found):
        return found
    alive = [e for e in found if e.state in _ANSWERS]
    first = {_kind(e) for e in alive if e.role is Role.PREFILL}
    second = {_kind(e) for e in alive if e.role is Role.DECODE}
    return [e for e in found if e.role is Role.UNIFIED or _kind(e) in first & second]


def by_variant(endpoints: Iterable[Endpoint]) -> dict[Variant, list[Endpoint]]:
    found: dict[Variant, list[Endpoint]] = {}
    for endpoint in endpoints:
        found.setdefault(endpoint.variant, []).append(endpoint)
    return found


def answering(endpoints: Iterable[Endpoint], pin: str = "") -> list[Endpoint]:
    """Return the endpoints that may get a new request, if only as a last resort; of pairs both halves."""
    speakers, prefills = _split((e for e in endpoints if e.state in _ANSWERS), pin)
    return complete(speakers + prefills)


def longest_context(endpoints: Iterable[Endpoint]) -> int:
    """Return the most tokens that one request can have on endpoints of one variant. A pair needs both halves."""
    longest = dict.fromkeys(Role, 0)
    for endpoint in endpoints:
        longest[endpoint.role] = max(longest[endpoint.role], endpoint.context_length)
    return max(longest[Role.UNIFIED], min(longest[Role.PREFILL], longest[Role.DECODE]))


def undivided(endpoints: Iterable[Endpoint], model: str) -> list[Endpoint]:
    """Prefer unified workers, if the model has any, for requests that a pair cannot serve."""
    found = list(endpoints)
    whole = [e for e in found if e.role is Role.UNIFIED]
    return whole if any(e.model == model for e in whole) else found


def _split(endpoints: Iterable[Endpoint], pin: str) -> tuple[list[Endpoint], list[Endpoint]]:
    """Split into token-generating workers (only group `pin`, if given) and prefill workers."""
    found = complete(endpoints)
    speakers = [e for e in found if e.role is not Role.PREFILL and pin in ("", e.group)]
    return speakers, [e for e in found if e.role is Role.PREFILL]


def serving(endpoints: Iterable[Endpoint], wanted: Requirements, pin: str = "") -> list[Endpoint] | NoRoute:
    """Return the endpoints that can serve a new request, including prefill workers."""
    speakers, prefills = _split(endpoints, pin)
    found = able(speakers, wanted, last_resort=True)
    if isinstance(found, NoRoute) or not prefills:
        return found
    halves = able(prefills, wanted, last_resort=True)
    return found if isinstance(halves, NoRoute) else found + halves


def route(
    endpoints: Iterable[Endpoint],
    wanted: Requirements,
    load: Mapping[str, int],
    *,
    pin: str = "",
    ignore_caps: bool = False,
    last_resort: bool = False,
    silent: Mapping[str, int] = NOBODY,
    soon: Mapping[str, int] | None = None,
    policy: Policy = least_loaded,
) -> Route | NoRoute:
    """Pick a worker and, for a decode worker, its prefill partner. `pin` restricts the former to one group.

    If no partner is available, fall back to a unified worker or to a pair of another variant.
    """
    speakers, prefills = _split((e for e in endpoints if e.launch not in wanted.exclude_launches), pin)
    alone: NoRoute | None = None  # why the least loaded decode worker finds no partner
    choose = partial(pick, load=load, ignore_caps=ignore_caps, last_resort=last_resort, soon=soon, policy=policy)
    while True:
        speaker = choose(speakers, wanted, silent=silent)
        if isinstance(speaker, NoRoute):
            return alone or speaker
        if speaker.role is Role.UNIFIED:
            return Route(speaker)
        same = replace(
            wanted,
            revision=speaker.revision,
            tokenizer_digest=speaker.tokenizer_digest,
            engine_version=speaker.engine_version,
        )
        prefill = choose([e for e in prefills if e.template_hash == speaker.template_hash], same)
        if not isinstance(prefill, NoRoute):
            return Route(speaker, prefill)
        alone = alone or prefill
        speakers = [e for e in speakers if e.role is Role.UNIFIED or _partners(e) != _partners(speaker)]
