"""Routing for prefill/decode pairs.

Invariants: a prefill or decode worker counts only while it has a counterpart with the same weights, tokenizer and
template; both workers of a pair can serve the request, and a new request needs capacity on both. A pair that has
not passed its canary gets a request only if nothing else could serve it, and one that answered wrongly never does.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from enum import Enum, auto
from functools import partial

from infctl.domain.model import Endpoint, EndpointState, Role, Variant
from infctl.domain.routing.policies import Policy
from infctl.domain.routing.policies.least_loaded import least_loaded
from infctl.domain.routing.selection import IsBusy, NoRoute, Requirements, find_eligible, never_busy, pick
from infctl.domain.value import value

_ANSWERING_STATES = (EndpointState.READY, EndpointState.SUSPECT)


class PairState(Enum):
    """What the canary through a pair's KV transfer has shown."""

    UNCHECKED = auto()  # it is new, gave no answer, or has failed a transfer since
    PASSED = auto()
    WRONG = auto()


@value
class Route:
    """`decoder` generates the tokens; `prefill` computes its prompt, or is None for a unified worker."""

    decoder: Endpoint
    prefill: Endpoint | None = None

    def is_busy(self, is_busy: IsBusy) -> bool:
        return is_busy(self.decoder) or (self.prefill is not None and is_busy(self.prefill))

    @property
    def checked(self) -> bool:
        """Whether it needs no KV transfer, or its pair has passed the canary."""
        return self.prefill is None or _has_passed(self.prefill, self.decoder)


def _has_passed(prefill: Endpoint, decode: Endpoint) -> bool:
    return decode.passed is None or prefill.launch in decode.passed


def _pairing_key(endpoint: Endpoint) -> tuple[str, ...]:
    return endpoint.model, endpoint.revision, endpoint.tokenizer_digest, endpoint.template_hash


def _partners_key(endpoint: Endpoint) -> tuple[object, ...]:
    """Return a key shared by decode workers that can use the same prefill workers."""
    return *_pairing_key(endpoint), endpoint.engine_version, endpoint.passed, endpoint.wrong


def possible_pairs(endpoints: Iterable[Endpoint]) -> Iterator[tuple[str, str]]:
    """Yield the prefill launch and the decode launch of every pair."""
    halves = [e for e in endpoints if e.role is not Role.UNIFIED]
    prefills: dict[tuple[str, ...], list[str]] = {}
    for endpoint in halves:
        if endpoint.role is Role.PREFILL:
            prefills.setdefault(_pairing_key(endpoint), []).append(endpoint.launch)
    return ((launch, e.launch) for e in halves if e.role is Role.DECODE for launch in prefills.get(_pairing_key(e), ()))


def complete(endpoints: Iterable[Endpoint]) -> list[Endpoint]:
    """Drop prefill and decode workers that have no counterpart."""
    workers = list(endpoints)
    if all(e.role is Role.UNIFIED for e in workers):
        return workers
    alive = [e for e in workers if e.state in _ANSWERING_STATES]
    prefill_keys = {_pairing_key(e) for e in alive if e.role is Role.PREFILL}
    decode_keys = {_pairing_key(e) for e in alive if e.role is Role.DECODE}
    return [e for e in workers if e.role is Role.UNIFIED or _pairing_key(e) in prefill_keys & decode_keys]


def by_variant(endpoints: Iterable[Endpoint]) -> dict[Variant, list[Endpoint]]:
    variants: dict[Variant, list[Endpoint]] = {}
    for endpoint in endpoints:
        variants.setdefault(endpoint.variant, []).append(endpoint)
    return variants


def answering(endpoints: Iterable[Endpoint], pin: str = "") -> list[Endpoint]:
    """Return the endpoints that may get a new request, if only as a last resort; of pairs both halves."""
    decoders, prefills = _split_by_role((e for e in endpoints if e.state in _ANSWERING_STATES), pin)
    return complete(decoders + prefills)


def longest_context(endpoints: Iterable[Endpoint]) -> int:
    """Return the most tokens that one request can have on endpoints of one variant. A pair needs both halves."""
    longest = dict.fromkeys(Role, 0)
    for endpoint in endpoints:
        longest[endpoint.role] = max(longest[endpoint.role], endpoint.context_length)
    return max(longest[Role.UNIFIED], min(longest[Role.PREFILL], longest[Role.DECODE]))


def undivided(endpoints: Iterable[Endpoint], model: str) -> list[Endpoint]:
    """Prefer unified workers, if the model has any, for requests that a pair cannot serve."""
    workers = list(endpoints)
    unified = [e for e in workers if e.role is Role.UNIFIED]
    return unified if any(e.model == model for e in unified) else workers


def _split_by_role(endpoints: Iterable[Endpoint], pin: str) -> tuple[list[Endpoint], list[Endpoint]]:
    """Split into token-generating workers (only group `pin`, if given) and prefill workers."""
    usable = complete(endpoints)
    decoders = [e for e in usable if e.role is not Role.PREFILL and pin in ("", e.group)]
    return decoders, [e for e in usable if e.role is Role.PREFILL]


def serving(endpoints: Iterable[Endpoint], wanted: Requirements, pin: str = "") -> list[Endpoint] | NoRoute:
    """Return the endpoints that can serve a new request, including prefill workers."""
    decoders, prefills = _split_by_role(endpoints, pin)
    eligible = find_eligible(decoders, wanted, last_resort=True)
    if isinstance(eligible, NoRoute) or not prefills:
        return eligible
    partners = find_eligible(prefills, wanted, last_resort=True)
    if isinstance(partners, NoRoute):
        return eligible
    decodes = [e for e in eligible if e.role is Role.DECODE]
    checked = [e for e in eligible if e.role is Role.UNIFIED or any(_has_passed(prefill, e) for prefill in partners)]
    if not checked:
        return eligible + partners
    return checked + [prefill for prefill in partners if any(_has_passed(prefill, e) for e in decodes)]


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
    decoders, prefills = _split_by_role((e for e in endpoints if e.launch not in wanted.exclude_launches), pin)
    choose = partial(
        pick, load=load, ignore_caps=ignore_caps, last_resort=last_resort, is_busy=is_busy, soon=soon, policy=policy
    )
    checked_route = _route(decoders, prefills, wanted, choose, _has_passed)
    if isinstance(checked_route, Route) or checked_route is NoRoute.ALL_FULL or not prefills:
        return checked_route
    return _route(decoders, prefills, wanted, choose, lambda prefill, e: prefill.launch not in e.wrong)


def _route(
    decoders: list[Endpoint],
    prefills: list[Endpoint],
    wanted: Requirements,
    choose: partial[Endpoint | NoRoute],
    may_pair: Callable[[Endpoint, Endpoint], bool],
) -> Route | NoRoute:
    no_partner: NoRoute | None = None  # why the decode workers find no partner
    while True:
        decoder = choose(decoders, wanted)
        if isinstance(decoder, NoRoute):
            return decoder if decoder is NoRoute.ALL_FULL else no_partner or decoder
        if decoder.role is Role.UNIFIED:
            return Route(decoder)
        same_variant = replace(
            wanted,
            revision=decoder.revision,
            tokenizer_digest=decoder.tokenizer_digest,
            engine_version=decoder.engine_version,
        )
        partners = [e for e in prefills if e.template_hash == decoder.template_hash and may_pair(e, decoder)]
        prefill = choose(partners, same_variant) if partners else NoRoute.NONE_READY
        if not isinstance(prefill, NoRoute):
            return Route(decoder, prefill)
        no_partner = prefill if prefill is NoRoute.ALL_FULL else no_partner or prefill
        decoders = [e for e in decoders if e.role is Role.UNIFIED or _partners_key(e) != _partners_key(decoder)]
