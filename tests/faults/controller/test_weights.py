"""Placement, rollouts, downloads and deletions on two nodes that have a cache each."""

import json
import os
import shutil
import signal

import psutil
import pytest

from infctl.domain.operations.planner.spec import RolloutPolicy
from tests.support.clients.stream_client import body, until, watch
from tests.support.clusters.templated import templated
from tests.support.fakes.hub import CHUNK
from tests.support.fakes.hub_model import REPO, push, run

pytestmark = [pytest.mark.faults, pytest.mark.timeout(600)]

NO_SURGE = {"min_ready": 0, "rollout": RolloutPolicy(max_surge=0, min_healthy=0.5)}


@pytest.fixture
async def cluster(hub, tmp_path):
    async with templated(tmp_path, own_disks=True) as cluster:
        cluster.hub = hub
        yield cluster


async def wait_for_message(cluster, text):
    async def has_it():
        status = await cluster.pool_status()
        return status and text in status.message

    await until(has_it, 120, f"the pool's status says {text!r}", 0.1)


async def test_weights_arrive_before_the_old_group_leaves(cluster):
    weights = os.urandom(3 * CHUNK)
    push(cluster, model=weights)
    cluster.hub.cuts = 2
    await run(cluster, "models", "fetch", REPO, "--node", "n2")
    assert not cluster.hub.cuts and cluster.hub.sent_bytes < 4 * CHUNK  # it continued where the connection broke
    assert next((cluster.folder / "n2").rglob("model.safetensors")).read_bytes() == weights
    await cluster.apply_pool(1, cluster.template(model_path=REPO), **NO_SURGE)
    assert (await cluster.settled())["tiny-0"].node == "n2"
    old = await cluster.endpoint("tiny-0")

    commit = push(cluster, small=b"small", large=bytes(12 * CHUNK))
    cluster.hub.flowing.clear()
    await cluster.apply_pool(1, cluster.template(model_path=f"{REPO}@{commit}"), **NO_SURGE)
    await wait_for_message(cluster, "MB)")
    await until(lambda: "large.safetensors" in cluster.hub.sent, 60, "the download runs")
    assert (await watch(cluster.url, body(tokens=50))).done
    assert await cluster.endpoint("tiny-0") == old
    daemon = cluster.daemons["n2"]
    (child,) = [child for child in psutil.Process(daemon.process.pid).children() if "hub_child" in str(child.cmdline())]
    daemon.signal(signal.SIGSTOP)
    child.kill()
    daemon.signal(signal.SIGKILL)
    await daemon.ended()
    assert list(daemon.folder.rglob("*.incomplete"))
    cluster.hub.flowing.set()
    daemon.start()
    assert [group.node for group in (await cluster.settled()).values()] == ["n2"]
    assert cluster.hub.sent.count("small.safetensors") == 1
    assert not list(daemon.folder.rglob("*.incomplete"))
    assert "nothing to remove" in await run(cluster, "models", "prune", "--yes")  # the first is a kept revision


async def test_only_unused_downloads_are_removed(cluster):
    commits = [push(cluster, shared=b"shared", own=content) for content in (b"needed", b"unused")]
    for commit in commits:
        await run(cluster, "models", "fetch", f"{REPO}@{commit}", "--node", "n1")
    snapshots = next((cluster.folder / "n1").rglob("snapshots"))
    shutil.copytree(cluster.folder / "n1/cache", cluster.folder / "n2/cache", symlinks=True)  # as a user might
    (snapshots / commits[0] / "shared.safetensors").write_bytes(b"")  # as after a power loss
    for folder in ("refs", "snapshots"):
        (cluster.folder / "n1/cache/models--other--model" / folder).mkdir(parents=True)
    (cluster.folder / "n1/cache/models--other--model/refs/._main").write_bytes(b"\xb0\xff")
    await cluster.apply_pool(0, cluster.template(model_path=f"{REPO}@{commits[0]}"))
    await run(cluster, "models", "fetch", "pool/tiny")
    models = [item["status"] for item in json.loads(await run(cluster, "get", "models", "-o", "json"))["items"]]
    assert {model["commit"]: model["pools"] for model in models} == {commits[0]: ["tiny"], commits[1]: []}

    assert "downloaded by infctl" in await run(cluster, "describe", f"model/acme--tiny@{commits[1][:12]}")
    assert "node/n1: freed 6B" in await run(cluster, "models", "prune", "--yes")
    assert os.listdir(snapshots) == commits[:1]
    assert (snapshots / commits[0] / "shared.safetensors").read_bytes() == b"shared"
    (snapshots / commits[0] / "notes.txt").write_text("mine")
    await run(cluster, "delete", "pool/tiny", "--confirm", "tiny")
    await run(cluster, "models", "prune", "--yes")
    assert os.listdir(snapshots / commits[0]) == ["notes.txt"]
    assert not os.listdir(snapshots.with_name("blobs"))
    assert {path.read_bytes() for path in (cluster.folder / "n2").rglob("own.safetensors")} == {b"needed", b"unused"}


@pytest.mark.long
async def test_deploy_uses_the_hosts_that_can_have_the_weights(cluster):
    shutil.copytree(cluster.folder / "model", cluster.folder / "n2/local")
    await run(cluster, "deploy", "/proc/self/cwd/local", "--engine", "sim", "--replicas", "2", "--detach")
    groups = await until(cluster.groups, 60, "it is placed")
    assert {group.node for group in groups.values()} == {"n2"}
    assert "n2; missing on n1" in await run(cluster, "get", "models")
    await run(cluster, "delete", "pool/local", "--confirm", "local")

    cluster.hub.claimed_sizes["model.safetensors"] = 10**15
    command = ("deploy", REPO, "--engine", "sim", "--tp", "2", "--nnodes", "2", "--node-rank", "0")
    assert "needs 1,000,000,000 MB, and the disk has room for" in await run(cluster, *command, code=1)
    assert "model.safetensors" not in cluster.hub.sent
    assert "has room for" in await run(cluster, "doctor", code=1)
    commit = push(cluster, smaller=b"fits")
    assert f"serving {REPO} at" in await run(cluster, *command, "--revision", commit)
    assert [len(group.hosts) for group in (await cluster.groups()).values()] == [2]
