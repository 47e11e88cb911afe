"""Which weights the pools need. The controller, `infctl get models` and the daemons' deletions share this."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Protocol

from infctl.domain.engine.hub import Repo, repo_of, tokenizer_repo_of
from infctl.store.records.cluster import EndpointRecord, GroupSpec, ModelCommit, PoolSpec
from infctl.store.records.controller import PoolStatus
from infctl.store.records.models import ModelCopy


class ModelRecords(Protocol):
    pools: dict[str, PoolSpec]
    pool_status: dict[str, PoolStatus]
    groups: dict[str, GroupSpec]
    endpoints: dict[str, EndpointRecord]
    commits: dict[tuple[str, str], ModelCommit]  # by pool and the last part of the key


def pin(records: ModelRecords, pool: str, repo: Repo) -> Repo:
    """Replace a branch or tag by the pool's commit, if it has one yet."""
    resolved = records.commits.get((pool, str(repo).replace("/", "%2F")))
    return replace(repo, ref=resolved.commit) if resolved else repo


def find_users(records: ModelRecords, copy: ModelCopy) -> list[str]:
    """Return the pools whose spec, kept revisions, groups or running engines may need the copy."""
    users = {pool for pool, spec in _list_specs(records) if _may_need(records, pool, spec, copy)}
    if copy.commit:  # a launch may be older than its group's spec
        users |= {endpoint.pool for endpoint in records.endpoints.values() if copy.commit in endpoint.tokenizer}
    return sorted(users)


def _list_specs(records: ModelRecords) -> Iterator[tuple[str, GroupSpec]]:
    for name, pool in records.pools.items():
        yield from ((name, role.template) for role in pool.roles.values())
    for name, status in records.pool_status.items():
        yield from ((name, role.template) for revision in status.history for role in revision.roles.values())
    yield from ((spec.pool, spec) for spec in records.groups.values())


def _may_need(records: ModelRecords, pool: str, spec: GroupSpec, copy: ModelCopy) -> bool:
    if not copy.commit:
        return spec.model_path == copy.model
    # as a path into the cache, a draft model or an adapter
    words = " ".join((spec.model_path, spec.tokenizer, *spec.engine_args))
    if copy.commit in words or any(word.endswith(copy.model) for word in spec.engine_args):
        return True
    if copy.model not in words:
        return False
    repos = filter(None, (repo_of(spec.model_path, spec.engine_args), tokenizer_repo_of(spec.engine_args)))
    pinned = (pin(records, pool, repo) for repo in repos if repo.id == copy.model)
    return any(repo.ref == copy.commit or not repo.pinned for repo in pinned)
