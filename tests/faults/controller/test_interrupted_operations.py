"""Operations whose daemon, which also runs the controller, is killed: each ends, and leaves nothing that blocks."""

import asyncio
import itertools
import os
import signal
import sys
from collections.abc import AsyncIterator, Awaitable
from pathlib import Path
from typing import Any

import pytest

from infctl.client.ops.intents import WrittenIntent, follow, write_intent
from infctl.domain.operations.intents import IntentKind
from infctl.store.records.cluster import Drain
from infctl.store.records.intents import Disruptions
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.lenient_timers import is_simulated
from tests.support.clusters.noded import killed
from tests.support.clusters.templated import SETTLE_S, TemplatedCluster, ready_counts, templated
from tests.support.doctor import wait_for_finding, wait_until_clean
from tests.support.fakes import dying_noded
from tests.support.store.etcd import BINARIES

pytestmark = [
    pytest.mark.faults,
    pytest.mark.simulated,
    pytest.mark.skipif(not BINARIES, reason="no etcd on this machine"),
]

GROUP = "tiny-0"
TARGET = f"group/{GROUP}"


@pytest.fixture
async def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[TemplatedCluster]:
    """Two replicas on one node. A stream stops at its 20th token, and then holds up a drain."""
    async with templated(tmp_path, nodes=1) as cluster:
        daemon = cluster.daemons["n1"]
        if is_simulated():  # all processes share the patch, and only the daemon's writes count
            count = dying_noded.count_write
            monkeypatch.setattr(
                dying_noded, "count_write", lambda file: os.getpid() == daemon.process.pid and count(file)
            )
            dying_noded.die_after_writes(tmp_path / "countdown")
        else:
            await kill_daemon(cluster)
            daemon.inside = [sys.executable, dying_noded.__file__, str(tmp_path / "countdown")]
            daemon.start()
        template = cluster.template("--sim-fault", "hold:at=20", drain=Drain(hand_over=400.0))
        await cluster.apply_pool(2, template, max_per_node=3)
        await cluster.settled()
        yield cluster


async def kill_daemon(cluster: TemplatedCluster) -> None:
    cluster.daemons["n1"].signal(signal.SIGKILL)
    await cluster.daemons["n1"].ended()


async def start(cluster: TemplatedCluster, kind: str, target: str, **parameters: Any) -> WrittenIntent:
    return await write_intent(cluster.store, cluster.keys, IntentKind(kind), target, parameters=parameters)


async def wait_for_outcome(cluster: TemplatedCluster, written: WrittenIntent) -> str:
    async with asyncio.timeout(SETTLE_S):
        return [status async for status in follow(cluster.store, cluster.keys, written)][-1].outcome


async def operate(cluster: TemplatedCluster, kind: str, target: str) -> None:
    written = await start(cluster, kind, target, below_min=target.startswith("node/"))
    assert await wait_for_outcome(cluster, written) == f"{kind}ed"


async def start_slow(cluster: TemplatedCluster, kind: str, **parameters: Any) -> tuple[WrittenIntent, asyncio.Task]:
    """Start an operation that has its permit, and waits for the returned stream."""
    seen = Seen()
    stream = asyncio.create_task(watch(cluster.url, body(tokens=30), seen, group=GROUP))
    await until(lambda: len(seen.ids) >= 20, SETTLE_S, "the stream is held")
    written = await start(cluster, kind, TARGET, **parameters)

    async def is_withdrawn() -> bool:
        return (await cluster.endpoint(GROUP)).state == "draining"

    await until(is_withdrawn, SETTLE_S, "the endpoint is withdrawn")
    return written, stream


async def revoke_lease(cluster: TemplatedCluster) -> None:
    await cluster.store.revoke((await cluster.store.get(cluster.keys.node_lease("n1"))).lease)


async def assert_nothing_is_held(cluster: TemplatedCluster) -> None:
    async def is_free() -> bool:
        permits = await cluster.read_record(cluster.keys.disruption("tiny"), Disruptions)
        keys = [kv.key for kv in (await cluster.store.range(cluster.keys.groups)).kvs]
        return not (permits and permits.groups) and not any(key.endswith("/hold") for key in keys)

    await until(is_free, 30, "no permit or hold is left", every=0.1)


async def assert_recovered(cluster: TemplatedCluster) -> None:
    await assert_nothing_is_held(cluster)
    await cluster.settled()
    assert (await watch(cluster.url, body(tokens=5))).done
    await wait_until_clean(cluster)


async def interrupt(cluster: TemplatedCluster, writes: int, operation: Awaitable[None]) -> bool:
    """Run the operation, and restart the daemon if it dies after this many writes. Return whether it did."""
    daemon = cluster.daemons["n1"]
    countdown = cluster.folder / "countdown"
    countdown.write_text(str(writes))
    task = asyncio.ensure_future(operation)
    await until(lambda: task.done() or not countdown.exists(), SETTLE_S, "the operation or the daemon ends")
    try:
        countdown.unlink()
    except FileNotFoundError:
        await daemon.ended()
        daemon.start()
        await task
        return True
    await task
    return False


async def interrupt_drain(cluster: TemplatedCluster, writes: int, target: str = TARGET) -> bool:
    was_killed = await interrupt(cluster, writes, operate(cluster, "drain", target))
    assert await cluster.endpoint(GROUP) is None

    async def undrain() -> None:
        await operate(cluster, "undrain", target)
        await cluster.ready(*await cluster.groups(), timeout=SETTLE_S)

    return await interrupt(cluster, writes, undrain()) or was_killed


async def interrupt_node_drain(cluster: TemplatedCluster, writes: int) -> bool:
    return await interrupt_drain(cluster, writes, "node/n1")


async def interrupt_restart(cluster: TemplatedCluster, writes: int) -> bool:
    before = await cluster.endpoint(GROUP)
    was_killed = await interrupt(cluster, writes, operate(cluster, "restart", TARGET))
    after = await cluster.endpoint(GROUP)
    assert after is not None and after.launch != before.launch
    return was_killed


async def interrupt_rollout(cluster: TemplatedCluster, writes: int) -> bool:
    async def roll_out() -> None:
        await cluster.apply_pool(1, cluster.template(max_queued=100 + writes), max_per_node=3)
        settled = asyncio.create_task(cluster.settled())
        while not settled.done():  # these requests are also the rollout's evidence
            seen = await watch(cluster.url, body(tokens=3))
            assert seen.done and seen.error is None, seen
            await asyncio.sleep(0.05)
        assert [group.max_queued for group in settled.result().values()] == [100 + writes]

    async with ready_counts(cluster) as counts:
        was_killed = await interrupt(cluster, writes, roll_out())
    assert min(counts) >= 1
    return was_killed


@pytest.mark.timeout(900)
@pytest.mark.parametrize("first", [1, 2], ids=["odd", "even"])
@pytest.mark.parametrize(
    "operation",
    [
        interrupt_drain,
        pytest.param(interrupt_restart, marks=pytest.mark.long),
        pytest.param(interrupt_node_drain, marks=pytest.mark.long),
        pytest.param(interrupt_rollout, marks=pytest.mark.long),
    ],
)
async def test_daemon_is_killed_after_every_write(cluster: TemplatedCluster, operation: Any, first: int) -> None:
    for writes in itertools.count(first, 2):
        was_killed = await operation(cluster, writes)
        await assert_recovered(cluster)
        print(f"write {writes}: killed={was_killed}")
        if not was_killed:
            break
    assert writes > 5


async def test_daemon_is_killed_after_some_writes(cluster: TemplatedCluster) -> None:
    for operation, writes in ((interrupt_restart, 9), (interrupt_node_drain, 4)):
        assert await operation(cluster, writes)
        await assert_recovered(cluster)


async def test_engine_ends_while_its_drain_has_no_daemon(cluster: TemplatedCluster) -> None:
    drain, stream = await start_slow(cluster, "drain")
    restart = await start(cluster, "restart", "group/tiny-1", below_min=True)
    await wait_for_finding(cluster, "restart of group/tiny-1", f"drain of {TARGET} by", drain.intent.intent)
    await kill_daemon(cluster)
    stream.cancel()
    await killed(cluster.daemons["n1"].pid(GROUP, "main"))
    cluster.daemons["n1"].start()
    assert await wait_for_outcome(cluster, drain) == "drained"
    assert await wait_for_outcome(cluster, restart) == "restarted"
    await operate(cluster, "undrain", TARGET)
    await assert_recovered(cluster)


async def test_resumed_drain_still_waits_for_min_ready(cluster: TemplatedCluster) -> None:
    await operate(cluster, "drain", "group/tiny-1")
    before = await cluster.endpoint(GROUP)
    drain = await start(cluster, "drain", TARGET, deadline_s=24)
    await wait_for_finding(cluster, f"drain of {TARGET}", "MinReady")
    await kill_daemon(cluster)
    await revoke_lease(cluster)
    cluster.daemons["n1"].start()
    assert await wait_for_outcome(cluster, drain) in ("failed", "expired")
    (after,) = await cluster.ready(GROUP)
    assert (after.launch, after.state) == (before.launch, "ready")


@pytest.mark.parametrize("outcome", ["expired", "undrained"])
async def test_drain_that_is_not_resumed_returns_the_group(cluster: TemplatedCluster, outcome: str) -> None:
    before = await cluster.endpoint(GROUP)
    drain, stream = await start_slow(cluster, "drain", deadline_s=8 if outcome == "expired" else 900)
    await kill_daemon(cluster)
    stream.cancel()
    if outcome == "expired":
        await asyncio.sleep(8)
    else:
        await start(cluster, "undrain", TARGET)
    cluster.daemons["n1"].start()
    assert await wait_for_outcome(cluster, drain) == outcome
    await assert_recovered(cluster)
    after = await cluster.endpoint(GROUP)
    assert (after.launch, after.state) == (before.launch, "ready")


async def test_new_generation_does_not_pass_for_a_restart(cluster: TemplatedCluster) -> None:
    before = await cluster.endpoint(GROUP)
    restart, stream = await start_slow(cluster, "restart")
    await revoke_lease(cluster)

    async def is_registered_again() -> bool:
        return await cluster.endpoint(GROUP) is not None

    await until(is_registered_again, SETTLE_S, "the launch has a new generation")
    await kill_daemon(cluster)
    stream.cancel()
    cluster.daemons["n1"].start()
    assert await wait_for_outcome(cluster, restart) == "restarted"
    assert (await cluster.endpoint(GROUP)).launch != before.launch
    await assert_recovered(cluster)


async def test_drain_ends_although_its_node_never_returns(tmp_path: Path) -> None:
    async with templated(tmp_path, nodes=2) as cluster:
        await cluster.apply_groups([GROUP], tp=1, sim=("--sim-fault", "hold:at=20"))
        await cluster.ready(GROUP)
        drain, stream = await start_slow(cluster, "drain", deadline_s=30, below_min=True)
        await kill_daemon(cluster)
        stream.cancel()
        await wait_for_finding(cluster, "node/n1", "not responding")
        assert await wait_for_outcome(cluster, drain) == "expired"
        await assert_nothing_is_held(cluster)
        await cluster.apply_groups([GROUP], tp=1, sim=(), node="n2")
        await cluster.ready(GROUP)
        await wait_until_clean(cluster, allow=["nodes: .*n1"])
