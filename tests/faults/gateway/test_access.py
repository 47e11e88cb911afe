"""Authentication, per-key limits and isolation between the clients of a real gateway."""

import asyncio
import contextlib
import itertools
import json
import re
import socket
import ssl
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest
import pytest_asyncio
import yaml

from tests.support.clients.stream_client import body, until
from tests.support.clusters.api_keys import write_keys_file
from tests.support.clusters.cluster import BIN, Cluster, running
from tests.support.network.certs import HAVE_OPENSSL, Authority

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(240)]

HEAD_SECONDS = 2.0
BODY_SECONDS = 1.0
SLOW_CLIENT_SECONDS = 2.0


AMY = {"name": "amy", "key": "amy-1"}
BOB = {"name": "bob", "key": "bob-1"}
BOSS = {"name": "boss", "key": "boss-1"}
ALL_KEYS = (AMY, BOB, {**BOSS, "operator": True})


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    folder = tmp_path_factory.mktemp("access")
    times = {"headSeconds": HEAD_SECONDS, "bodySeconds": BODY_SECONDS, "slowClientSeconds": SLOW_CLIENT_SECONDS}
    config = folder / "gateway.yaml"
    config.write_text(yaml.safe_dump({"keysFile": str(write_keys_file(folder, *ALL_KEYS)), "connections": times}))
    gateway = [str(BIN / "infctl-gateway"), "--config", str(config)]
    slow = ["--sim-load-seconds", "0.1", "--sim-decode-seconds", "0.01"]
    async with running(folder, ("a",), tp=1, sim=slow, gateway=gateway) as cluster:
        yield cluster


async def fetch(url: str, key: str = "", method: str = "GET", **more: Any) -> tuple[int, Any, dict[str, str]]:
    headers = {"authorization": f"Bearer {key}"} if key else {}
    limit = aiohttp.ClientTimeout(total=60)
    async with (
        aiohttp.ClientSession(timeout=limit) as http,
        http.request(method, url, headers=headers, **more) as answer,
    ):
        return answer.status, await answer.json(), dict(answer.headers)


def short_request(tokens: int = 3) -> dict[str, Any]:
    return body(tokens=tokens) | {"stream": False}


@contextlib.asynccontextmanager
async def stream(url: str, key: str = "", tokens: int = 2000, **more: Any) -> AsyncIterator[aiohttp.ClientResponse]:
    """A running stream that has begun to answer."""
    headers = {"authorization": f"Bearer {key}"} if key else {}
    async with (
        aiohttp.ClientSession(read_bufsize=2**20) as http,
        http.post(f"{url}/v1/completions", json=body(tokens=tokens), headers=headers, **more) as answer,
    ):
        assert answer.status == 200
        await answer.content.readline()
        yield answer


async def test_key_gives_access_only_to_its_own_streams(cluster: Cluster) -> None:
    url = cluster.url
    assert (await fetch(f"{url}/health"))[0] == (await fetch(f"{url}/ready"))[0] == 200
    for key in ("", "amy-2"):
        for method, path in (("GET", "/v1/models"), ("POST", "/v1/completions"), ("DELETE", "/v1/streams/x")):
            status, reply, headers = await fetch(url + path, key, method)
            assert (status, reply["error"]["type"], headers["WWW-Authenticate"]) == (401, "unauthorized", "Bearer")
    assert (await fetch(f"{url}/v1/completions", "amy-1", "POST", json=short_request()))[0] == 200

    counters: Any = (await cluster.get(f"{cluster.admin}/v1/status"))["counters"]
    assert counters["refused_unauthorized"] == 6
    for head in ({f"x-{i}": "1" for i in range(200)}, {"x-long": "1" * 33_000}):
        async with aiohttp.ClientSession() as http, http.get(f"{url}/health", headers=head) as answer:
            assert answer.status == 400, "a head has its bounds"

    async with stream(url, "amy-1") as answer:
        stream_url = f"{url}/v1/streams/{answer.headers['x-infctl-request-id']}"
        for method in ("GET", "DELETE"):
            assert (await fetch(stream_url, "bob-1", method))[0] == 404, "nobody else learns that it exists"
        assert (await fetch(stream_url, "boss-1", "DELETE"))[0] == 200
        assert b'"type":"cancelled"' in (await answer.content.read()).splitlines()[-2]


async def test_keys_and_limits_reload(cluster: Cluster) -> None:
    url = f"{cluster.url}/v1/models"
    folder = cluster.folder

    async def wait_for_status(key: str, status: int, **more: Any) -> None:
        async def has_status() -> bool:
            return (await fetch(url, key, **more))[0] == status

        await until(has_status, 10, f"{key} gets a {status}", every=0.2)

    write_keys_file(folder, *ALL_KEYS, {**AMY, "key": "amy-2"})
    await wait_for_status("amy-2", 200)
    assert (await fetch(url, "amy-1"))[0] == 200, "both, while one replaces the other"

    (folder / "keys.yaml").write_text("keys: [{name: amy, sha256: none}]\n")
    await until(lambda: "the new keys file cannot be used" in cluster.log("gateway"), 10, "a broken file is said")
    assert (await fetch(url, "amy-2"))[0] == 200, "and changes nothing"

    limits = {"requestsPerMinute": 4, "concurrent": 1, "models": ["other"]}
    write_keys_file(
        folder, {**AMY, "key": "amy-2"}, {"name": "eve", "key": "eve-1", **limits}, {**BOB, "concurrent": 1}
    )
    await wait_for_status("amy-1", 401)
    assert (await fetch(url, "eve-1"))[1]["data"] == []
    status, reply, _ = await fetch(f"{cluster.url}/v1/completions", "eve-1", "POST", json=short_request())
    assert (status, reply["error"]["type"]) == (404, "model_not_found")
    for _ in range(2):
        await fetch(url, "eve-1")
    status, reply, headers = await fetch(url, "eve-1")
    assert (status, reply["error"]["code"], reply["error"]["retryable"]) == (429, "rate_limited", True)
    assert 1 <= int(headers["Retry-After"]) <= 15

    async with stream(cluster.url, "bob-1"):
        assert (await fetch(f"{cluster.url}/v1/completions", "bob-1", "POST", json=short_request()))[0] == 429

    async def is_served() -> bool:
        return (await fetch(f"{cluster.url}/v1/completions", "bob-1", "POST", json=short_request()))[0] == 200

    await until(is_served, 10, "its place is free once the stream has ended")
    write_keys_file(folder, *ALL_KEYS)
    await wait_for_status("amy-1", 200)
    assert not re.search(r"\b(amy|bob|boss|eve)-\d|worker streams", cluster.log("gateway")), "no key and no prompt"


async def read_gaps(answer: aiohttp.ClientResponse, tokens: int) -> list[float]:
    """Seconds between the frames of a stream that is read to its end, the shortest first; a frame may carry several
    tokens, and does where somebody was busy."""
    arrivals = []
    line = b""
    position = 0
    async for line in answer.content:
        if line.startswith(b"id: "):
            arrivals.append(time.monotonic())
            position = int(line[4:].partition(b"-")[0])
    assert line == b"\n" and answer.content.at_eof() and position == tokens
    return sorted(b - a for a, b in itertools.pairwise(arrivals))


async def test_slow_clients_are_dropped_and_delay_nobody(cluster: Cluster) -> None:
    """500 heads without an end, bodies that never come, and a client that reads nothing; beside them one that does."""
    address = re.search(r"//(.+):(\d+)", cluster.url)
    assert address
    host = address[1]
    port = int(address[2])
    head = b"POST /v1/completions HTTP/1.1\r\nhost: x\r\nauthorization: Bearer amy-1\r\n"
    async with stream(cluster.url, "bob-1", tokens=200) as answer:
        alone = await read_gaps(answer, 200)
    non_reader = socket.socket()
    non_reader.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    non_reader.connect((host, port))
    payload = json.dumps(body(tokens=25_000)).encode()  # four minutes
    non_reader.sendall(head + b"content-length: %d\r\n\r\n%s" % (len(payload), payload))

    async def streams() -> dict[str, Any]:
        return dict(await cluster.get(f"{cluster.admin}/v1/streams"))

    await until(streams, 10, "the client that reads nothing has a stream")

    async with stream(cluster.url, "bob-1", tokens=600) as answer:
        unfinished = [await asyncio.open_connection(host, port) for _ in range(500)]
        for _, writer in unfinished:
            writer.write(head)
        reader, writer = await asyncio.open_connection(host, port)
        writer.write(head + b"content-length: 100\r\n\r\n{")
        beside = await read_gaps(answer, 600)
    p50, p99 = (beside[int(len(beside) * share)] * 1e3 for share in (0.5, 0.99))
    print(f"beside 500 half requests: p50 {p50:.1f} ms, p99 {p99:.1f} ms")
    assert beside[len(beside) // 2] < 0.05 + 5 * alone[len(alone) // 2], "as if they were not there"

    assert (await asyncio.wait_for(reader.readline(), 45)).startswith(b"HTTP/1.1 408 ")
    for unfinished_reader, _ in unfinished:
        with contextlib.suppress(ConnectionError):
            assert await asyncio.wait_for(unfinished_reader.read(), 45) == b"", "a head without an end"

    async def has_no_streams() -> bool:
        return not await streams()

    await until(has_no_streams, 15, "who reads nothing has no stream any more")
    for _, connection in [*unfinished, (reader, writer)]:
        connection.close()
    non_reader.close()


@pytest.mark.skipif(not HAVE_OPENSSL, reason="openssl is not installed")
async def test_client_certificate_authenticates_and_renews(cluster: Cluster) -> None:
    authority = Authority(cluster.folder / "ca")
    for name in ("gw", "amy", "carl"):
        authority.issue(name)
    ca = authority.folder
    flags = ["--tls-cert", f"{ca}/gw.pem", "--tls-key", f"{ca}/gw.key", "--tls-client-ca", f"{ca}/ca.pem"]
    flags += ["--keys-file", str(cluster.folder / "keys.yaml"), "--state-dir", str(cluster.folder / "gw2")]
    flags += ["--name", "gw2", "--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0"]
    token = cluster.folder / "token"
    token.write_text("0123456789abcdef")
    token.chmod(0o600)
    cluster.spawn("gw2", [str(BIN / "infctl-gateway"), *flags, "--admin-token-file", str(token)])
    try:
        listening = await until(lambda: re.search(r'"url": "(https://[^"]+)"', cluster.log("gw2")), 15, "gw2 listens")
        url = listening[1]
        admin = re.search(r'"admin": "([^"]+)"', cluster.log("gw2"))
        assert (
            admin
            and (await fetch(f"{admin[1]}/v1/status"))[0] == (await fetch(f"{admin[1]}/v1/status", "amy-1"))[0] == 401
        )
        assert (await fetch(f"{admin[1]}/v1/status", "0123456789abcdef"))[1]["gateway"] == "gw2"

        def client(name: str = "") -> ssl.SSLContext:
            context = ssl.create_default_context(cafile=f"{ca}/ca.pem")
            if name:
                context.load_cert_chain(f"{ca}/{name}.pem", f"{ca}/{name}.key")
            return context

        async def ready() -> bool:
            return (await fetch(f"{url}/ready", ssl=client()))[0] == 200

        await until(ready, 15, "gw2 has a group")
        assert (await fetch(f"{url}/v1/models", ssl=client()))[0] == 401
        assert (await fetch(f"{url}/v1/models", "amy-1", ssl=client()))[0] == 200
        async with stream(url, ssl=client("amy"), tokens=1000) as answer:
            stream_url = f"{url}/v1/streams/{answer.headers['x-infctl-request-id']}"
            assert (await fetch(stream_url, method="DELETE", ssl=client("carl")))[0] == 404
            assert (await fetch(stream_url, "amy-1", "DELETE", ssl=client()))[0] == 200, (
                "one principal, by key or certificate"
            )

        authority.issue("gw")
        _, writer = await asyncio.open_connection("127.0.0.1", int(url.rpartition(":")[2]), ssl=client())
        certificate = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
        writer.close()
        assert certificate == ssl.PEM_cert_to_DER_cert((ca / "gw.pem").read_text())
    finally:
        cluster.processes["gw2"].terminate()
        await asyncio.to_thread(cluster.processes["gw2"].wait, 45)


async def test_drill_without_a_key_fails_with_a_hint(cluster: Cluster, tmp_path: Path) -> None:
    (tmp_path / "policy.yaml").write_text(
        "{apiVersion: infctl/v1, kind: Policy, metadata: {name: default}, spec: {drills: {enabled: true}}}"
    )
    assert (await cluster.cli("apply", "-f", str(tmp_path / "policy.yaml"), "--yes"))[0] == 0
    code, _, err = await cluster.cli("drill", "run", "client-leaves-midway", "--yes")
    assert code == 6 and "INFCTL_API_KEY" in err, err
