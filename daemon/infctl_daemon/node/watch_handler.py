"""Applies watched key changes to the cluster snapshot and notifies the affected groups.

An undecodable record is logged once and changes nothing. Neither does a store outage (R5).
"""

from collections.abc import Callable, Mapping

from infctl.domain.causes import Cause
from infctl.domain.group import events as ev
from infctl.store.codec import BadRecord, decode
from infctl.store.records.cluster import (
    FaultNotice,
    Generation,
    GroupSpec,
    NodeLease,
    NodeSpec,
    NodeStatus,
    PoolSpec,
    RankPart,
    Suspicion,
)
from infctl.store.records.gpus import Policy
from infctl.store.records.intents import Hold
from infctl.store.records.models import WantedModels
from infctl_daemon.node.context import NodeContext
from infctl_daemon.node.groups.group_loop import GroupLoop
from infctl_daemon.node.groups.members import MemberRegistry
from infctl_daemon.node.groups.orphans import OrphanReaper
from infctl_daemon.node.intents.runner import IntentRunner


class WatchHandler:
    """`apply` acts on a specification that this node owns."""

    def __init__(
        self,
        context: NodeContext,
        loops: Mapping[str, GroupLoop],
        members: MemberRegistry,
        apply: Callable[[GroupSpec], None],
        publish_node_status: Callable[[], None],
        on_policy_changed: Callable[[], None] = lambda: None,
    ) -> None:
        self._context = context
        self._loops = loops
        self._members = members
        self._apply = apply
        self._publish_node_status = publish_node_status
        self._on_policy_changed = on_policy_changed
        self.intents = IntentRunner(context, loops.get, self.release_group)
        self.orphans = OrphanReaper(context, loops)
        self.unreadable: set[str] = set()

    def changed(self, key: str, value: bytes | None, revision: int) -> None:
        """Handle one written or deleted key."""
        parts = self._context.keys.parts(key)
        try:
            self._members.changed(parts, value)
            match parts:
                case ("groups", group, "spec"):
                    self._on_group_spec(group, value, revision)
                    self.intents.start_open()
                case ("groups", group, "generation") if value is not None and group in self._loops:
                    if (registered := decode(Generation, value)).fenced:
                        self._loops[group].post(ev.GenerationRaised(registered.launch, registered.generation))
                case ("groups", group, "hold"):
                    self._on_hold(group, value)
                case ("nodes", node, "spec"):
                    self._on_node_spec(node, value)
                case ("nodes", node, "lease"):
                    self._on_node_lease(node, value)
                case ("nodes", node, "status"):
                    self._on_node_status(node, value)
                case ("nodes", "@controller", "models"):
                    self._context.cluster.wanted_models = decode(WantedModels, value) if value else WantedModels()
                    self._context.downloads.changed.set()
                case ("policy",):
                    self._context.cluster.policy = decode(Policy, value) if value is not None else Policy()
                    self._on_policy_changed()
                case ("groups", group, "ranks", launch, node):
                    part = decode(RankPart, value) if value is not None else None
                    self._context.cluster.set_part(launch, node, part)
                    if group in self._loops:
                        self._loops[group].hosts_changed(launch)
                        self._context.gpus.remote_suspicion_changed(group, launch)
                case ("intents", *name):
                    self.intents.changed(tuple(name), value)
                case ("gateways", name):
                    self.orphans.changed(name, value)
                case ("pools", pool, "spec"):
                    self._on_pool_spec(pool, value)
                case ("faults", group, _) if value is not None and group in self._loops:
                    self._loops[group].on_fault_notice(decode(FaultNotice, value))
                case ("suspicions", group, launch, gateway) if group in self._loops:
                    self._on_suspicion(group, launch, gateway, value)
        except BadRecord as error:
            if key not in self.unreadable:
                self.unreadable.add(key)
                self._context.log.error("ignoring a record that cannot be decoded", key=key, why=error.message)
        else:
            self.unreadable.discard(key)

    def _on_group_spec(self, group: str, value: bytes | None, revision: int) -> None:
        cluster = self._context.cluster
        spec = decode(GroupSpec, value) if value is not None else None
        if spec is None:
            cluster.owners.pop(group, None)
        else:
            cluster.owners[group] = spec.node
        if spec is None or spec.node != self._context.node:
            spec_entry = cluster.specs.pop(group, None)
            # a launch that was adopted while its spec was unreadable runs without a known spec
            unreadable = self._context.keys.group_spec(group) in self.unreadable
            if (spec_entry is not None or unreadable) and group in self._loops:
                self._loops[group].post(ev.SpecDeleted(Cause.DELETED if spec is None else Cause.MOVED))
                self._publish_node_status()
            if spec_entry is not None and spec is None:
                if group in self._loops:
                    self._loops[group].drop_status()
                self.intents.on_group_deleted(group)
            return
        cluster.specs[group] = (spec, revision)
        self._apply(spec)

    def _on_hold(self, group: str, value: bytes | None) -> None:
        holds = self._context.cluster.holds
        if value is None:
            holds.pop(group, None)
            self.intents.on_hold_lifted(group)
            self.release_group(group)
            return
        holds[group] = decode(Hold, value)
        if group in self._context.cluster.specs:
            self._apply(self._context.cluster.specs[group][0])
            self._publish_node_status()  # a drained replica's GPUs are free

    def _on_node_spec(self, node: str, value: bytes | None) -> None:
        cluster = self._context.cluster
        cordons = {group: cluster.find_cordon(spec) for group, (spec, _) in cluster.specs.items()}
        cluster.node_specs[node] = decode(NodeSpec, value) if value is not None else NodeSpec()
        for group, cordon in cordons.items():
            if cordon and cordon != cluster.find_cordon(cluster.specs[group][0]):
                self.release_group(group)

    def _on_node_lease(self, node: str, value: bytes | None) -> None:
        nodes = self._context.cluster.nodes
        if value is None:
            nodes.pop(node, None)
        else:
            nodes[node] = decode(NodeLease, value)
            self._release_groups_waiting_for(node)

    def _on_node_status(self, node: str, value: bytes | None) -> None:
        """Track another host's GPUs, which decide whether a multi-host launch may start."""
        if node == self._context.node:
            return
        gpus = decode(NodeStatus, value).gpus if value is not None else []
        if gpus != self._context.cluster.gpus.get(node, []):
            self._context.cluster.gpus[node] = gpus
            self._release_groups_waiting_for(node)

    def _release_groups_waiting_for(self, member: str) -> None:
        for group, (spec, _) in list(self._context.cluster.specs.items()):
            has_begun = group in self._loops and self._loops[group].begun
            if not has_begun and member in {host.node for host in spec.placement[1:]}:
                self.release_group(group)

    def release_group(self, group: str) -> None:
        """Apply the group's specification again after a hold is lifted."""
        if (spec_entry := self._context.cluster.specs.get(group)) is not None:
            self._apply(spec_entry[0])

    def _on_pool_spec(self, pool: str, value: bytes | None) -> None:
        cluster = self._context.cluster
        if value is None:
            cluster.pools.pop(pool, None)  # running groups continue; new launches wait for the pool
            return
        is_new = pool not in cluster.pools
        cluster.pools[pool] = decode(PoolSpec, value)
        if is_new:
            for spec, _ in list(cluster.specs.values()):
                if spec.pool == pool:
                    self._apply(spec)

    def _on_suspicion(self, group: str, launch: str, gateway: str, value: bytes | None) -> None:
        suspicions = self._context.cluster.suspicions
        if value is None:
            suspicions.get((group, launch), {}).pop(gateway, None)
            if not suspicions.get((group, launch)):
                suspicions.pop((group, launch), None)
        else:
            suspicions.setdefault((group, launch), {})[gateway] = decode(Suspicion, value)
        self._loops[group].executor.on_suspicions_changed(launch)
