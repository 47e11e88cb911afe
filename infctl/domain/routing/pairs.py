"""Routing for prefill/decode pairs.

Invariants: a prefill or decode worker counts only while it has a counterpart with the same weights, tokenizer and
template; both workers of a pair can serve the request, and a new request needs capacity on both. A pair that has
not passed its canary gets a request only if nothing else could serve it, and one that answered wrongly never does.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from enum import Enum, auto
from functools import partial

from infctl.domain.model import Endpoint, EndpointState, Role, Variant
from infctl.domain.routing.policies import Policy
from infctl.domain.routing.policies.least_loaded import least_loaded
from infctl.domain.routing.selection import IsBusy, NoRoute, Requirements, able, never_busy, pick
from infctl.domain.value import value

_ANSWERS = (EndpointState.READY, EndpointState.SUSPECT)


class PairState(Enum):
    """What the canary through a pair's KV transfer has shown."""

    UNCHECKED = auto()  # it is new, gave no answer, or has failed a transfer since
    PASSED = auto()
    WRONG = auto()


@value
class Route:
    """`speaker` generates the tokens; `prefill` computes its prompt, or is None for a unified worker."""

    speaker: Endpoint
    prefill: Endpoint | None = None

    def is_busy(self, is_busy: IsBusy) -> bool:
        return is_busy(self.speaker) or (self.prefill is not None and is_busy(self.prefill))

    @property
    def checked(self) -> bool:
        """Whether it needs no KV transfer, or its pair has passed the canary."""
        return self.prefill is None or _has_passed(self.prefill, self.speaker)


def _has_passed(prefill: Endpoint, decode: Endpoint) -> bool:
    return decode.passed is None or prefill.launch in decode.passed


def _kind(endpoint: Endpoint) -> tuple[str, ...]:
    return endpoint.model, endpoint.revision, endpoint.tokenizer_digest, endpoint.template_hash


def _partners(endpoint: Endpoint) -> tuple[object, ...]:
    """Return a key shared by decode workers that can use the same prefill workers."""
    return *_kind(endpoint), endpoint.engine_version, endpoint.passed, endpoint.wrong


def possible_pairs(endpoints: Iterable[Endpoint]) -> Iterator[tuple[str, str]]:
    """Yield the prefill launch and the decode launch of every pair."""
    halves = [e for e in endpoints if e.role is not Role.UNIFIED]
    prefills: dict[tuple[str, ...], list[str]] = {}
    for e in halves:
        if e.role is Role.PREFILL:
            prefills.setdefault(_kind(e), []).append(e.launch)
    return ((launch, e.launch) for e in halves if e.role is Role.DECODE for launch in prefills.get(_kind(e), ()))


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
    if isinstance(halves, NoRoute):
        return found
    decodes = [e for e in found if e.role is Role.DECODE]
    checked = [e for e in found if e.role is Role.UNIFIED or any(_has_passed(half, e) for half in halves)]
    if not checked:
        return found + halves
    return checked + [half for half in halves if any(_has_passed(half, e) for e in decodes)]


def route(
    endpoints: Iterable[Endpoint],
    wanted: Requirements,
    load: Mapping[str, int],
    *,
    pin: str = "",
    ignore_caps: bool = False,
    last_resort: bool = False,
    is_busy: IsBusy = never_busy,
    soon: Mapping[str, int] | None = None,
    policy: Policy = least_loaded,
) -> Route | NoRoute:
    """Pick a worker and, for a decode worker, its prefill partner. `pin` restricts the former to one group.

    If no partner is available, fall back to a unified worker or to a pair of another variant.
    """
    speakers, prefills = _split((e for e in endpoints if e.launch not in wanted.exclude_launches), pin)
    choose = partial(
        pick, load=load, ignore_caps=ignore_caps, last_resort=last_resort, is_busy=is_busy, soon=soon, policy=policy
    )
    found = _route(speakers, prefills, wanted, choose, _has_passed)
    if isinstance(found, Route) or found is NoRoute.ALL_FULL or not prefills:
        return found
    return _route(speakers, prefills, wanted, choose, lambda prefill, e: prefill.launch not in e.wrong)


def _route(
    speakers: list[Endpoint],
    prefills: list[Endpoint],
    wanted: Requirements,
    choose: partial[Endpoint | NoRoute],
    may_pair: Callable[[Endpoint, Endpoint], bool],
) -> Route | NoRoute:
    alone: NoRoute | None = None  # why the decode workers find no partner
    while True:
        speaker = choose(speakers, wanted)
        if isinstance(speaker, NoRoute):
            return speaker if speaker is NoRoute.ALL_FULL else alone or speaker
        if speaker.role is Role.UNIFIED:
            return Route(speaker)
        same = replace(
            wanted,
            revision=speaker.revision,
            tokenizer_digest=speaker.tokenizer_digest,
            engine_version=speaker.engine_version,
        )
        partners = [e for e in prefills if e.template_hash == speaker.template_hash and may_pair(e, speaker)]
        prefill = choose(partners, same) if partners else NoRoute.NONE_READY
        if not isinstance(prefill, NoRoute):
            return Route(speaker, prefill)
        alone = prefill if prefill is NoRoute.ALL_FULL else alone or prefill
        speakers = [e for e in speakers if e.role is Role.UNIFIED or _partners(e) != _partners(speaker)]
