"""Drain, undrain and restart: what clients and operators see, and what is left behind."""

import asyncio
import json
import signal
import time
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest
import pytest_asyncio

from infctl.client.ops.intents import write_intent
from infctl.domain.operations.intents import IntentKind
from infctl.ports.store import Delete, Put
from infctl.store.codec import decode, encode
from infctl.store.records.cluster import GroupStatus, NodeSpec, PoolSpec
from infctl.store.records.intents import Disruptions, Hold, Intent, IntentStatus
from infctl.store.stamp import now_ms
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import BIN, Cluster, running
from tests.support.clusters.lenient_timers import LIMITS, lenient_timers, unless_simulated
from tests.support.clusters.stream_records import recorded
from tests.support.processes.command import DEFAULT_SIGINT

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(240)]

TOKEN_S = 0.02
SIM = ("--sim-decode-seconds", str(TOKEN_S), "--sim-load-seconds", "0.1")
QUICK = {"restart": {"firstDelaySeconds": 0.2, "maxDelaySeconds": 0.3, "attempts": 1000}}
ENDLESS = 20_000


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    """Two groups, either of which may go."""
    folder = tmp_path_factory.mktemp("cluster")
    async with running(folder, tp=1, sim=SIM, **lenient_timers(folder, unless_simulated(LIMITS)), **QUICK) as cluster:
        yield cluster


@pytest_asyncio.fixture(loop_scope="module")
async def cluster(shared: Cluster) -> AsyncIterator[Cluster]:
    """The shared cluster as it was at first, whatever the test before left: no intents, no holds, both groups ready."""
    keys = shared.keys
    pool = PoolSpec(name="tiny", model="tiny")
    await shared.store.txn([], [Delete(keys.intents, prefix=True), Put(keys.pool_spec("tiny"), encode(pool))])
    stale_keys = [keys.node_spec("n1"), keys.disruption("tiny"), *(keys.group_hold(g) for g in ("a", "b"))]
    await shared.store.txn([], [Delete(key) for key in stale_keys])
    await shared.healthy("a", "b")
    yield shared


async def start_stream(cluster: Cluster, tokens: int, group: str = "a", at: int = 3) -> tuple[Seen, asyncio.Task[Seen]]:
    output = Seen()
    task = asyncio.create_task(watch(cluster.url, body(tokens=tokens), output, group=group, timeout=200))
    await until(lambda: len(output.ids) >= at or task.done(), 20, f"{at} tokens")
    await recorded(cluster, output, group)  # a drain counts the streams that have a record
    return output, task


async def read_intent_status(cluster: Cluster, intent: str = "") -> IntentStatus | None:
    """The last word about the only intent, or about this one."""
    for kv in (await cluster.store.range(cluster.keys.intents)).kvs:
        parts = cluster.keys.parts(kv.key)
        if len(parts) == 4 and (not intent or parts[1] == intent):
            return decode(IntentStatus, kv.value)
    return None


async def wait_for_stage(cluster: Cluster, wanted: str, **fields: object) -> None:
    """Wait for this progress. Counts lag, and for a moment they include the daemon's canary."""
    fields["stage"] = wanted

    async def has_reached() -> bool:
        status = await read_intent_status(cluster)
        return bool(status) and any(msgspec.structs.asdict(g).items() >= fields.items() for g in status.groups)

    await until(has_reached, 30, f"a group with {fields}")


async def no_disruptions(cluster: Cluster) -> bool:
    disruptions = await cluster.read_record(cluster.keys.disruption("tiny"), Disruptions)
    return disruptions is None or disruptions.groups == {}


async def is_waiting_for(cluster: Cluster, prefix: str) -> bool:
    """Some open intent waits for this."""
    for kv in (await cluster.store.range(cluster.keys.intents)).kvs:
        if len(cluster.keys.parts(kv.key)) == 4:
            status = decode(IntentStatus, kv.value)
            if status.state == "running" and any(g.waits_for.startswith(prefix) for g in status.groups):
                return True
    return False


async def read_hold(cluster: Cluster, group: str = "a") -> Hold | None:
    kv = await cluster.store.get(cluster.keys.group_hold(group))
    return decode(Hold, kv.value) if kv else None


async def test_drained_group_stays_stopped_until_undrain(cluster: Cluster) -> None:
    footprint = cluster.footprint("a")
    before = await cluster.endpoint("a")
    assert before is not None

    code, out, err = await cluster.cli("drain", "group/a", "--yes", "-m", "new fan", timeout=40)

    assert (code, out) == (0, "group/a drained\n"), err
    assert "SIGTERM" in err
    await cluster.nothing_left(footprint, 0.5)
    hold = await read_hold(cluster)
    assert hold is not None and (hold.state, hold.reason) == ("drained", "new fan")
    assert await cluster.store.get(cluster.keys.disruption("tiny"))
    await until(lambda: no_disruptions(cluster), 20, "its permission is released")

    # neither a changed specification nor a new life of the daemon starts it again
    await cluster.apply_groups(["a", "b"], tp=1, sim=SIM, restart={**QUICK["restart"], "attempts": 999})
    (other,) = await cluster.ready("b")
    cluster.processes["noded"].terminate()
    cluster.processes["noded"].wait(60)
    cluster.start_daemon()
    await cluster.ready("b", above=other.generation)
    assert await cluster.endpoint("a") is None
    code, out, _ = await cluster.cli("get", "groups", "--no-headers")
    assert next(line for line in out.splitlines() if line.startswith("a ")).split()[1] == "Drained"

    assert (await cluster.cli("drain", "group/a", "--yes"))[:2] == (0, f"group/a already drained by {hold.actor}\n")
    code, out, err = await cluster.cli("undrain", "group/a")
    assert (code, out) == (0, "group/a undrained\n"), err
    (after,) = await cluster.ready("a", above=before.generation)
    assert after.state == "ready"
    assert await read_hold(cluster) is None
    assert (await cluster.cli("undrain", "group/a"))[:2] == (0, "group/a is not drained\n")


@pytest.mark.simulated
async def test_drain_finishes_streams_and_stops_routing(cluster: Cluster) -> None:
    (launch,) = [e.launch for e in await cluster.ready("a")]
    tokens = await cluster.outlasts(3, TOKEN_S)
    _, task = await start_stream(cluster, tokens)
    draining = asyncio.create_task(cluster.cli("drain", "group/a", "--yes", timeout=60))
    await wait_for_stage(cluster, "finishing", streams=1, waits_for="streams of gw1", next="SIGTERM")

    launches = await cluster.get(cluster.admin + "/v1/launches")
    dispatched = launches[launch]["dispatched"]  # type: ignore[index]
    for _ in range(10):
        other = await watch(cluster.url, body(tokens=3))
        assert other.error is None and other.done
    refused = await watch(cluster.url, body(tokens=3), group="a")
    assert refused.error is not None and refused.error["type"] == "unavailable"
    launches = await cluster.get(cluster.admin + "/v1/launches")
    assert launches[launch]["dispatched"] == dispatched  # type: ignore[index]

    code, out, err = await draining
    assert (code, out) == (0, "group/a drained\n"), err
    finished = await task
    assert finished.done and finished.error is None and len(finished.ids) == tokens
    record = await cluster.stream(finished.stream)
    assert record is not None and record.migrations == 0
    assert [f.reason for f in await cluster.faults() if f.launch == launch] == ["drained"]


@pytest.mark.simulated
async def test_drain_deadline_cuts_stream(tmp_path: Path) -> None:
    async with running(tmp_path, ["a"], tp=1, sim=SIM) as cluster:
        before = cluster.footprint("a")
        _, task = await start_stream(cluster, ENDLESS)
        began = time.monotonic()
        arguments = ("drain", "group/a", "--yes", "--deadline", "8s", "--allow-below-min")
        code, out, err = await cluster.cli(*arguments, timeout=60)
        took = time.monotonic() - began

        assert (code, out) == (7, "group/a drained (cut 1 stream)\n"), err
        assert "StreamsCut" in err
        # SIGTERM at half of so short a deadline, then the streams have five seconds to find another group
        assert 4.0 <= took < 60.0
        await cluster.nothing_left(before, 0.5)
        cut = await asyncio.wait_for(task, 60)
        assert not cut.done
        assert cut.error is not None and cut.error["type"] == "unavailable" and cut.error["retryable"]
        assert "drained" in cut.error["message"]


async def test_drain_deadline_migrates_stream(cluster: Cluster) -> None:
    before = cluster.footprint("a")
    output, task = await start_stream(cluster, ENDLESS)
    code, out, err = await cluster.cli("drain", "group/a", "--yes", "--deadline", "6s", timeout=60)
    assert (code, out) == (0, "group/a drained (1 moved to other groups)\n"), err
    await cluster.nothing_left(before, 0.5)
    record = await cluster.stream(output.stream)
    assert record is not None and record.group == "b"
    count = len(output.ids)
    await until(lambda: len(output.ids) > count + 20, 10, "it goes on")
    assert output.broken == []
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


@pytest.mark.simulated
async def test_undrain_during_drain_loses_nothing(cluster: Cluster) -> None:
    (before,) = await cluster.ready("a")
    tokens = await cluster.outlasts(4, TOKEN_S)
    _, task = await start_stream(cluster, tokens)
    draining = asyncio.create_task(cluster.cli("drain", "group/a", "--yes", timeout=60))
    await wait_for_stage(cluster, "finishing")
    endpoint = await cluster.endpoint("a")
    assert endpoint is not None and endpoint.state == "draining"
    _, out, _ = await cluster.cli("get", "groups", "--no-headers")
    assert next(line for line in out.splitlines() if line.startswith("a ")).split()[1] == "Draining"

    code, out, err = await cluster.cli("undrain", "group/a")
    assert (code, out) == (0, "group/a undrained\n"), err
    code, out, err = await draining
    assert code == 1 and "undrained" in out and "reason: Undrained" in err

    (after,) = await cluster.ready("a")
    assert (after.launch, after.generation, after.state) == (before.launch, before.generation, "ready")

    async def is_served() -> bool:
        return (await watch(cluster.url, body(tokens=3), group="a")).done

    await until(is_served, 20, "the gateway routes to it again")
    finished = await task
    assert finished.done and len(finished.ids) == tokens
    # it is wanted again: a fault is followed by a new launch
    (await cluster.tree("a"))[0].kill()
    await cluster.ready("a", above=before.generation)


@pytest.mark.simulated
async def test_drain_waits_for_min_ready(cluster: Cluster) -> None:
    pool = PoolSpec(name="tiny", model="tiny", min_ready=2)
    await cluster.store.put(cluster.keys.pool_spec("tiny"), encode(pool))
    (before,) = await cluster.ready("a")
    engine = cluster.footprint("a")
    _, task = await start_stream(cluster, 200)
    began = time.monotonic()
    draining = asyncio.create_task(cluster.cli("drain", "group/a", "--yes", "--deadline", "12s", timeout=60))
    await until(
        lambda: is_waiting_for(cluster, "MinReady: pool/tiny needs 2 ready, 1 would be left"), 10, "it says what for"
    )
    code, out, err = await draining
    assert (code, out) == (6, ""), err
    assert "MinReady" in err
    assert time.monotonic() - began > 5.5, "not before its SIGTERM would have been"
    assert cluster.footprint("a").idents == engine.idents, "no process of it was touched"
    await until(lambda: no_disruptions(cluster), 20, "it stands in nobody's way any more")
    endpoint = await cluster.endpoint("a")
    assert endpoint is not None and (endpoint.launch, endpoint.state) == (before.launch, "ready")
    assert await read_hold(cluster) is None
    assert (await task).done

    # as soon as the rule allows it the drain goes on, without being asked again
    draining = asyncio.create_task(cluster.cli("drain", "group/a", "--yes", timeout=60))
    await until(lambda: is_waiting_for(cluster, "MinReady"), 10, "it waits again")
    spec = msgspec.structs.replace(pool, min_ready=1)
    await cluster.store.put(cluster.keys.pool_spec("tiny"), encode(spec))
    code, out, err = await draining
    assert (code, out) == (0, "group/a drained\n"), err
    await cluster.nothing_left(engine, 0.5)


@pytest.mark.simulated
async def test_frozen_gateway_delays_drain_until_lease_expires(cluster: Cluster) -> None:
    """Asked from here: a command line may take longer to start than the lease lives."""
    cluster.processes["gateway"].send_signal(signal.SIGSTOP)
    try:
        await write_intent(cluster.store, cluster.keys, IntentKind.DRAIN, "group/a", parameters={"deadline_s": 900.0})
        await wait_for_stage(cluster, "seeing", waits_for="gateways to stop routing: gw1")

        async def read_final_status() -> IntentStatus | None:
            status = await read_intent_status(cluster)
            return status if status and status.state == "done" else None

        assert (await until(read_final_status, 60, "the drain is over")).outcome == "drained"
        assert (hold := await read_hold(cluster)) is not None and hold.state == "drained"
    finally:
        cluster.processes["gateway"].send_signal(signal.SIGCONT)


async def test_drain_resumes_after_daemon_kill(cluster: Cluster) -> None:
    (before,) = await cluster.ready("a")
    footprint = cluster.footprint("a")
    tokens = await cluster.outlasts(4, TOKEN_S)
    _, task = await start_stream(cluster, tokens)
    draining = asyncio.create_task(cluster.cli("drain", "group/a", "--yes", timeout=90))
    await wait_for_stage(cluster, "finishing")
    cluster.processes["noded"].kill()
    cluster.processes["noded"].wait(45)
    cluster.start_daemon()
    code, out, err = await draining
    assert code == 0 and out.startswith("group/a drained"), err
    await cluster.nothing_left(footprint, 0.5)
    hold = await read_hold(cluster)
    assert hold is not None and hold.state == "drained"
    finished = await asyncio.wait_for(task, 60)
    assert finished.done and len(finished.ids) == tokens
    record = await cluster.stream(finished.stream)
    assert record is not None and (record.launch, record.migrations) == (before.launch, 0), "it finished where it was"
    await asyncio.sleep(1.0)
    assert await cluster.endpoint("a") is None


async def test_stale_intents_expire(cluster: Cluster) -> None:
    (before,) = await cluster.ready("a")
    two_days = now_ms() - 2 * 86_400_000.0
    old = Intent(
        intent="iold", kind=str(IntentKind.DRAIN), target="group/a", generation=before.generation, actor="amy",
        not_after_ms=two_days + 600_000.0,
    )  # fmt: skip
    other = Intent(
        intent="iother", kind=str(IntentKind.RESTART), target="group/a", generation=before.generation + 1, actor="amy",
        not_after_ms=now_ms() + 600_000.0,
    )  # fmt: skip
    for intent in (old, other):
        await cluster.store.txn([], [Put(cluster.keys.intent(intent.intent), encode(intent))])

    async def expired(name: str) -> IntentStatus | None:
        status = await read_intent_status(cluster, name)
        return status if status is not None and status.state == "expired" else None

    assert "2 d ago" in (await until(lambda: expired("iold"), 10, "the old one expires")).message
    assert "generation" in (await until(lambda: expired("iother"), 10, "the other one expires")).message
    kv = await cluster.store.get(cluster.keys.intent("iold"))
    assert kv is not None and kv.lease, "what is closed fades"
    await asyncio.sleep(0.5)
    after = await cluster.endpoint("a")
    assert after is not None and (after.launch, after.state) == (before.launch, "ready")


async def test_node_drain_and_undrain(cluster: Cluster) -> None:
    a, b = await cluster.ready("a", "b")
    arguments = ("drain", "node/n1", "--yes", "--allow-below-min", "-m", "new kernel")
    code, out, err = await cluster.cli(*arguments, timeout=60)
    assert (code, out) == (0, "node/n1 drained\n"), err
    assert [await cluster.endpoint(g) for g in ("a", "b")] == [None, None]
    kv = await cluster.store.get(cluster.keys.node_spec("n1"))
    assert kv is not None
    spec = decode(NodeSpec, kv.value)
    assert spec.cordoned and spec.reason == "new kernel"
    _, out, _ = await cluster.cli("get", "nodes", "--no-headers")
    assert out.split()[1] == "Drained"

    code, out, err = await cluster.cli("undrain", "node/n1")
    assert (code, out) == (0, "node/n1 undrained (2 groups start again)\n"), err
    await cluster.ready("a", above=a.generation)
    await cluster.ready("b", above=b.generation)
    kv = await cluster.store.get(cluster.keys.node_spec("n1"))
    assert kv is not None and not decode(NodeSpec, kv.value).cordoned


@pytest.mark.simulated
async def test_cordon_blocks_new_groups_but_not_relaunches(cluster: Cluster) -> None:
    (before,) = await cluster.ready("a")
    assert (await cluster.cli("cordon", "node/n1", "-m", "fan"))[:2] == (0, "node/n1 cordoned\n")
    assert (await cluster.cli("cordon", "node/n1"))[:2] == (0, "node/n1 already cordoned\n")
    await cluster.apply_groups(["c"], tp=1, sim=SIM, **QUICK)
    (await cluster.tree("a"))[0].kill()
    await cluster.ready("a", above=before.generation)
    await until(lambda: message_is(cluster, "c", "waiting: node/n1 is cordoned"), 20, "it says what it waits for")
    assert await cluster.endpoint("c") is None
    code, _, err = await cluster.cli("restart", "group/a", "--yes", timeout=30)
    assert code == 6 and "cordoned" in err
    assert (await cluster.cli("uncordon", "node/n1"))[:2] == (0, "node/n1 uncordoned\n")
    await cluster.ready("c")
    await cluster.store.txn([], [Delete(cluster.keys.group_spec("c"))])


async def message_is(cluster: Cluster, group: str, message: str) -> bool:
    status = await cluster.read_record(cluster.keys.group_status(group), GroupStatus)
    return status is not None and status.message == message


async def test_restart_with_and_without_drain(cluster: Cluster) -> None:
    (first,) = await cluster.ready("a")
    _, task = await start_stream(cluster, 150)
    code, out, err = await cluster.cli("restart", "group/a", "--yes", timeout=60)
    assert code == 0 and out.startswith("group/a restarted"), err
    finished = await task
    assert finished.done and len(finished.ids) == 150
    record = await cluster.stream(finished.stream)
    assert record is not None and record.migrations == 0
    (second,) = await cluster.ready("a", above=first.generation)
    assert second.launch in out and second.state == "ready"

    tokens = await cluster.outlasts(2, TOKEN_S)
    _, task = await start_stream(cluster, tokens)
    code, out, err = await cluster.cli("restart", "group/a", "--now", "--yes", timeout=60)
    assert code == 0 and "1 moved to other groups" in out, out + err
    await cluster.ready("a", above=second.generation)
    finished = await task
    assert finished.done and len(finished.ids) == tokens and finished.broken == []


@pytest.mark.simulated
async def test_a_restart_clears_failed(tmp_path: Path) -> None:
    one_attempt = {"restart": {"firstDelaySeconds": 0.1, "maxDelaySeconds": 0.1, "attempts": 1, "retryFailed": False}}
    async with running(tmp_path, ["a"], tp=1, sim=SIM, **one_attempt) as cluster:
        for _ in range(2):
            (endpoint,) = await cluster.ready("a")
            (await cluster.tree("a"))[0].send_signal(signal.SIGSEGV)
            await until(lambda e=endpoint: is_replaced(cluster, e.launch), 20, "the endpoint goes")
        await until(lambda: phase_is(cluster, "failed"), 20, "given up")
        code, out, err = await cluster.cli("restart", "group/a", "--yes", timeout=60)
        assert code == 0 and out.startswith("group/a restarted"), err
        await cluster.ready("a")


async def is_replaced(cluster: Cluster, launch: str) -> bool:
    endpoint = await cluster.endpoint("a")
    return endpoint is None or endpoint.launch != launch


async def phase_is(cluster: Cluster, wanted: str) -> bool:
    return (await cluster.status("a")).phase == wanted


async def test_ctrl_c_detaches_from_drain(cluster: Cluster) -> None:
    _, task = await start_stream(cluster, await cluster.outlasts(2, TOKEN_S))
    process = await asyncio.create_subprocess_exec(
        *DEFAULT_SIGINT, "infctl", "drain", "group/a", "--yes",
        env={**cluster.env, "PATH": f"{BIN}:{cluster.env['PATH']}"},
        stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE,
    )  # fmt: skip
    await asyncio.wait_for(process.stderr.readuntil(b"Ctrl-C stops watching; the drain continues."), 45)
    await wait_for_stage(cluster, "finishing")
    process.send_signal(signal.SIGINT)
    _, err = await asyncio.wait_for(process.communicate(), 45)
    assert process.returncode == 130
    assert b"the drain continues" in err and b"infctl undrain group/a" in err
    assert (await task).done

    async def is_drained() -> bool:
        hold = await read_hold(cluster)
        return hold is not None and hold.state == "drained"

    await until(is_drained, 30, "it is drained all the same")


@pytest.mark.simulated
async def test_restart_of_several_groups_keeps_age(cluster: Cluster) -> None:
    async def read_age_and_restarts() -> list[tuple[str, int]]:
        items = json.loads((await cluster.cli("get", "group/a", "group/b", "-o", "json"))[1])["items"]
        return [(item["metadata"]["createdAt"], item["status"]["restarts"]) for item in items]

    before = await read_age_and_restarts()
    code, out, err = await cluster.cli("restart", "group/b", "group/a", "--yes", timeout=120)
    assert code == 0, err
    assert [line.split()[:2] for line in out.splitlines()] == [["group/b", "restarted"], ["group/a", "restarted"]]
    assert await read_age_and_restarts() == [(created, restarts + 1) for created, restarts in before]
