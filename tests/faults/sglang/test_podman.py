"""Real SGLang in podman. The images are small; SGLang's environment is the host's, mounted read-only."""

import pytest

from infctl.client.local.plan import Engine, Layout, profile
from infctl.client.local.ranks import tree
from infctl_daemon.proc import procfs
from tests.support.clients.steady_load import Operator
from tests.support.clients.stream_client import body, watch
from tests.support.clusters.templated import templated
from tests.support.engines.real_engine import SGLANG_PYTHON, fast_start, need_sglang
from tests.support.gpu.gpu_cluster import start
from tests.support.processes.podman import private_podman

pytestmark = [pytest.mark.faults, pytest.mark.sglang, pytest.mark.long, pytest.mark.timeout(1800)]


async def test_killed_scheduler_and_image_rollout(tmp_path, monkeypatch):
    need_sglang()
    engine = profile(Engine.SGLANG, Layout(tmp_path))
    image_env = fast_start()
    with private_podman(
        SGLANG_PYTHON.parents[1], SGLANG_PYTHON.resolve().parents[1], image_env["PYTHONPATH"]
    ) as podman:
        for name, value in podman.env.items():
            monkeypatch.setenv(name, value)
        for tag in "12":
            podman.import_image(f"localhost/sglang:{tag}", SGLANG_PYTHON, BUILD=tag, **image_env)
        async with templated(tmp_path, nodes=1) as cluster:
            operator = Operator(cluster, tokens=200, streams=2)
            operator.spec["placement"]["maxPerNode"] = 2
            operator.template |= {
                "engine": "sglang",
                "image": "localhost/sglang:1",
                "modelPath": engine.model_path,
                "engineArgs": [*engine.args, "--dtype", "float32"],
                "env": engine.env,
            }
            await operator.start()
            old_launches = await operator.launches()
            victim, _ = (await operator.endpoints()).values()
            assert "chat" in victim.capabilities and victim.kv_feed and victim.prompt_affixes is not None

            expected = await watch(cluster.url, body(tokens=400))
            scheduler = tree((await cluster.status(victim.group)).pid).ranks[0][0]
            stream, task = await start(cluster, 400, at=5, group=victim.group)
            scheduler.kill()
            await task
            assert stream.recomputed and stream.ids == expected.ids
            await cluster.ready(victim.group, above=victim.generation, timeout=600)
            old_launches |= await operator.launches()

            async with operator.load():
                operator.template["image"] = "localhost/sglang:2"
                await operator.roll_out()
            for group in await operator.endpoints():
                assert (await cluster.tree(group))[0].parent().environ()["BUILD"] == "2"
            assert len(podman.list_containers()) == 2
            assert not any(procfs.find_by_env("INFCTL_LAUNCH", launch) for launch in old_launches)
        assert not podman.list_containers()
        assert not list(tmp_path.glob("n1/state/containers/*/*")) + list(tmp_path.glob("n1/run/k*/*"))
