"""The daemon that runs the controller is killed or frozen during a rollout under load; it works with etcd roles."""

import signal
from pathlib import Path

import pytest

from infctl.domain.operations.planner.spec import Placement
from infctl.store.codec import encode
from infctl.store.records.cluster import PoolSpec, RoleSpec
from infctl_daemon.engine.sim.model import write_model
from tests.support.clients.stream_client import until
from tests.support.clients.traffic import traffic
from tests.support.clusters.secured_etcd import secured
from tests.support.clusters.templated import SETTLE_S, TemplatedCluster, ready_counts, templated
from tests.support.network.certs import HAVE_OPENSSL
from tests.support.store.etcd import BINARIES

pytestmark = [pytest.mark.faults, pytest.mark.skipif(not BINARIES, reason="no etcd on this machine")]


async def wait_for_events(cluster: TemplatedCluster, kind: str, count: int) -> None:
    async def have_happened() -> bool:
        return len(await cluster.events(kind)) >= count

    await until(have_happened, SETTLE_S, f"{count} events {kind}")


async def lose_leader(cluster: TemplatedCluster, how: signal.Signals, *, expire: bool) -> None:
    """Bring the leader back once another has taken over. Without `expire`, its lease is revoked to save time."""
    node = await cluster.leader()
    daemon = cluster.daemons[node]
    key = await cluster.store.get(cluster.keys.controller_leader)
    assert key is not None
    daemon.signal(how)
    if not expire:
        await cluster.store.revoke(key.lease)
    await cluster.leader(other_than=node)
    if how is signal.SIGKILL:
        await daemon.ended()
        daemon.start()
    else:
        daemon.signal(signal.SIGCONT)


async def test_rollout_survives_killed_and_frozen_leader(tmp_path: Path) -> None:
    async with templated(tmp_path, nodes=2, replicas=2, min_ready=2) as cluster:
        old = await cluster.groups()
        async with traffic(cluster.url, 5) as load, ready_counts(cluster) as counts:
            await cluster.apply_pool(2, cluster.template("--sim-decode-seconds", "0.01"), min_ready=2)
            await wait_for_events(cluster, "group.created", 3)
            await lose_leader(cluster, signal.SIGKILL, expire=False)
            await wait_for_events(cluster, "group.draining", 1)
            await lose_leader(cluster, signal.SIGSTOP, expire=False)
            new = await cluster.settled()
        assert load.failures == [] and load.served > 0
        assert min(counts) == 2
        assert len(new) == 2 and not {group.template_hash for group in new.values()} & {
            group.template_hash for group in old.values()
        }
        assert [len(await cluster.events(f"group.{kind}")) for kind in ("created", "draining", "removed")] == [4, 2, 2]


@pytest.mark.simulated
@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGSTOP])
async def test_leader_lease_expires_at_each_step(tmp_path: Path, how: signal.Signals) -> None:
    async with templated(tmp_path, nodes=3, replicas=2) as cluster:
        async with traffic(cluster.url, 5) as load:
            await cluster.apply_pool(2, cluster.template("--sim-decode-seconds", "0.01"))
            for step in (1, 2):
                for kind, count in (("created", 2 + step), ("draining", step), ("removed", step)):
                    await wait_for_events(cluster, f"group.{kind}", count)
                    await lose_leader(cluster, how, expire=True)
            assert len(await cluster.settled()) == 2
        assert load.failures == []
        assert [len(await cluster.events(f"group.{kind}")) for kind in ("created", "removed")] == [4, 2]


@pytest.mark.skipif(not HAVE_OPENSSL, reason="no openssl to make certificates with")
async def test_daemon_role_can_run_controller(tmp_path: Path) -> None:
    async with secured(tmp_path) as (cluster, renewed, operator):
        renewed.install()
        cluster.start_daemon()
        cluster.env |= operator
        write_model(tmp_path / "model")
        template = TemplatedCluster.template(cluster)  # type: ignore[arg-type]
        roles = {"unified": RoleSpec(replicas=1, template=template, placement=Placement(use_gpus=False))}
        await cluster.store.put(
            cluster.keys.pool_spec("tiny"), encode(PoolSpec(name="tiny", model="tiny", roles=roles))
        )
        await cluster.ready("tiny-0")
        code, out, err = await cluster.cli("delete", "pool/tiny", "--confirm", "tiny", "--force")
        assert code == 0, out + err

        async def nothing_left() -> bool:
            keys = [kv.key for kv in (await cluster.store.range(cluster.keys.root)).kvs]
            pool_keys = [key for key in keys if cluster.keys.parts(key)[0] in ("pools", "groups", "disruptions")]
            return pool_keys == [cluster.keys.group_generation("tiny-0")]

        await until(nothing_left, SETTLE_S, "only the generation is left", every=0.1)
        assert "StorePermissionDenied" not in cluster.log("noded")
