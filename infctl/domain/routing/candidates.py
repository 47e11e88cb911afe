"""Caches the eligible workers of one routing table, so that each request only compares load.

Invariant: results equal those of `pairs.serving` and `pairs.route`, which take milliseconds with a thousand groups.
"""

from collections.abc import Mapping, Sequence

from infctl.domain.model import Endpoint, Role, Variant
from infctl.domain.routing.pairs import Route, answering, route, serving, undivided
from infctl.domain.routing.policies import Policy
from infctl.domain.routing.policies.least_loaded import least_loaded
from infctl.domain.routing.selection import IsBusy, NoRoute, Requirements, choose, find_eligible, never_busy

MAX_CACHE_ENTRIES = 1024  # cache size; bounded because clients choose group and adapter names

Able = list[Endpoint] | NoRoute


class Candidates:
    """`endpoints` is immutable. `whole`: all are unified. `mixed`: some model has several variants."""

    def __init__(self, endpoints: Sequence[Endpoint]) -> None:
        self.endpoints = endpoints
        self.states = {e.launch: e.state for e in endpoints}
        self.whole = all(e.role is Role.UNIFIED for e in endpoints)
        self.shortest = min((e.context_length for e in endpoints), default=0)
        self.mixed = len({(e.model, e.variant) for e in endpoints}) > len({e.model for e in endpoints})
        self._serving: dict[tuple[object, ...], Able] = {}
        self._eligible: dict[tuple[object, ...], Able] = {}
        self._deterministic: dict[str, bool] = {}
        self._capabilities: dict[tuple[str, Variant], frozenset[str]] = {}

    def deterministic(self, model: str) -> bool:
        """Check that the model has endpoints and all are deterministic."""
        if (cached := self._deterministic.get(model)) is None:
            serving = [e.deterministic for e in self.endpoints if e.model == model]
            cached = _remember(self._deterministic, model, bool(serving) and all(serving))
        return cached

    def capabilities(self, model: str, variant: Variant) -> frozenset[str]:
        """Return what the variant can restore after losing any one worker: what the best two of each role share."""
        if (cached := self._capabilities.get((model, variant))) is None:
            workers = answering(e for e in self.endpoints if e.model == model and e.variant == variant)
            workers.sort(key=lambda e: len(e.capabilities), reverse=True)
            best: list[frozenset[str]] = []
            for role in Role:
                best += [worker.capabilities for worker in workers if worker.role is role][:2]
            shared = best[0].intersection(*best) if best else frozenset()
            cached = _remember(self._capabilities, (model, variant), shared)
        return cached

    def undivided(self, model: str) -> Candidates:
        """As `pairs.undivided`."""
        return self if self.whole else Candidates(undivided(self.endpoints, model))

    def serving(self, model: str, adapter: str = "", pin: str = "", unfit: frozenset[str] = frozenset()) -> Able:
        """Return the endpoints that can serve a new request, full or not, except the launches `unfit`."""
        key = model, adapter, pin, unfit
        if (cached := self._serving.get(key)) is None:
            others = [e for e in self.endpoints if e.launch not in unfit]
            cached = _remember(self._serving, key, serving(others, Requirements(model, adapter=adapter), pin))
        return cached

    def route(
        self,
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
        """As `pairs.route`."""
        if self.whole:
            eligible = self._find_eligible(wanted, pin, last_resort=last_resort)
            if not isinstance(eligible, NoRoute):
                chosen = choose(
                    eligible, load, ignore_caps=ignore_caps, avoid_node=wanted.avoid_node, is_busy=is_busy, soon=soon,
                    policy=policy,
                )  # fmt: skip
                return chosen if isinstance(chosen, NoRoute) else Route(chosen)
        return route(
            self.endpoints, wanted, load, pin=pin, ignore_caps=ignore_caps, last_resort=last_resort, is_busy=is_busy,
            soon=soon, policy=policy,
        )  # fmt: skip

    def _find_eligible(self, wanted: Requirements, pin: str, *, last_resort: bool) -> Able:
        """Filter the cached eligible endpoints by this request's exclusions and context length."""
        key = (
            wanted.model, wanted.revision, wanted.tokenizer_digest, wanted.deterministic, wanted.adapter,
            wanted.engine_version, wanted.capabilities, wanted.relayed_route, pin, last_resort,
        )  # fmt: skip
        if (cached := self._eligible.get(key)) is None:
            common = Requirements(
                model=wanted.model,
                revision=wanted.revision,
                tokenizer_digest=wanted.tokenizer_digest,
                deterministic=wanted.deterministic,
                adapter=wanted.adapter,
                engine_version=wanted.engine_version,
                capabilities=wanted.capabilities,
                relayed_route=wanted.relayed_route,
            )
            pinned = [e for e in self.endpoints if pin in ("", e.group)]
            cached = _remember(self._eligible, key, find_eligible(pinned, common, last_resort=last_resort))
        launches = wanted.exclude_launches
        groups = wanted.exclude_groups
        length = wanted.context_length
        if isinstance(cached, NoRoute) or not (launches or groups or length > self.shortest):
            return cached
        remaining = [
            e for e in cached if e.launch not in launches and e.group not in groups and e.context_length >= length
        ]
        return remaining or NoRoute.NONE_READY


def _remember[Key, Value](cache: dict[Key, Value], key: Key, value: Value) -> Value:
    if len(cache) >= MAX_CACHE_ENTRIES:
        cache.clear()
    cache[key] = value
    return value
