"""`infctl rollout status` says what a pool waits for now."""

import asyncio
import re
from pathlib import Path

import pytest

from infctl.store.records.cluster import Drain
from infctl_daemon.engine.sim.model import write_model
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.templated import SETTLE_S, TemplatedCluster, templated
from tests.support.doctor import wait_for_finding, wait_until_clean
from tests.support.fakes.hub import CHUNK, hub_serving
from tests.support.store.etcd import BINARIES

pytestmark = [pytest.mark.faults, pytest.mark.skipif(not BINARIES, reason="no etcd on this machine")]


async def wait_for_status(cluster: TemplatedCluster, pattern: str) -> str:
    """Wait for the pool's message to match, and return what the command prints."""

    async def matches() -> bool:
        status = await cluster.pool_status()
        return bool(status and re.search(pattern, status.message))

    try:
        await until(matches, 60, pattern, every=0.1)
    except AssertionError as error:
        raise AssertionError(f"{error}: {(await cluster.pool_status()).message}") from None
    _, out, err = await cluster.cli("rollout", "status", "pool/tiny", "--timeout", "1s")
    assert re.search(pattern, out + err)
    return out + err


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("nodes", "is_restarted"),
    [(2, True), pytest.param(1, True, marks=pytest.mark.long), pytest.param(2, False, marks=pytest.mark.long)],
)
async def test_gated_model_after_the_token_is_added(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, nodes: int, is_restarted: bool
) -> None:
    write_model(tmp_path / "upstream")
    async with hub_serving("acme/tiny") as hub:
        hub.push(tmp_path / "upstream", {"model.safetensors": bytes(10 * CHUNK)})
        hub.token = "hf_" + "s3cret" * 5
        hub.flowing.clear()
        for name in ("HF_TOKEN", "HF_HUB_OFFLINE", "HF_HUB_CACHE"):
            monkeypatch.delenv(name, raising=False)
        monkeypatch.setenv("HF_ENDPOINT", hub.url)
        monkeypatch.setenv("HF_HOME", str(tmp_path / "hf"))
        monkeypatch.setenv("HF_TOKEN_PATH", str(tmp_path / "token"))
        async with templated(tmp_path, nodes=nodes) as cluster:
            last_group = f"group/tiny-{nodes - 1}"
            await cluster.apply_pool(1, cluster.template(model_path=hub.repo))
            assert "node.hub.tokenFile=@FILE" in await wait_for_status(cluster, f"{last_group} failed.*no token")
            await wait_for_finding(cluster, "^BAD", "pool/tiny", "no token")
            (tmp_path / "token").write_text(hub.token)
            if is_restarted:
                assert (await cluster.cli("restart", last_group, "--yes", "--detach"))[0] == 0
                assert "no token" not in await wait_for_status(cluster, r"of \d+ MB")
            hub.flowing.set()  # without a restart, the daemons fetch the weights before a group's next try
            (group,) = (await cluster.settled(timeout=400)).values()
            # A launch on one host says nothing about the other's token, so that host's back-off runs its five minutes.
            await wait_until_clean(
                cluster, allow=[f"avoids node/{node}" for node in cluster.daemons if node != group.node]
            )


@pytest.mark.simulated
async def test_status_names_the_drain_that_uses_the_budget(tmp_path: Path) -> None:
    async with templated(tmp_path, nodes=1) as cluster:
        template = cluster.template("--sim-fault", "hold:at=20", drain=Drain(hand_over=400.0))
        await cluster.apply_pool(2, template, max_per_node=2)
        await cluster.settled()
        seen = Seen()
        stream = asyncio.create_task(watch(cluster.url, body(tokens=30), seen, group="tiny-0"))
        await until(lambda: len(seen.ids) >= 20, SETTLE_S, "the stream is held")
        assert (await cluster.cli("drain", "group/tiny-0", "--yes", "--detach"))[0] == 0
        await cluster.apply_pool(0, template, max_per_node=2)
        cause = r"budgets.disruptions, in use by group/tiny-0 \(drain by .*, waiting for streams of gw1"
        await wait_for_status(cluster, cause)
        await wait_for_finding(cluster, "group/tiny-0", "streams of gw1")
        stream.cancel()
        assert (await cluster.cli("rollout", "status", "pool/tiny"))[0] == 0
        await wait_until_clean(cluster)
