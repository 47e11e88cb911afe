"""Keeps a pool's own settings with each revision of its templates, and gives them back to that revision's replicas.

Invariant: the revision that has the spec's hash follows the spec, so aliases and the canary change without a rollout.
Every other revision keeps the settings that it had last.
"""

from collections.abc import Iterable, Sequence
from itertools import product

import msgspec
from msgspec.structs import asdict, replace

from infctl.store.records.cluster import PoolSpec
from infctl.store.records.controller import PoolRevision, PoolStatus, RevisionSettings
from infctl.store.spec_hash import template_hash


def settings_of(pool: PoolSpec) -> RevisionSettings:
    return msgspec.convert(pool, RevisionSettings, from_attributes=True)


def stored_settings(status: PoolStatus | None) -> dict[str, RevisionSettings]:
    """Return the settings of the revisions that have any, by template hash."""
    history = status.history if status else []
    return {revision.template_hash: revision.settings for revision in history if revision.settings}


def apply_settings(pool: PoolSpec, settings: RevisionSettings | None) -> PoolSpec:
    return replace(pool, **asdict(settings)) if settings else pool


def pool_for_revision(pool: PoolSpec, status: PoolStatus | None, revision_hash: str) -> PoolSpec:
    """Return the pool as a group with this template hash sees it. A hand-written group has none, and sees the spec."""
    settings = stored_settings(status).get(revision_hash)
    if settings is None or settings == settings_of(pool) or revision_hash == template_hash(pool):
        return pool
    return apply_settings(pool, settings)


def record_settings(
    history: Sequence[PoolRevision], pool: PoolSpec, stored: PoolStatus | None, served_models: Iterable[str]
) -> list[PoolRevision]:
    """Return a planned history with each revision's settings and note. `served_models` are those of the endpoints."""
    known = stored_settings(stored) | {template_hash(pool): settings_of(pool)}
    models = {pool.model, *served_models}
    notes = {revision.number: revision.change_note for revision in stored.history} if stored else {}
    if history and pool.change_note and pool.change_note.template_hash == history[0].template_hash:
        notes[history[0].number] = pool.change_note
    return [
        replace(
            revision,
            settings=known.get(revision.template_hash) or _recover_settings(revision, pool, models),
            change_note=notes.get(revision.number),
        )
        for revision in history
    ]


def _recover_settings(revision: PoolRevision, pool: PoolSpec, models: Iterable[str]) -> RevisionSettings | None:
    """Find the model name and KV store of a revision that 0.2.0 stored. Its hash covers both, and so proves a guess."""
    for model, kv_store in product(models, (pool.kv_store, None)):
        guess = replace(pool, model=model, kv_store=kv_store, roles=revision.roles, restarted_at=revision.restarted_at)
        if template_hash(guess) == revision.template_hash:
            return settings_of(guess)
    return None
