"""The workers of one moment: who can serve what is worked out once, and only their load is looked at for each request.

Kept true: every answer is that of `pairs.serving` and `pairs.route` for the same endpoints. With a thousand groups
those take milliseconds for each request.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TypeVar

from infctl.domain.admission import NOBODY
from infctl.domain.model import Endpoint, Role
from infctl.domain.pairs import Route, route, serving, undivided
from infctl.domain.routing import NoRoute, Wanted, able, choose

KNOWN = 1024  # kinds of requests that are remembered: clients name groups and adapters

Able = list[Endpoint] | NoRoute
Key = TypeVar("Key")
Value = TypeVar("Value")


class Roster:
    """`endpoints` never change. `whole`: none of them is half of a pair. `mixed`: some model has several variants."""

    def __init__(self, endpoints: Sequence[Endpoint]) -> None:
        self.endpoints = endpoints
        self.whole = all(e.role is Role.UNIFIED for e in endpoints)
        self.shortest = min((e.context_length for e in endpoints), default=0)
        self.mixed = len({(e.model, e.variant) for e in endpoints}) > len({e.model for e in endpoints})
        self._serving: dict[tuple[object, ...], Able] = {}
        self._able: dict[tuple[object, ...], Able] = {}
        self._exact: dict[str, bool] = {}

    def deterministic(self, model: str) -> bool:
        """Whether all that serve the model are, and somebody does."""
        if (known := self._exact.get(model)) is None:
            serving = [e.deterministic for e in self.endpoints if e.model == model]
            known = _remember(self._exact, model, bool(serving) and all(serving))
        return known

    def undivided(self, model: str) -> Roster:
        """As `pairs.undivided`."""
        return self if self.whole else Roster(undivided(self.endpoints, model))

    def serving(self, model: str, adapter: str = "", pin: str = "", unfit: frozenset[str] = frozenset()) -> Able:
        """Return who can take a new request, full or not, without the launches `unfit`; of pairs both halves."""
        key = model, adapter, pin, unfit
        if (known := self._serving.get(key)) is None:
            others = [e for e in self.endpoints if e.launch not in unfit]
            known = _remember(self._serving, key, serving(others, Wanted(model, adapter=adapter), pin))
        return known

    def route(
        self,
        wanted: Wanted,
        load: Mapping[str, int],
        *,
        pin: str = "",
        ignore_caps: bool = False,
        last_resort: bool = False,
        silent: Mapping[str, int] = NOBODY,
        soon: Mapping[str, int] | None = None,
    ) -> Route | NoRoute:
        """As `pairs.route`."""
        if self.whole:
            found = self._fit(wanted, pin, last_resort=last_resort)
            if not isinstance(found, NoRoute):
                chosen = choose(
                    found, load, ignore_caps=ignore_caps, avoid_node=wanted.avoid_node, silent=silent, soon=soon
                )
                return chosen if isinstance(chosen, NoRoute) else Route(chosen)
        return route(
            self.endpoints, wanted, load, pin=pin, ignore_caps=ignore_caps, last_resort=last_resort, silent=silent,
            soon=soon,
        )  # fmt: skip

    def _fit(self, wanted: Wanted, pin: str, *, last_resort: bool) -> Able:
        """Of all that are alike, those that this one request may go to, too."""
        key = (
            wanted.model, wanted.revision, wanted.tokenizer_digest, wanted.deterministic, wanted.adapter,
            wanted.engine_version, pin, last_resort,
        )  # fmt: skip
        if (known := self._able.get(key)) is None:
            alike = Wanted(
                model=wanted.model,
                revision=wanted.revision,
                tokenizer_digest=wanted.tokenizer_digest,
                deterministic=wanted.deterministic,
                adapter=wanted.adapter,
                engine_version=wanted.engine_version,
            )
            named = [e for e in self.endpoints if pin in ("", e.group)]
            known = _remember(self._able, key, able(named, alike, last_resort=last_resort))
        launches, groups, length = wanted.exclude_launches, wanted.exclude_groups, wanted.context_length
        if isinstance(known, NoRoute) or not (launches or groups or length > self.shortest):
            return known
        left = [e for e in known if e.launch not in launches and e.group not in groups and e.context_length >= length]
        return left or NoRoute.NONE_READY


def _remember(known: dict[Key, Value], key: Key, value: Value) -> Value:
    if len(known) >= KNOWN:
        known.clear()
    known[key] = value
    return value
