"""Simulated engines in podman: what they see, their faults, pulls and rollouts, and what is left of them."""

import hashlib
import json
import os
import socket
import sys
from pathlib import Path

import psutil
import pytest
from huggingface_hub.utils._shared_blobs import publish_blob_to_shared_store

from infctl.store.records.images import ImageSpec
from infctl_daemon.proc import procfs
from tests.support.clients.steady_load import POOL, Operator
from tests.support.clients.stream_client import body, until, watch
from tests.support.clusters.cluster import running
from tests.support.clusters.lenient_timers import lenient_timers
from tests.support.clusters.noded import CALM, model, node_cluster
from tests.support.clusters.serve import Home, serving
from tests.support.clusters.standby import wait_standby
from tests.support.clusters.templated import templated
from tests.support.fakes.registry import local_registry
from tests.support.gpu.fake_gpu_checks import Checker, uuid
from tests.support.gpu.gpu_cluster import (
    FAST,
    SPEC,
    kill_daemon,
    next_daemon,
    start,
    wait_for_end_reason,
    wait_for_message,
)
from tests.support.gpu.gpus import FakeGpus
from tests.support.processes.podman import private_podman

pytestmark = [pytest.mark.faults, pytest.mark.timeout(600)]

IMAGE = "localhost/engine:1"
# An image with this variable uses the host's bytecode. Without it, the first engine compiles all that it imports.
COMPILED = {"PYTHONPYCACHEPREFIX": ""}


@pytest.fixture
def podman(monkeypatch):
    with private_podman() as podman:
        for name, value in podman.env.items():
            monkeypatch.setenv(name, value)
        podman.import_image(IMAGE, BUILD="1", **COMPILED)
        yield podman


def read_env(pid):
    """Return the environment of the engine's container. The engine's own is overwritten by its title."""
    return psutil.Process(pid).parent().environ()


def list_launches(podman):
    return {name.removeprefix("infctl-").partition(".")[0] for name in podman.list_containers()}


async def test_image_group_life_cycle(tmp_path, podman):
    podman.run("run", "--detach", "--name=infctl-foreign", IMAGE, "sleep", "600")
    (tmp_path / "data").mkdir()
    (tmp_path / "data/file").touch()
    settings = lenient_timers(tmp_path, images={"allowedMounts": [f"{tmp_path}/data"]})
    spec = {"image": IMAGE, "mounts": [f"{tmp_path}/data:/data"], "pool": {"kvStore": {"path": str(tmp_path)}}, **SPEC}
    async with running(tmp_path / "c", sim=FAST, **settings, **spec) as cluster:
        first, other = await cluster.ready("a", "b")
        main, *_ = await cluster.tree("a")
        root = f"/proc/{main.pid}/root"
        assert read_env(main.pid)["BUILD"] == "1"
        assert read_env(main.pid)["PATH"] == f"{Path(sys.executable).parent}:/usr/bin"
        assert os.listdir(f"{root}{cluster.folder}/run/keys") == [f"{first.launch}.yaml"]
        assert os.listdir(f"{root}/data") == ["file"] and not os.access(f"{root}/data", os.W_OK)
        assert first.kv_feed and first.kv_identity
        assert (await cluster.cli("logs", "group/a"))[1].strip()

        expected = await watch(cluster.url, body(tokens=100), group="b")
        await next_daemon(cluster, await kill_daemon(cluster))
        assert await cluster.healthy("a", "b") == [first.launch, other.launch]
        footprint = cluster.footprint("a")
        rank = await cluster.rank("a", 1)
        stream, task = await start(cluster, 100, at=5, group="a")
        rank.kill()
        await task
        assert stream.ids == expected.ids
        assert await wait_for_end_reason(cluster, first.launch) == "process-exited"
        await cluster.nothing_left(footprint)
        (second,) = await cluster.healthy("a")
        assert list_launches(podman) == {second, other.launch, "foreign"}

        assert (await cluster.cli("drain", "group/b", "-m", "test", "--yes"))[0] == 0
        assert list_launches(podman) == {second, "foreign"}
    assert podman.list_containers() == [podman.run("ps", "--format={{.Names}}")] == ["infctl-foreign"]


@pytest.mark.parametrize("point", ["spawned", pytest.param("kill", marks=pytest.mark.long)])
async def test_killed_daemon_leaves_no_container(tmp_path, podman, point):
    async with node_cluster(tmp_path, start=False, limits=CALM) as cluster:
        cluster.noded.start(crash_at=point)
        await cluster.apply(cluster.spec(python=None, image=ImageSpec(name=IMAGE)))
        if point == "kill":
            await cluster.ready()
            conmon = psutil.Process(cluster.noded.pid("a", "main")).parent().parent()
            assert conmon.name() == "conmon"
            for process in (*psutil.Process(cluster.noded.process.pid).children(), conmon):
                process.kill()  # so that podman cannot clean up by itself
            await cluster.delete("a")
        await cluster.noded.ended()
        (abandoned,) = list_launches(podman)
        await cluster.apply(cluster.spec(python=None, image=ImageSpec(name=IMAGE)))
        if point == "kill":
            psutil.Process(cluster.noded.pid("a", "main")).kill()
        cluster.noded.start()
        endpoint = await cluster.ready(not_launch=abandoned)
        assert list_launches(podman) == {endpoint.launch}
        assert not procfs.find_by_env("INFCTL_LAUNCH", abandoned)


@pytest.mark.long
async def test_unusable_images_say_why(tmp_path, podman):
    site = tmp_path / "data"
    (site / "sglang-0.4.0.dist-info").mkdir(parents=True)
    (site / "sglang-0.4.0.dist-info/METADATA").write_text("Name: sglang\nVersion: 0.4.0\n")
    (site / "sglang.py").touch()
    (site / "link").symlink_to(tmp_path)
    cases = {
        "this node does not have it": {"image": "localhost/missing"},
        f"{tmp_path} is not allowed": {"mounts": [f"{site}/link"]},
        f"{site}:rw is not allowed": {"mounts": [f"{site}:rw"]},
        "does not exist on this node": {"mounts": [f"{site}/missing"]},
        "SGLang is not installed in localhost": {"engine": "sglang"},
        "cannot run /missing in the image": {"engine": "sglang", "python": "/missing"},
        "is too old": {"engine": "sglang", "mounts": [f"{site}:/site"], "env": {"PYTHONPATH": "/site"}},
    }
    settings = lenient_timers(tmp_path, images={"allowedMounts": [str(site)]})
    async with running(tmp_path / "c", (), **settings) as cluster:
        for number, (message, spec) in enumerate(cases.items()):
            await cluster.apply_groups([f"g{number}"], tp=1, sim=(), restart={"attempts": 0}, **{"image": IMAGE} | spec)
            await wait_for_message(cluster, f"g{number}", message)
    assert not podman.list_containers()


async def test_wrapper_with_unseen_ranks_fails(tmp_path, podman):
    wrapper = tmp_path / "python"
    wrapper.write_text(f'#!/bin/sh\nexec podman run --rm -v {tmp_path}:{tmp_path} {IMAGE} python3 "$@"\n')
    wrapper.chmod(0o755)
    async with node_cluster(tmp_path, start=False, limits=CALM) as cluster:
        cluster.noded.flags += lenient_timers(tmp_path, container="session", readApi=cluster.noded.read_api)["daemon"]
        cluster.noded.start()
        await cluster.apply(cluster.spec(python=str(wrapper), env=podman.env))
        status = await cluster.status(phase="failed", reason="ranks-unseen")
        assert "0 of its 2 ranks" in status.message and "spec.image" in status.hint
        assert status.generation == 1
        await until(lambda: not podman.list_containers(), 20, "the engine is gone", every=0.2)


async def test_pull_precedes_drain_and_digest_is_pinned(tmp_path, podman):
    async def wait_for_message(text):
        async def is_shown():
            return (status := await cluster.pool_status()) and text in status.message

        await until(is_shown, 60, text, every=0.1)

    async def read_builds():
        return [read_env((await cluster.tree(group))[0].pid)["BUILD"] for group in await cluster.settled()]

    with local_registry(podman) as registry:
        async with templated(tmp_path, nodes=1) as cluster:
            operator = Operator(cluster)
            operator.spec |= {"replicas": 1, "minReady": 0, "placement": {"useGpus": False, "maxPerNode": 1}}
            operator.template["image"] = IMAGE
            await operator.roll_out()
            launches = await operator.launches()

            operator.template["image"] = f"{registry.repository}:2"
            await operator.apply()
            await wait_for_message("waiting for the image on node/n1: cannot pull")
            registry.sends_layers.clear()
            registry.publish("2", BUILD="2", **COMPILED)
            await wait_for_message(f"pulling {registry.repository}:2: Copying blob")
            assert await operator.launches() == launches and not await cluster.events("group.draining")
            registry.sends_layers.set()
            assert await read_builds() == ["2"]

            registry.publish("2", BUILD="3")
            await operator.infctl("scale", POOL, "--replicas", "0", "--yes")
            await until(lambda: not podman.list_containers(), 60, "the replica is gone", every=0.5)
            podman.run("rmi", "--all")
            await operator.apply()
            assert await read_builds() == ["2"]
    assert not podman.list_containers()


@pytest.mark.long
async def test_gpu_checks_xid_and_standby(tmp_path, podman):
    gpus = FakeGpus(tmp_path)
    checker = Checker(tmp_path / "env")
    mounts = [f"{tmp_path}/env:rw", f"{checker.path}:/fake-python"]
    gpu_settings = gpus.config()["gpu"] | {"canary": "auto"}
    settings = lenient_timers(tmp_path, gpu=gpu_settings, images={"allowedMounts": mounts})
    spec = {"image": IMAGE, "mounts": mounts, "python": "/fake-python", "sim": FAST, "standby": True, **SPEC}
    try:
        async with running(
            tmp_path / "c", ["a"], gpus={"a": [0, 1]}, daemon_env=gpus.nvml.env, **settings, **spec
        ) as cluster:
            assert checker.calls[2:] == [f"allreduce.py {uuid(0)},{uuid(1)}"]
            standby = await wait_standby(cluster, "a")

            checker.hold()
            await cluster.apply_groups(["b"], tp=1, gpus={"b": [2]}, **spec)
            await until(lambda: f"gemm.py {uuid(2)}" in checker.calls, 60, "a check runs")
            (check,) = (name for name in list_launches(podman) if name.startswith("check"))
            await next_daemon(cluster, await kill_daemon(cluster))
            await until(lambda: check not in list_launches(podman), 60, "the old check is removed", every=0.2)
            checker.bad(2)
            checker.go()
            await wait_for_message(cluster, "b", "waiting for node/n1", "GPU 2")

            (await cluster.rank("a", 0)).kill()
            assert await cluster.healthy("a") == [standby.launch]
            gpus.kernel.xid(1, 31, "MMU Fault: ENGINE GRAPHICS faulted", pid=(await cluster.rank("a", 1)).pid)
            assert await wait_for_end_reason(cluster, standby.launch) == "xid"
    finally:
        gpus.close()
    assert not podman.list_containers()


@pytest.mark.long
async def test_image_rollout_on_two_hosts(tmp_path, podman):
    async with templated(tmp_path, nodes=2) as cluster:
        operator = Operator(cluster)
        placement = {"useGpus": False, "maxPerNode": 1, "hostsPerGroup": 2}
        operator.spec |= {"replicas": 1, "minReady": 0, "placement": placement}
        operator.template["tensorParallel"] = 2
        await operator.roll_out()
        operator.template["image"] = IMAGE
        await operator.start()
        podman.import_image(IMAGE, BUILD="2")
        await operator.infctl("rollout", "restart", POOL, "--yes")
        (group,) = await cluster.settled()
        assert read_env((await cluster.tree(group))[0].pid)["BUILD"] == "2"
        assert len(podman.list_containers()) == 2
    assert not podman.list_containers()


@pytest.mark.long
async def test_image_runs_as_engine_user(tmp_path, podman):
    podman.import_image(IMAGE)  # so that this user writes bytecode
    settings = lenient_timers(tmp_path, engineUser="nobody")
    async with running(tmp_path / "c", ["a"], image=IMAGE, **settings) as cluster:
        assert {process.username() for process in await cluster.tree("a")} == {"nobody"}
        assert (await watch(cluster.url, body(tokens=5))).done


@pytest.mark.long
def test_serve_image(tmp_path, podman):
    home = Home(tmp_path, CUDA_HOME="/usr/local/cuda")
    (tmp_path / "data").mkdir()
    with serving(home, "--engine", "sim", "--image", IMAGE, "--mount", "data:/data:rw") as result:
        assert "CUDA_HOME is not passed" in result.stderr
        (group,) = json.loads(home.infctl("get", "groups", "-o", "json"))["items"]
        assert group["spec"]["image"] == IMAGE
        assert os.access(f"/proc/{group['status']['pid']}/root/data", os.W_OK)
    assert not podman.list_containers()
    result = home.run(
        "serve", "--engine", "sim", "--image", IMAGE, "--port", "0", PATH=str(Path(sys.executable).parent)
    )
    assert result.returncode and "needs podman or docker" in result.stderr


@pytest.mark.long
def test_image_with_proxy_and_unusual_paths(tmp_path, podman):
    folder = tmp_path / ("long" * 25)
    folder.mkdir()
    checkpoint = tmp_path / 'lr=0.1,"06:10"'
    model(checkpoint)
    arguments = (str(checkpoint), "--served-model-name=demo", "--engine=sim", "--image", IMAGE)
    home = Home(folder, TMPDIR=str(folder), http_proxy="http://127.0.0.1:9")
    with serving(home, *arguments), socket.socket(socket.AF_UNIX) as listener:
        env = read_env(home.groups()["demo-0"]["pid"])
        assert not env["http_proxy"]
        listener.bind(f"{env['TMPDIR']}/tmp12345678")  # as SGLang does


def write_hub_cache(cache):
    """Return a snapshot as a download with the library's default settings leaves it."""
    repository = cache / "models--org--demo"
    snapshot = repository / "snapshots" / ("a" * 40)
    (repository / "blobs").mkdir(parents=True)
    model(snapshot)
    for file in list(snapshot.iterdir()):
        digest = hashlib.sha256(file.read_bytes()).hexdigest()
        blob = file.rename(repository / "blobs" / digest)
        file.symlink_to(f"../../blobs/{digest}")
        size = blob.stat().st_size
        assert publish_blob_to_shared_store(blob_path=str(blob), xet_hash=digest, cache_dir=cache, expected_size=size)
    return snapshot


async def test_image_reads_the_hub_cache_and_keeps_its_own(tmp_path, podman):
    def run_inside(script):
        return podman.run("exec", *podman.list_containers(), "sh", "-ec", script)

    podman.import_image(IMAGE)  # so that it writes bytecode
    spec = {"image": IMAGE, "modelPath": str(write_hub_cache(tmp_path / "hub")), **SPEC}
    folders = "$SGLANG_JIT_CACHE_DIR ~/.cache/huggingface $PYTHONPYCACHEPREFIX"
    async with running(tmp_path / "c", ["a"], tp=1, **lenient_timers(tmp_path), **spec) as cluster:
        (first,) = await cluster.ready("a")
        run_inside(f"for folder in {folders}; do mkdir -p $folder; printf x >$folder/costly; done")
        (await cluster.rank("a", 0)).kill()
        await cluster.ready("a", above=first.generation)
        assert (await watch(cluster.url, body(tokens=5))).done
        assert run_inside(f"for folder in {folders}; do cat $folder/costly; done") == "xxx"
        assert run_inside("find $PYTHONPYCACHEPREFIX -name 'scheduler*.pyc'")
        assert run_inside("cat ~/prebuilt") == "of the image"
