"""`infctl drain node/n` on nodes with groups of the controller."""

import asyncio
from pathlib import Path

import pytest

from infctl.domain.operations.planner.spec import Placement
from infctl.store.records.cluster import Drain, NodeSpec, RoleSpec
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.templated import SETTLE_S, TemplatedCluster, ready_counts, templated
from tests.support.store.etcd import BINARIES

pytestmark = [
    pytest.mark.faults,
    pytest.mark.simulated,
    pytest.mark.skipif(not BINARIES, reason="no etcd on this machine"),
]

HOLD = ("--sim-fault", "hold:at=20")


async def start_held_stream(cluster: TemplatedCluster, group: str) -> asyncio.Task[Seen]:
    """Start a stream of 30 tokens, which can finish only on a second group."""
    output = Seen()
    task = asyncio.create_task(watch(cluster.url, body(tokens=30), output, group=group))
    await until(lambda: len(output.ids) >= 20, SETTLE_S, "the stream is held")
    return task


async def test_replacement_serves_before_drain(tmp_path: Path) -> None:
    async with templated(tmp_path, nodes=2) as cluster:
        template = cluster.template(*HOLD, drain=Drain(hand_over=0.5))
        await cluster.apply_pool(1, template, min_ready=0)  # so that only the replacement holds the drain back
        (old,) = (await cluster.settled()).values()
        stream = await start_held_stream(cluster, old.name)
        async with ready_counts(cluster) as counts:
            code, out, err = await cluster.cli("drain", f"node/{old.node}", "--yes")
            assert code == 0 and "the controller first starts another group" in err, out + err
            output = await stream
        assert (len(output.ids), output.done, output.error, min(counts)) == (30, True, None, 1)

        async def is_removed() -> bool:
            return old.name not in await cluster.groups()

        await until(is_removed, SETTLE_S, "the drained group is removed")
        (new,) = (await cluster.settled()).values()
        assert new.node != old.node

        # without room, the drain does not wait for what cannot come
        code, out, err = await cluster.cli("drain", f"node/{new.node}", "--yes")
        assert code == 0 and await cluster.endpoint(new.name) is None, out + err


async def test_node_drain_waits_for_controller_drain(tmp_path: Path) -> None:
    async with templated(tmp_path, nodes=1) as cluster:
        template = cluster.template(*HOLD, drain=Drain(hand_over=400.0))
        await cluster.apply_pool(1, template)
        (group,) = await cluster.settled()
        stream = await start_held_stream(cluster, group)
        await cluster.apply_pool(0, template)
        await until(lambda: cluster.store.get(cluster.keys.group_hold(group)), SETTLE_S, "the controller drains it")
        command = asyncio.create_task(cluster.cli("drain", "node/n1", "--yes"))

        async def has_begun() -> bool:
            return command.done() or await cluster.read_record(cluster.keys.node_spec("n1"), NodeSpec) is not None

        await until(has_begun, SETTLE_S, "the node drain has begun")
        _, table, _ = await cluster.cli("get", "nodes")
        assert "Draining" in table and not command.done()
        stream.cancel()
        code, out, err = await command
        assert code == 0 and await cluster.endpoint(group) is None, out + err


async def test_multi_host_group_leaves_drained_member(tmp_path: Path) -> None:
    async with templated(tmp_path, nodes=3) as cluster:
        template = cluster.template(*HOLD, tp=2, drain=Drain(hand_over=0.5))
        role = RoleSpec(replicas=1, template=template, placement=Placement(hosts=2, use_gpus=False))
        await cluster.apply_pool(1, roles={"unified": role})
        (old,) = (await cluster.settled()).values()
        member = old.hosts[1].node
        stream = await start_held_stream(cluster, old.name)
        async with ready_counts(cluster) as counts:
            code, out, err = await cluster.cli("drain", f"node/{member}", "--yes")
            assert code == 0, out + err
            output = await stream
        assert (len(output.ids), output.done, min(counts)) == (30, True, 1)
        await until(lambda: cluster.events("group.removed"), SETTLE_S, "the drained group is removed")
        (new,) = (await cluster.settled()).values()
        assert member not in {host.node for host in new.hosts}
