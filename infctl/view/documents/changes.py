"""Incremental diffs of documents, for watches and the dashboard.

Invariant: the reported changes equal the difference between two full listings. Only documents that a changed key can
affect are rebuilt; if that set is unknown, all documents of the kind are.
"""

from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, replace
from enum import StrEnum
from itertools import batched
from typing import Any

from infctl.store.gateway_workers import group_workers
from infctl.store.record_table import prefix_of
from infctl.store.records.cluster import GroupSpec
from infctl.view.documents.build import Doc, documents
from infctl.view.kinds import Kind
from infctl.view.state.hosts import running_spec
from infctl.view.state.load import find_slowdown
from infctl.view.state.snapshot import Snapshot
from infctl.view.state.weights import list_models

Parts = tuple[str, ...]
Key = tuple[str, str]
# the store prefixes that each kind is built from
NEEDS: dict[Kind, tuple[str, ...]] = {
    Kind.NODE: ("nodes", "groups", "endpoints"),
    Kind.GPU: ("nodes",),
    Kind.POOL: ("pools", "groups", "endpoints", "gateways"),
    Kind.GROUP: ("groups", "endpoints", "faults", "nodes", "pools", "gateways"),
    Kind.ENDPOINT: ("endpoints",),
    Kind.STREAM: ("streams",),
    Kind.GATEWAY: ("gateways",),
    Kind.EVENT: ("events",),
    Kind.VERDICT: ("verdicts",),
    Kind.MODEL: ("nodes", "pools", "groups", "endpoints"),
}
# the snapshot fields that enumerate each kind
_LISTING_FIELDS: dict[Kind, tuple[str, ...]] = {
    Kind.NODE: ("node_leases", "node_status", "node_specs"),
    Kind.GPU: ("node_status",),
    Kind.POOL: ("pools",),
    Kind.GROUP: ("groups", "group_status", "generations"),
    Kind.ENDPOINT: ("endpoints",),
    Kind.STREAM: ("streams",),
    Kind.GATEWAY: ("gateways",),
    Kind.EVENT: ("events",),
    Kind.VERDICT: ("poison_requests", "load_limits"),
    Kind.MODEL: (),
}


class ChangeType(StrEnum):
    ADDED = "ADDED"
    MODIFIED = "MODIFIED"
    DELETED = "DELETED"


@dataclass(frozen=True, slots=True)
class Change:
    """`document` is the latest version; `before` is the previous one, if any."""

    type: ChangeType
    kind: Kind
    document: Doc
    before: Doc | None = None


class DocumentTracker:
    """Tracks the last reported documents of one kind."""

    def __init__(self, kind: Kind, snapshot: Snapshot, keep: Callable[[Doc], bool] = lambda _: True) -> None:
        self.kind = kind
        self._keep = keep
        self._hosts: dict[str, tuple[str, ...]] = {}  # by group; used for node documents only
        self._reported = self._build(snapshot)
        self._record_hosts(snapshot)

    @property
    def reported(self) -> list[Doc]:
        return list(self._reported.values())

    def take(self, snapshot: Snapshot, changed: Iterable[Parts]) -> list[Change]:
        """Return the changes since the last call."""
        return next(self.take_in_batches(snapshot, changed), [])

    def take_in_batches(
        self, snapshot: Snapshot, changed: Iterable[Parts], batch_size: int = 0
    ) -> Iterator[list[Change]]:
        """Like `take`, in batches of `batch_size` names. Changes made between batches are reported by the next call."""
        names = self._find_affected(snapshot, changed)
        if names is None:
            names = {name for field in _LISTING_FIELDS[self.kind] for name in getattr(snapshot, field)}
            if self.kind is Kind.GATEWAY:
                names = set(group_workers(snapshot.gateways))
            if self.kind is Kind.MODEL:
                names = set(list_models(snapshot))
                batch_size = 0  # no field of the snapshot lists them
            names.update(name for name, _ in self._reported)
            self._record_hosts(snapshot)
        batch_size = batch_size or max(1, len(names))
        keys = self._make_key_lookup()
        for batch in batched(sorted(names), batch_size, strict=False):
            old = {
                key: document
                for name in batch
                for key in keys(name)
                if (document := self._reported.get(key)) is not None
            }
            yield self._diff(self._build(self._narrow(snapshot, batch)), old)

    def _record_hosts(self, snapshot: Snapshot) -> None:
        if self.kind is Kind.NODE:
            self._hosts = {name: _hosts_of(spec) for name, spec in snapshot.groups.items()}

    def _narrow(self, snapshot: Snapshot, names: Collection[str]) -> Snapshot:
        """Restrict the snapshot to these names and, for nodes, to the groups on them."""
        fields: dict[str, Any] = {
            field: {name: record for name in names if (record := getattr(snapshot, field).get(name)) is not None}
            for field in _LISTING_FIELDS[self.kind]
        }
        if self.kind is Kind.NODE:
            nodes = frozenset(names)
            groups = {group for group, hosts in self._hosts.items() if not nodes.isdisjoint(hosts)}
            groups |= {part.group for hosts in snapshot.parts.values() for node, part in hosts.items() if node in nodes}
            fields["groups"] = {group: snapshot.groups[group] for group in groups if group in snapshot.groups}
        if self.kind is Kind.GATEWAY:
            fields["gateways"] = {
                name: record for name, record in snapshot.gateways.items() if (record.worker_of or name) in names
            }
        return replace(snapshot, **fields)

    def _make_key_lookup(self) -> Callable[[str], Iterable[Key]]:
        """Return a function that maps a listed name to its document keys."""
        if self.kind is not Kind.GPU:
            return lambda name: ((name, name),)
        keys_by_node: dict[str, list[Key]] = {}
        for key in self._reported:
            keys_by_node.setdefault(key[0], []).append(key)
        return lambda node: keys_by_node.get(node, ())

    def _diff(self, new: dict[Key, Doc], old: dict[Key, Doc]) -> list[Change]:
        changes = [Change(ChangeType.DELETED, self.kind, d, d) for n, d in old.items() if n not in new]
        for name, document in new.items():
            before = old.get(name)
            if before is None:
                changes.append(Change(ChangeType.ADDED, self.kind, document))
            elif before != document:
                changes.append(Change(ChangeType.MODIFIED, self.kind, document, before))
        for change in changes:
            if change.type is ChangeType.DELETED:
                del self._reported[self._key_of(change.document)]
            else:
                self._reported[self._key_of(change.document)] = change.document
        return changes

    def _build(self, snapshot: Snapshot) -> dict[Key, Doc]:
        return {self._key_of(d): d for d in documents(snapshot, self.kind) if self._keep(d)}

    def _key_of(self, document: Doc) -> Key:
        """Return (listed name, own name); a moved GPU appears in two nodes' records."""
        name = str(document["metadata"]["name"])
        return str(document["status"]["node"]) if self.kind is Kind.GPU else name, name

    def _find_affected(self, snapshot: Snapshot, changed: Iterable[Parts]) -> set[str] | None:
        """Return the listed names that the changes may affect, or None for all."""
        names: set[str] = set()
        changed_leases: set[str] = set()  # nodes whose lease appeared or expired
        changed_groups: set[str] = set()  # groups whose change affects their nodes
        has_gateway_report = False
        needed = NEEDS[self.kind]
        own_prefix = f"{self.kind.value}s"
        for parts in changed:
            if prefix_of(parts) not in needed:
                continue
            if len(parts) == 1 or self.kind is Kind.GATEWAY:  # a worker's key does not name its gateway
                return None
            if parts[0] == own_prefix:
                names.add(parts[1])
                continue
            match self.kind, parts:
                case Kind.GROUP, ("endpoints" | "faults", group, *_):
                    names.add(group)
                case Kind.GROUP, ("gateways", *_):
                    has_gateway_report = True
                case Kind.GROUP, ("nodes", node, "lease"):
                    changed_leases.add(node)
                case Kind.GROUP, ("pools", pool, "spec" | "status"):
                    names.update(name for name, spec in snapshot.groups.items() if spec.pool == pool)
                case Kind.POOL, ("groups", group, "status") if group in snapshot.groups:
                    names.add(snapshot.groups[group].pool)
                case Kind.NODE, ("endpoints", group) | ("groups", group, "spec" | "status" | "hold"):
                    changed_groups.add(group)
                case Kind.NODE, ("groups", _, "ranks", _, node):
                    names.add(node)
                case Kind.GPU, ("nodes", node, *_):
                    names.add(node)
                case Kind.GROUP, ("nodes" | "pools", *_):
                    pass
                case Kind.NODE, ("groups", _, "generation" | "launches", *_):
                    pass
                case Kind.POOL, ("groups", _, record, *_) if record != "spec":
                    pass
                case _:
                    return None
        if has_gateway_report:  # those that are slow or were; rebuilding all at each report would be too costly
            names.update(name for name in snapshot.endpoints if find_slowdown(snapshot, name))
            names.update(name for (name, _), document in self._reported.items() if document["status"]["slow"])
        if changed_leases:
            names |= _groups_of_nodes(snapshot, changed_leases)
        if changed_groups:
            names |= self._nodes_of(snapshot, changed_groups)
        return names

    def _nodes_of(self, snapshot: Snapshot, groups: set[str]) -> set[str]:
        """Return the nodes on which these groups were placed, are placed or run."""
        nodes = {node for hosts in snapshot.parts.values() for node, part in hosts.items() if part.group in groups}
        for group in groups:
            nodes.update(self._hosts.pop(group, ()))
            if (spec := snapshot.groups.get(group)) is not None:
                nodes.update(self._hosts.setdefault(group, _hosts_of(spec)))
        return nodes


def _hosts_of(spec: GroupSpec) -> tuple[str, ...]:
    return tuple(host.node for host in spec.placement)


def _groups_of_nodes(snapshot: Snapshot, nodes: set[str]) -> set[str]:
    """Return the groups that these nodes own or host, by spec or by running launch."""
    groups = {name for name, status in snapshot.group_status.items() if status.node in nodes}
    for name in {*snapshot.groups, *snapshot.generations}:
        spec = running_spec(snapshot, name)
        if spec is not None and not nodes.isdisjoint(_hosts_of(spec)):
            groups.add(name)
    return groups
