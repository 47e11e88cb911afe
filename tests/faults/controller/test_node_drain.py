"""`infctl drain` of nodes and GPUs with groups of the controller."""

import asyncio
import json
from pathlib import Path

import pytest

from infctl.domain.operations.planner.spec import SPREAD_AFTER, Placement
from infctl.store.codec import encode
from infctl.store.records.cluster import Drain, GroupStatus, NodeSpec, PoolSpec, RoleSpec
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


async def test_blocked_node_drain_stops_no_pool(tmp_path: Path) -> None:
    async with templated(tmp_path, nodes=1, replicas=2) as cluster:
        for name, arguments in {"solo": (), "slow": ("--sim-load-seconds", "3000")}.items():
            role = RoleSpec(replicas=1, template=cluster.template(*arguments), placement=Placement(use_gpus=False))
            pool = PoolSpec(name=name, model=name, min_ready=0, roles={"unified": role})
            await cluster.store.put(cluster.keys.pool_spec(name), encode(pool))
        groups = ["solo-0", "tiny-0", "tiny-1"]
        before = await cluster.ready(*groups)

        _, _, plan = await cluster.cli("drain", "node/n1", "--dry-run")
        code, out, err = await cluster.cli("drain", "node/n1", "--yes", "--deadline", "8s")
        assert (code, out) == (6, ""), err
        assert [await cluster.endpoint(group) for group in groups] == list(before)
        assert (await cluster.read_record(cluster.keys.group_status("slow-0"), GroupStatus)).phase == "loading"
        assert [line for line in plan.splitlines() if line.startswith("warning: ") and "etcd" not in line] == [
            "warning: nothing stops while MinReady blocks the drain: pool/tiny needs 1 ready, 0 would be left",
            "warning: model slow will not answer until you undrain node/n1",
            "warning: model solo will not answer until you undrain node/n1",
        ]

        code, out, err = await cluster.cli("drain", "node/n1", "--yes", "--allow-below-min")
        assert code == 0 and "model tiny will not answer" in err, out + err
        assert not (await cluster.store.range(cluster.keys.endpoints)).kvs


async def test_drains_of_one_command_are_decided_together(tmp_path: Path) -> None:
    async with templated(tmp_path, nodes=2, replicas=2) as cluster:
        groups = await cluster.groups()
        for targets in (["node/n1", "node/n2"], [f"group/{group}" for group in groups]):
            async with ready_counts(cluster) as counts:
                code, _, err = await cluster.cli("drain", *targets, "--yes", "--deadline", "4s")
            assert (code, min(counts)) == (6, 2), err
            assert "will not answer" not in err


async def test_one_gpu_is_drained_and_replicas_spread_again(tmp_path: Path) -> None:
    async with templated(tmp_path, nodes=2, daemon_flags=["--simulated-gpus", "2"]) as cluster:

        async def run(line: str, code: int = 0) -> str:
            exit_code, out, err = await cluster.cli(*line.split())
            assert exit_code == code, out + err
            return out + err

        async def list_used() -> list[str]:
            await cluster.settled()
            gpus = [item["status"] for item in json.loads(await run("gpu ls -o json"))["items"]]
            taken = {(spec.node, *spec.hosts[0].gpus) for spec in (await cluster.groups()).values()}
            return [f"{gpu['node']}/{gpu['index']}" for gpu in gpus if (gpu["node"], gpu["uuid"]) in taken]

        await run("cordon gpu/n1/0 -m hot")
        assert "already cordoned" in await run("cordon gpu/n1/0")
        await run("cordon gpu/n1/7", code=5)
        await cluster.apply_pool(2, roles={"unified": RoleSpec(replicas=2, template=cluster.template())})
        assert await list_used() == ["n1/1", "n2/0"]
        async with ready_counts(cluster) as counts:
            assert "the controller first starts another group" in await run("drain gpu/n1/1 --yes -m hot")
            assert await list_used() == ["n2/0", "n2/1"]
            assert "hot" in await run("gpu show n1/1")
            await run("undrain gpu/n1/1")

            async def has_spread() -> bool:
                return {spec.node for spec in (await cluster.groups()).values()} == {"n1", "n2"}

            await until(has_spread, SPREAD_AFTER + SETTLE_S, "a replica returns", every=5)
            assert (await list_used())[0] == "n1/1"
        assert min(counts) == 2

        # without room, the group stops; it waits for the cordon, and a restart cannot get around that
        await run("drain gpu/n2/0 gpu/n2/1 --yes")
        (stopped,) = (name for name, spec in (await cluster.groups()).items() if spec.node == "n2")
        assert await cluster.endpoint(stopped) is None
        await run(f"undrain group/{stopped}")
        assert "is cordoned" in await run(f"restart group/{stopped} --yes", code=6)
        assert await cluster.endpoint(stopped) is None
        await run("uncordon gpu/n2/0 gpu/n2/1")
        await cluster.settled()
        await run("cordon gpu/n2/0 gpu/n2/1")
        await run("drain gpu/n1/1 --yes")
        assert "1 group starts again" in await run("undrain gpu/n1/1")
        assert (await list_used())[0] == "n1/1"
