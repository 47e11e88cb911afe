"""Starting a launch: the canary quorum, unsupported specs, GPU assignment and rendezvous ports."""

import contextlib
import os
import signal
import socket
from collections.abc import AsyncIterator
from pathlib import Path

import psutil
import pytest

from infctl.adapters.free_port import free_engine_port
from infctl.store.codec import decode
from infctl.store.records.cluster import EventRecord, GroupSpec, Host, KnownAnswer, Secret
from infctl_daemon.proc import ports
from tests.support.clusters.noded import Cluster, node_cluster, until

pytestmark = [pytest.mark.faults, pytest.mark.timeout(240)]


START_TIMEOUT = 60.0  # a busy machine starts engines slowly; nothing here is measured


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    async with node_cluster(tmp_path) as cluster:
        yield cluster


def group(cluster: Cluster, name: str, *args: str) -> GroupSpec:
    return cluster.spec(name=name, tp=1, engine_args=["--sim-load-seconds", "0.1", *args])


async def read_answer_events(cluster: Cluster) -> list[EventRecord]:
    listing = await cluster.store.range(cluster.keys.events)
    records = [decode(EventRecord, kv.value) for kv in listing.kvs]
    return [e for e in records if e.kind.startswith("answer.")]


@pytest.mark.simulated
async def test_canary_quorum_outvotes_wrong_first_group(cluster: Cluster) -> None:
    bad = group(cluster, "a", "--sim-fault", "wrong_token")
    await cluster.apply(bad)
    first = await cluster.ready("a", seconds=START_TIMEOUT)
    first_engine = psutil.Process(cluster.noded.pid("a", "main"))

    await cluster.apply(group(cluster, "b"))
    refused = await cluster.status("b", reason="canary-failed", seconds=START_TIMEOUT)
    assert refused.message.startswith("group/b answered ")
    assert "given only by group/a" in refused.message
    assert await cluster.endpoint("b") is None

    await cluster.apply(group(cluster, "c"))
    await cluster.ready("c", seconds=START_TIMEOUT)
    await cluster.ready("b", seconds=START_TIMEOUT)  # its next try is right
    kv = await cluster.store.get(cluster.keys.pool_answer("p"))
    assert kv is not None
    known = decode(KnownAnswer, kv.value)
    assert (known.confirmed, sorted(v.group for v in known.voices)) == (True, ["b", "c"])

    with contextlib.suppress(psutil.NoSuchProcess):  # its regular canary may have ended it already
        first_engine.kill()
    await cluster.fault(first.launch, "a")
    outvoted = await cluster.status("a", reason="canary-failed", seconds=START_TIMEOUT)
    assert "agreed by group/b and group/c" in outvoted.message
    assert await cluster.endpoint("a") is None

    async def read_three_events() -> list[EventRecord] | None:
        events = await read_answer_events(cluster)
        return events if len(events) >= 3 else None

    events = await until(read_three_events)
    assert [e.kind for e in events] == ["answer.recorded", "answer.differs", "answer.confirmed"]
    assert {e.subject for e in events} == {"pool/p"}


@pytest.mark.simulated
async def test_unstartable_spec_is_explained(cluster: Cluster) -> None:
    hosts = [Host(node="n1"), Host(node="n2")]
    await cluster.apply(cluster.spec(name="wide", hosts=hosts))
    await cluster.apply(cluster.spec(name="half", role="prefill", dp=2))

    async def read_message(name: str) -> str:
        return (await cluster.status(name)).message

    wide = await until(lambda: read_message("wide"))
    half = await until(lambda: read_message("half"))
    assert wide == "waiting for node/n2: no daemon is registered there"
    assert half.startswith("role prefill with 2 replicas")
    for name in ("wide", "half"):
        assert (await cluster.status(name)).phase == "idle"
        assert await cluster.store.get(cluster.keys.group_generation(name)) is None
    # the same group on one host is started at once
    await cluster.apply(cluster.spec(name="wide"))
    await cluster.ready("wide", seconds=START_TIMEOUT)


@pytest.mark.simulated
async def test_engine_gets_its_gpus_and_all_ranks(cluster: Cluster) -> None:
    uuids = [f"GPU-0000000{i}-0000-0000-0000-000000000000" for i in range(4)]
    await cluster.apply(cluster.spec(tp=2, pp=2, hosts=[Host(node="n1", gpus=uuids)]))
    await cluster.ready(seconds=START_TIMEOUT)
    ranks = [p for p in cluster.noded.known("a").processes if "scheduler" in p.title]
    assert len(ranks) == 4
    environ = Path(f"/proc/{cluster.noded.pid('a', 'main')}/environ").read_bytes().split(b"\0")
    assert f"CUDA_VISIBLE_DEVICES={','.join(uuids)}".encode() in environ
    assert b"CUDA_DEVICE_ORDER=PCI_BUS_ID" in environ


@pytest.mark.simulated
async def test_rendezvous_port_changes_per_launch(cluster: Cluster) -> None:
    await cluster.apply(cluster.spec(tp=2))
    first = await cluster.ready(seconds=START_TIMEOUT)
    ports = [nccl_port(cluster)]
    os.kill(cluster.noded.pid("a", "main"), signal.SIGKILL)
    second = await cluster.ready(not_launch=first.launch, seconds=START_TIMEOUT)
    ports.append(nccl_port(cluster))
    assert first.url == second.url
    base = int(first.url.rpartition(":")[2])
    assert ports[0] != ports[1]
    assert all(base + 260 <= port < base + 300 for port in ports)
    kv = await cluster.store.get(cluster.keys.secret("a"))
    assert kv is not None
    key = decode(Secret, kv.value).api_key
    main = Path(f"/proc/{cluster.noded.pid('a', 'main')}")
    assert key.encode() not in (main / "cmdline").read_bytes() + (main / "environ").read_bytes()


async def test_taken_rendezvous_port_is_skipped(cluster: Cluster) -> None:
    base = free_engine_port()
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", base + 260))
        taken.listen(1)
        await cluster.apply(cluster.spec(tp=2, port=base))
        endpoint = await cluster.ready(seconds=START_TIMEOUT)
        assert endpoint.url.endswith(f":{base}")
        # the next one, or one further for each start that a busy machine made fail
        assert base + 261 <= nccl_port(cluster) < base + ports.STEP


def nccl_port(cluster: Cluster) -> int:
    argv = Path(f"/proc/{cluster.noded.pid('a', 'main')}/cmdline").read_text().split("\0")
    return int(argv[argv.index("--nccl-port") + 1])
