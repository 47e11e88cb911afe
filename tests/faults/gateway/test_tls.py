"""A cluster with TLS between its processes: peer authentication and certificate renewal."""

import asyncio
import json
import os
import signal
import ssl
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest
import pytest_asyncio
import yaml

from tests.support.clients.stream_client import Seen, body, come_back, until, watch
from tests.support.clusters.cluster import BIN, Cluster, running
from tests.support.network.certs import HAVE_OPENSSL, Authority, cert_and_key, shown_at

pytestmark = [
    pytest.mark.faults,
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.timeout(240),
    pytest.mark.skipif(not HAVE_OPENSSL, reason="openssl is not installed"),
]

SIM = ("--sim-decode-seconds", "0.01", "--sim-load-seconds", "0.1")
FAST_RESTART = {"restart": {"firstDelaySeconds": 0.2, "maxDelaySeconds": 0.3, "attempts": 1000}}
ROLE = "DNS:gateway.infctl"
RELOAD_SECONDS = 1.5  # seconds after which every process has seen that a file changed


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    authority = Authority(tmp_path_factory.mktemp("ca"))
    authority.issue("gateway", host=ROLE)
    for name in ("engine", "operator"):
        authority.issue(name)
    return authority


def command(program: str, folder: Path, name: str, **settings: Any) -> list[str]:
    file = folder / f"{name}.yaml"
    file.write_text(yaml.safe_dump(settings))
    return [str(BIN / f"infctl-{program}"), "--config", str(file)]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory, authority: Authority) -> AsyncIterator[Cluster]:
    """Gateways gw1 and gw2; operators of gw2 need a certificate."""
    folder = tmp_path_factory.mktemp("cluster")
    ca = str(authority.folder / "ca.pem")
    both: dict[str, Any] = {"peerTls": {**cert_and_key(authority, "gateway"), "ca": ca}, "engineCa": ca}
    daemon = command("noded", folder, "node", engineTls={**cert_and_key(authority, "engine"), "ca": ca})[1:]
    gateway = command("gateway", folder, "gw1", **both)
    async with running(folder, tp=1, sim=SIM, gateway=gateway, daemon=daemon, **FAST_RESTART) as cluster:
        operators = {**cert_and_key(authority, "operator"), "clientCa": ca}
        await cluster.spawn_gateway("gw2", "gw2", command("gateway", folder, "gw2", **both, adminTls=operators))
        yield cluster


def listening(cluster: Cluster, process: str) -> dict[str, str]:
    (line,) = [line for line in cluster.log(process).splitlines() if "gateway.listening" in line]
    return dict(json.loads(line))


async def show_stream(cluster: Cluster, authority: Authority, stream: str, name: str) -> tuple[int, str]:
    """What `infctl` says when it asks a stream's gateway, with or without a certificate: its exit code, and why."""
    client_files = cert_and_key(authority, name) if name else {}
    plain = {"INFCTL_ENDPOINTS": ",".join(f"http://{endpoint}" for endpoint in cluster.etcd.endpoints)}
    files = {
        "INFCTL_ETCD_CA": f"{authority.folder}/ca.pem",
        **{f"INFCTL_ETCD_{k.upper()}": v for k, v in client_files.items()},
    }
    process = await asyncio.create_subprocess_exec(
        str(BIN / "infctl"), "streams", "show", stream, "--tokens", env={**cluster.env, **plain, **files},
        stdout=asyncio.subprocess.DEVNULL, stderr=asyncio.subprocess.PIPE,
    )  # fmt: skip
    async with asyncio.timeout(60):
        _, why = await process.communicate()
    return process.returncode or 0, why.decode()


async def begin(url: str, tokens: int, **headers: str) -> tuple[Seen, asyncio.Task[Seen]]:
    seen = Seen()
    task = asyncio.create_task(watch(url, body(tokens=tokens), seen, headers=headers))
    await until(lambda: len(seen.ids) >= 10 or task.done(), 30, "it streams")
    return seen, task


async def test_relay_and_admin_port_use_mutual_tls(cluster: Cluster, authority: Authority) -> None:
    addresses = listening(cluster, "gw2")
    operator = ssl.create_default_context(cafile=f"{authority.folder}/ca.pem")
    async with aiohttp.ClientSession() as http:
        with pytest.raises(aiohttp.ClientError):
            await http.get(f"{addresses['admin']}/v1/status", ssl=operator)
        operator.load_cert_chain(**{f"{k}file": v for k, v in cert_and_key(authority, "operator").items()})

        async def routes() -> bool:
            async with http.get(f"{addresses['admin']}/v1/status", ssl=operator) as answer:
                return len((await answer.json())["routable"]) == 2

        await until(routes, 15, "gw2 has its groups, and says so to who shows a certificate")

    for renewed in (False, True):
        if renewed:
            authority.issue("gateway", host=ROLE)
            await asyncio.sleep(RELOAD_SECONDS)
        seen, task = await begin(addresses["url"], 150 if renewed else 700, **{"x-infctl-resume": "on"})
        record = await until(lambda seen=seen: cluster.stream(seen.stream), 15, "its record")
        assert record.owner == "gw2" and record.owner_peer.startswith("https://")
        if not renewed:
            assert await show_stream(cluster, authority, seen.stream, "operator") == (0, "")
            code, why = await show_stream(cluster, authority, seen.stream, "")
            assert code == 1 and "our certificate is missing or was rejected" in why
        relayed = await come_back(cluster.url, Seen(headers=dict(seen.headers)))
        whole = await task
        assert relayed.done and relayed.error is None and (relayed.ids, relayed.text) == (whole.ids, whole.text)
        record = await cluster.stream(seen.stream)
        assert record and (record.owner, record.term) == ("gw2", 1), "shown, not taken over"
        assert "peer." not in cluster.log("gateway") + cluster.log("gw2")


async def test_engine_tls_failover_and_renewal(cluster: Cluster, authority: Authority) -> None:
    whole = await watch(cluster.url, body(tokens=400))
    before = await cluster.endpoint("a")
    assert before and before.url.startswith("https://")
    seen, task = await begin(cluster.url, 400)
    record = await until(lambda: cluster.stream(seen.stream), 15, "its record")
    os.kill((await cluster.status(record.group)).pid, signal.SIGKILL)
    await task
    assert seen.done and seen.broken == [] and (seen.ids, seen.text) == (whole.ids, whole.text)
    assert seen.comments, "it has moved"
    await cluster.ready("a", "b")

    authority.issue("engine")
    for group in ("a", "b"):
        endpoint = await cluster.endpoint(group)
        assert endpoint
        port = int(endpoint.url.rpartition(":")[2])

        async def renewed(port: int = port) -> bool:
            return await shown_at(port, authority) == (authority.folder / "engine.pem").read_text()

        await until(renewed, 30, f"{group} shows its new certificate")
    assert (await watch(cluster.url, body(tokens=5))).done


async def test_wrong_engine_ca_is_logged_and_ends_no_launch(cluster: Cluster, tmp_path: Path) -> None:
    foreign = str(Authority(tmp_path / "foreign").folder / "ca.pem")

    async def engines() -> list[tuple[str, str, int]]:
        return [
            (status.phase, status.launch, status.pid)
            for status in [await cluster.status(group) for group in ("a", "b")]
        ]

    faults = len(await cluster.faults())
    before = await engines()
    url, admin = await cluster.spawn_gateway("gw3", "gw3", command("gateway", tmp_path, "gw3", engineCa=foreign))

    async def routes() -> bool:
        return bool((await cluster.get(f"{admin}/v1/status"))["routable"])

    await until(routes, 20, "it has groups")
    request = asyncio.create_task(watch(url, body(tokens=5)))
    try:
        await until(lambda: "signed by an untrusted CA" in cluster.log("gw3"), 20, "why it asks no engine")
        await asyncio.sleep(1.0)
        assert await engines() == before
        assert len(await cluster.faults()) == faults
        status = await cluster.get(f"{admin}/v1/status")
        assert "engineCa" in status["own_trouble"] and not status["quarantined"] and not status["resting"]
        assert "untrusted CA" in (await request).error["message"]
    finally:
        request.cancel()
        cluster.processes["gw3"].kill()


async def test_expired_certificate_replaces_no_good_one(cluster: Cluster, authority: Authority) -> None:
    before = await cluster.status("a")
    authority.issue("engine", expired=True)
    try:
        await until(lambda: "engine.pem has expired" in cluster.log("noded"), 30, "it is said")
        status = await cluster.status("a")
        assert (status.launch, status.phase) == (before.launch, before.phase)
        os.kill(status.pid, signal.SIGKILL)
        (endpoint,) = await cluster.ready("a", timeout=30, above=before.generation)
        assert endpoint.launch != before.launch
        assert (await watch(cluster.url, body(tokens=5), group="a")).done, "its next launch has the last good one"
    finally:
        authority.issue("engine")


async def test_daemon_without_tls_adopts_tls_engines(
    cluster: Cluster,
) -> None:
    """The last one here: what is started from now on speaks plain HTTP."""
    before = await cluster.ready("a", "b")
    faults = len(await cluster.faults())
    cluster.processes["noded"].kill()
    await asyncio.to_thread(cluster.processes["noded"].wait, 10)
    cluster.daemon_flags = []
    cluster.start_daemon()
    await until(lambda: cluster.log("noded").count("launch.adopted") == 2, 30, "both are taken over")
    await asyncio.sleep(4.0)  # time for every layer of health to fail, if it would
    after = await cluster.ready("a", "b")
    assert [endpoint.launch for endpoint in after] == [endpoint.launch for endpoint in before]
    assert len(await cluster.faults()) == faults
    assert all([(await cluster.status(group)).phase == "ready" for group in ("a", "b")])
