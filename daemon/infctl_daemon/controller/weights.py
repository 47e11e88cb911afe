"""Reads from the nodes' reports where the pools' weights and images are, and says what nodes should look for."""

from collections.abc import Iterator

from infctl.domain.engine.hub import Repo, describe_lack_of_room, repo_of
from infctl.domain.operations.planner.cluster import Weights
from infctl.domain.operations.planner.spec import needs_pull
from infctl.store.model_use import pin
from infctl.store.records.cluster import GroupSpec, PoolSpec
from infctl.store.records.images import PullStatus
from infctl.store.records.models import ModelCopy, ModelReport, WantedModels
from infctl.store.spec_hash import template_hash
from infctl_daemon.controller.snapshot import Snapshot

TemplateKey = tuple[str, str, str]  # pool, template hash and role


def _list_templates(snapshot: Snapshot) -> Iterator[tuple[TemplateKey, GroupSpec]]:
    """Yield the templates that groups may be made from."""
    for name in snapshot.pools.keys() | snapshot.pool_status.keys():
        pool = snapshot.pools.get(name)  # it may be unreadable
        revisions = {template_hash(pool): pool.roles} if pool else {}
        if status := snapshot.pool_status.get(name):
            in_use = (status.target, status.stable, status.previous)
            revisions |= {past.template_hash: past.roles for past in status.history if past.template_hash in in_use}
        for revision, roles in revisions.items():
            yield from (((name, revision, role), spec.template) for role, spec in roles.items())


def list_wanted(snapshot: Snapshot) -> WantedModels:
    paths = {spec.model_path for _, spec in _list_templates(snapshot) if spec.model_path.startswith("/")}
    pulls: dict[str, dict[str, str]] = {}
    for name, status in sorted(snapshot.pool_status.items()):
        for node in status.sleep.pull_on if name in snapshot.pools else ():
            pulls.setdefault(node, {})[name] = template_hash(snapshot.pools[name])
    return WantedModels(paths=sorted(paths), pulls=pulls)


def _read_reports(snapshot: Snapshot) -> dict[str, ModelReport | None]:
    nodes = (node for node in snapshot.node_leases if node in snapshot.node_status)
    return {node: snapshot.node_status[node].models for node in nodes}


def have_all_reported(snapshot: Snapshot, wanted: WantedModels) -> bool:
    reports = _read_reports(snapshot).values()
    return all(report and {copy.model for copy in report.copies}.issuperset(wanted.paths) for report in reports)


class WeightFinder:
    def __init__(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot
        self._reports = _read_reports(snapshot)
        self._copies: dict[str, list[tuple[str, ModelCopy]]] = {}  # with their nodes, by model
        for node, report in self._reports.items():
            for copy in report.copies if report else ():
                self._copies.setdefault(copy.model, []).append((node, copy))
        self.by_template: dict[TemplateKey, Weights] = {}
        for (pool, revision, role), spec in _list_templates(snapshot):
            if repo := repo_of(spec.model_path, spec.engine_args):
                self.by_template[pool, revision, role] = self._find_commit(pin(snapshot, pool, repo), pool, revision)
            elif spec.model_path.startswith("/"):
                self.by_template[pool, revision, role] = self._find_folder(spec.model_path)

    def _find_folder(self, path: str) -> Weights:
        problems = dict.fromkeys(self._reports, f"has not found {path} yet")
        problems |= {node: copy.problem for node, copy in self._copies.get(path, ())}
        obstacles = {node: problem for node, problem in problems.items() if problem}
        return Weights(problems.keys() - obstacles.keys(), obstacles)

    def _find_commit(self, repo: Repo, pool: str, revision: str) -> Weights:
        of_model = self._copies.get(repo.id, ())
        copies = {node: copy for node, copy in of_model if repo.ref in (copy.commit, *copy.refs)}
        held_on = {node for node, copy in copies.items() if copy.is_complete}
        full_size = max((copy.full_size for copy in copies.values()), default=0)
        # another commit may have the same weights, and a running download has checked for itself
        may_fit = {node for node, copy in of_model if copy.is_complete or copy.is_downloading}
        obstacles = {}
        for node, report in self._reports.items():
            needed = full_size - (copies[node].size if node in copies else 0)
            pull = self._read_pull(node, pool, revision)
            if pull and pull.is_refused and node not in held_on:
                obstacles[node] = pull.message
            elif report and report.room is not None and needed > report.room and node not in may_fit:
                obstacles[node] = describe_lack_of_room(needed, report.room)
        return Weights(held_on, obstacles)

    def _read_pull(self, node: str, pool: str, revision: str) -> PullStatus | None:
        status = self._snapshot.node_status.get(node)
        pull = status.pulls.get(pool) if status else None
        return pull if pull and pull.template_hash == revision else None

    def _list_pulling(self, pool: PoolSpec) -> set[str]:
        """Return the pool's present and intended hosts."""
        groups = self._snapshot.groups.values()
        status = self._snapshot.pool_status.get(pool.name)
        nodes = {host.node for group in groups if group.pool == pool.name for host in group.placement}
        return nodes.union(status.sleep.pull_on if status else ())

    def find_pulled(self, pool: PoolSpec) -> set[str] | None:
        """Return the nodes that need not, or cannot, fetch anything ahead for the pool's spec; None if none has to."""
        roles = [role for role, spec in pool.roles.items() if needs_pull(spec.template)]
        if not roles:
            return None
        revision = template_hash(pool)
        nodes = self._snapshot.node_leases
        pulls = {node: self._read_pull(node, pool.name, revision) for node in nodes}
        pulled = {node for node, pull in pulls.items() if pull and not pull.message}
        if not any(spec.template.image for spec in pool.roles.values()):
            holders = (self.by_template[pool.name, revision, role].held_on for role in roles)
            # a report only guesses that a copy is whole, so a node that pulls has the last word
            pulled |= set(nodes).intersection(*holders) - self._list_pulling(pool)
            pulled |= nodes.keys() - self._reports.keys()
        return pulled

    def find_open_pulls(self, pool: PoolSpec, pulled: set[str]) -> dict[str, PullStatus]:
        """Return the hosts that cannot run the pool's spec yet."""
        revision = template_hash(pool)
        nodes = self._list_pulling(pool)
        not_begun = PullStatus(template_hash=revision, message="its daemon has not begun the pull", has_failed=True)
        pulls = {node: self._read_pull(node, pool.name, revision) or not_begun for node in nodes - pulled}
        return {node: pull for node, pull in pulls.items() if pull.message}
