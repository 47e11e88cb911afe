"""The model names and aliases that clients may request.

Invariants: a revision's names exist while it is its pool's stable one or has an endpoint; across pools, a model's own
name wins over an alias, and the first pool by name over later ones.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

import msgspec

from infctl.store.pool_revisions import settings_of
from infctl.store.records.cluster import EndpointRecord, PoolSpec
from infctl.store.records.controller import RevisionSettings
from infctl.store.spec_hash import template_hash


class PoolHistory(msgspec.Struct, frozen=True):
    """The template hash of a pool's stable revision, and the settings of each revision by its hash."""

    stable: str = ""
    settings: dict[str, RevisionSettings] = {}


@dataclass(frozen=True, slots=True)
class ServedNames:
    """`pools` has the pools of each model. An alias has several models only while its pool's model is renamed."""

    pools: dict[str, list[PoolSpec]]
    aliases: dict[str, list[str]]


def find_names(
    pools: Mapping[str, PoolSpec], histories: Mapping[str, PoolHistory], endpoints: Iterable[EndpointRecord]
) -> ServedNames:
    names = ServedNames(pools={}, aliases={})
    running: dict[str, set[str]] = defaultdict(set)
    for endpoint in endpoints:
        running[endpoint.pool].add(endpoint.template_hash)
        names.pools[endpoint.model] = []
    live_settings = {
        name: _live_settings(pools[name], histories.get(name, PoolHistory()), running[name]) for name in pools
    }
    for name, revisions in live_settings.items():
        for model in {settings.model for settings in revisions}:
            names.pools.setdefault(model, []).append(pools[name])
    for name, revisions in sorted(live_settings.items()):
        for alias in (alias for settings in revisions for alias in settings.aliases):
            # a pool may turn its own model's name into an alias, and both revisions then answer to it
            is_free = alias not in names.pools or names.pools[alias] == [pools[name]]
            models = {settings.model for settings in revisions if alias in (settings.model, *settings.aliases)}
            if is_free and models != {alias}:
                names.aliases.setdefault(alias, sorted(models))
    return names


def _live_settings(pool: PoolSpec, history: PoolHistory, running: set[str]) -> list[RevisionSettings]:
    current = settings_of(pool)
    settings_by_hash = history.settings | {template_hash(pool): current}
    return [settings_by_hash.get(revision_hash, current) for revision_hash in sorted({history.stable, *running})]
