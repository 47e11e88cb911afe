"""Works out what stopping hosts would do to etcd's quorum."""

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from urllib.parse import urlsplit

from infctl.adapters.etcd import EtcdStore
from infctl.adapters.etcd.admin import EtcdAdmin, EtcdMember
from infctl.client.connect import ClusterTarget
from infctl.client.diagnose.cluster_doctor import probe_member
from infctl.client.ops.identities import list_identities
from infctl.client.state.read import read_prefixes
from infctl.config.host_address import is_loopback
from infctl.domain.errors import ConfigError, StoreError
from infctl.ports.store import Store
from infctl.store.keys import Keys
from infctl.store.records.access import CONTROL
from infctl.view.state.snapshot import Snapshot


@dataclass(frozen=True, slots=True)
class Quorum:
    """`members` counts the voters. The lists name hosts: those to stop, and others that are down or drained."""

    members: int
    stopping: list[str]
    down: list[str]
    drained: list[str]

    @property
    def needed(self) -> int:
        return self.members // 2 + 1

    @property
    def remaining(self) -> int:
        return self.members - len(self.stopping) - len(self.down)


async def forecast_quorum(
    store: Store, keys: Keys, cluster_target: ClusterTarget, nodes: Sequence[str]
) -> Quorum | None:
    """Return None if no member runs on these nodes. Raises StoreError."""
    if not nodes or not isinstance(store, EtcdStore):
        return None
    snapshot = await read_prefixes(store, keys, ("nodes",))
    try:
        members = [member for member in await EtcdAdmin(store).members() if not member.learner]
    except StoreError:  # a few releases of etcd list them only for root
        hosts = [host.name for host in await list_identities(store, keys) if host.kind == CONTROL and host.report]
        return _count([(host, host in snapshot.node_leases) for host in hosts], nodes, snapshot)
    addresses = {lease.engines_at: name for name, lease in snapshot.node_leases.items()}
    hosts = [_find_host(member, addresses) for member in members]
    if not set(hosts) & set(nodes):
        return None
    answers = await asyncio.gather(*(_answers(member, cluster_target) for member in members))
    return _count(list(zip(hosts, answers, strict=True)), nodes, snapshot)


def _find_host(member: EtcdMember, addresses: Mapping[str, str]) -> str:
    """Return the node at the member's address, or else its name, which is its node's after `cluster init`."""
    address = urlsplit("".join(member.peer_urls[:1])).hostname or ""
    node = addresses.get(address) if address and not is_loopback(address) else None
    return node or member.name or address


async def _answers(member: EtcdMember, cluster_target: ClusterTarget) -> bool:
    if not member.client_urls:  # it has never started
        return False
    try:
        status = (await probe_member(member.client_urls[0], cluster_target.tls, cluster_target.login)).status
    except ConfigError:  # it advertises an address that this context cannot use
        return False
    return status is not None and bool(status.leader)


def _count(members: Sequence[tuple[str, bool]], nodes: Sequence[str], snapshot: Snapshot) -> Quorum | None:
    """`members` has each member's host, and whether it is up."""
    stopping = sorted(host for host, _ in members if host in nodes)
    others = sorted(member for member in members if member[0] not in nodes)
    down = [host for host, is_up in others if not is_up]
    drained = [host for host, is_up in others if is_up and (spec := snapshot.node_specs.get(host)) and spec.drain]
    return Quorum(len(members), stopping, down, drained) if stopping else None
