"""Prefill/decode pairs: who computes a prompt, and who goes on from there.

Kept true: a half counts only while it has a counterpart with the same weights and tokenizer; both halves of a pair can
serve the request, and a new one finds room on both. Unified workers need nobody.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace

from infctl.domain.admission import NOBODY
from infctl.domain.model import Endpoint, EndpointState, Role, Variant
from infctl.domain.routing import NoRoute, Wanted, able, pick
from infctl.domain.value import value

_ANSWERS = (EndpointState.READY, EndpointState.SUSPECT)


@value
class Route:
    """Tokens come from `speaker`; `prefill` computes the prompt for it, None: it does so itself."""

    speaker: Endpoint
    prefill: Endpoint | None = None


def _kind(endpoint: Endpoint) -> tuple[str, str, str]:
    return endpoint.model, endpoint.revision, endpoint.tokenizer_digest


def _partners(endpoint: Endpoint) -> tuple[str, ...]:
    """Decode workers that are alike in this have the same prefill workers to choose from."""
    return *_kind(endpoint), endpoint.engine_version


def complete(endpoints: Iterable[Endpoint]) -> list[Endpoint]:
    """Without the halves that have no counterpart."""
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
    """For what a pair cannot do: without the model's halves, where it has unified workers, too."""
    found = list(endpoints)
    whole = [e for e in found if e.role is Role.UNIFIED]
    return whole if any(e.model == model for e in whole) else found


def _split(endpoints: Iterable[Endpoint], pin: str) -> tuple[list[Endpoint], list[Endpoint]]:
    """Those that tokens can come from (of the group `pin` alone, where one is named), and the prefill workers."""
    found = complete(endpoints)
    speakers = [e for e in found if e.role is not Role.PREFILL and pin in ("", e.group)]
    return speakers, [e for e in found if e.role is Role.PREFILL]


def serving(endpoints: Iterable[Endpoint], wanted: Wanted, pin: str = "") -> list[Endpoint] | NoRoute:
    """As `routing.able` for a new request; where pairs are among them, their prefill workers too."""
    speakers, prefills = _split(endpoints, pin)
    found = able(speakers, wanted, last_resort=True)
    if isinstance(found, NoRoute) or not prefills:
        return found
    halves = able(prefills, wanted, last_resort=True)
    return found if isinstance(halves, NoRoute) else found + halves


def route(
    endpoints: Iterable[Endpoint],
    wanted: Wanted,
    load: Mapping[str, int],
    *,
    pin: str = "",
    ignore_caps: bool = False,
    last_resort: bool = False,
    silent: Mapping[str, int] = NOBODY,
    soon: Mapping[str, int] | None = None,
) -> Route | NoRoute:
    """As `routing.pick`, of each half for itself. `pin`: tokens come from this group or from none.

    Where no prefill worker can take it now, a unified one may, or a pair of another kind.
    """
    speakers, prefills = _split((e for e in endpoints if e.launch not in wanted.exclude_launches), pin)
    alone: NoRoute | None = None  # why the least loaded decode worker finds no partner
    while True:
        speaker = pick(
            speakers, wanted, load, ignore_caps=ignore_caps, last_resort=last_resort, silent=silent, soon=soon
        )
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
        prefill = pick(prefills, same, load, ignore_caps=ignore_caps, last_resort=last_resort, soon=soon)
        if not isinstance(prefill, NoRoute):
            return Route(speaker, prefill)
        alone = alone or prefill
        speakers = [e for e in speakers if e.role is Role.UNIFIED or _partners(e) != _partners(speaker)]
