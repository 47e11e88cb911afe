"""A cluster of several node daemons whose pool `tiny` has a template, so that the controller makes its groups."""

import contextlib
import json
import signal
from collections.abc import AsyncIterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from infctl.domain.operations.planner.spec import Placement, RolloutPolicy
from infctl.store.codec import decode, encode
from infctl.store.records.cluster import Drain, EndpointRecord, GroupSpec, Health, PoolSpec, Restart, RoleSpec
from infctl.store.records.controller import Leader, PoolStatus
from infctl_daemon.engine.sim.model import write_model
from tests.support.clients.stream_client import until
from tests.support.clusters.cluster import BIN, Cluster
from tests.support.clusters.lenient_timers import LIMITS, unless_simulated
from tests.support.clusters.noded import Noded
from tests.support.engines.engine_env import ENGINE_ENV
from tests.support.store.etcd import BINARIES, LiveEtcd

SETTLE_S = 180.0


class TemplatedCluster(Cluster):
    """`daemons` are the nodes n1, n2, ... by name. They have no GPUs, so `max_per_node` limits their room."""

    daemons: dict[str, Noded]

    def template(self, *arguments: str, **fields: Any) -> GroupSpec:
        """Return a template for a simulated engine with these further arguments and `GroupSpec` fields."""
        base = GroupSpec(
            name="", pool="", node="", engine="sim", model_path=str(self.folder / "model"), max_running=256,
            max_queued=64, engine_args=["--sim-named-memory", *arguments], env=dict(ENGINE_ENV),
            restart=Restart(first_delay=0.2, max_delay=0.5), drain=Drain(hand_over=5.0), health=Health(warmup=False),
        )  # fmt: skip
        return replace(base, **fields)

    async def apply_pool(
        self, replicas: int, template: GroupSpec | None = None, *, max_per_node: int = 0, spares: int = 0, **fields: Any
    ) -> None:
        """Write the pool's spec. `fields` are those of `PoolSpec`, and may replace `roles`."""
        placement = Placement(use_gpus=False, max_per_node=max_per_node)
        role = RoleSpec(replicas=replicas, spares=spares, template=template or self.template(), placement=placement)
        pool = PoolSpec(name="tiny", model="tiny", roles={"unified": role}, rollout=RolloutPolicy(min_healthy=0.5))
        await self.store.put(self.keys.pool_spec("tiny"), encode(replace(pool, **fields)))

    async def groups(self) -> dict[str, GroupSpec]:
        listed = await self.store.range(self.keys.groups)
        return {(g := decode(GroupSpec, kv.value)).name: g for kv in listed.kvs if kv.key.endswith("/spec")}

    async def pool_status(self) -> PoolStatus | None:
        """Return the controller's status, if it is that of the current spec."""
        spec = await self.store.get(self.keys.pool_spec("tiny"))
        kv = await self.store.get(self.keys.pool_status("tiny"))
        status = decode(PoolStatus, kv.value) if kv else None
        return status if spec and status and status.spec_revision == spec.mod_revision else None

    async def settled(self, state: str = "complete", timeout: float = SETTLE_S) -> dict[str, GroupSpec]:
        """Wait until the rollout has this state and exactly the wanted groups exist and are routed to; return them."""

        async def reached() -> bool:
            status = await self.pool_status()
            roles = status.roles.values() if status else ()
            whole = all(role.groups == role.ready == role.desired + len(role.spares) for role in roles)
            return status is not None and status.state == state and whole

        try:
            await until(reached, timeout, f"the pool is {state}", every=0.1)
        except AssertionError as error:
            raise AssertionError(f"{error}: {await self.pool_status()}") from None
        groups = await self.groups()
        await self.ready(*groups)
        return groups

    async def leader(self, other_than: str = "") -> str:
        """Wait for a node to run the controller."""

        async def elected() -> str:
            leader = await self.read_record(self.keys.controller_leader, Leader)
            return leader.node if isinstance(leader, Leader) and leader.node != other_than else ""

        return await until(elected, SETTLE_S, "a leader", every=0.1)


@contextlib.asynccontextmanager
async def ready_counts(cluster: Cluster) -> AsyncIterator[list[int]]:
    """Afterwards, the list holds the number of ready endpoints at every revision during the block."""
    counts: list[int] = []
    store = cluster.store
    prefix = cluster.keys.endpoints
    first = (await store.range(prefix)).revision
    yield counts
    for revision in range(first, (await store.range(prefix)).revision + 1):
        kvs = (await store.range(prefix, revision=revision)).kvs
        counts.append(sum(decode(EndpointRecord, kv.value).state == "ready" for kv in kvs))


@contextlib.asynccontextmanager
async def templated(
    folder: Path,
    nodes: int = 2,
    replicas: int = 0,
    *,
    limits: Mapping[str, float] | None = None,
    gateway: Sequence[str] = (),
    own_disks: bool = False,
    daemon_flags: Sequence[str] = (),
    **pool: Any,
) -> AsyncIterator[TemplatedCluster]:
    """Start the cluster. With `replicas`, apply the pool (see `apply_pool`) and wait for its groups.

    With `own_disks`, each daemon has its own model cache, and `/proc/self/cwd` is its folder.
    """
    etcd = await LiveEtcd(BINARIES[0], folder / "etcd").start()
    cluster = TemplatedCluster(folder, etcd, record=False)
    limits = unless_simulated(LIMITS) if limits is None else limits
    calm = {**unless_simulated({"loadsPollSeconds": 1.0, "probeSeconds": 5.0}), **limits}
    cluster.daemons = {f"n{n}": Noded(folder / f"n{n}", etcd.endpoint, f"n{n}", calm) for n in range(1, nodes + 1)}
    try:
        write_model(folder / "model")
        for daemon in cluster.daemons.values():
            if own_disks:
                daemon.inside = ["env", f"--chdir={daemon.folder}", f"HF_HUB_CACHE={daemon.folder}/cache"]
            daemon.flags += daemon_flags
            daemon.start()
        config = folder / "gateway.yaml"
        config.write_text(json.dumps({"apiVersion": "infctl/v1", "kind": "GatewayConfig", "limits": dict(limits)}))
        await cluster.start_gateway(gateway or (str(BIN / "infctl-gateway"), "--config", str(config)))

        async def registered() -> bool:
            listed = {kv.key for kv in (await cluster.store.range(cluster.keys.nodes)).kvs}
            return all({cluster.keys.node_lease(n), cluster.keys.node_status(n)} <= listed for n in cluster.daemons)

        await until(registered, SETTLE_S, "every node has registered", every=0.1)
        if replicas:
            await cluster.apply_pool(replicas, **pool)
            await cluster.settled()
        yield cluster
    finally:
        for daemon in cluster.daemons.values():  # all at once, and before etcd goes
            if daemon.process is not None and daemon.process.poll() is None:
                daemon.signal(signal.SIGTERM)
        await cluster.close()
        for daemon in cluster.daemons.values():
            await daemon.close()
        await etcd.close()
