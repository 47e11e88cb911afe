"""Authentication, per-key limits and isolation between the clients of a real gateway."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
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
from tests.support.clusters.cluster import BIN, Cluster, running
from tests.support.network.certs import HAVE_OPENSSL, Authority

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(240)]

HEAD = 2.0
BODY = 1.0
SLOW = 2.0


def keys(folder: Path, *entries: dict[str, Any]) -> Path:
    """The keys file: `key` is written as its digest."""
    file = folder / "keys.yaml"
    listed = [
        {"sha256": hashlib.sha256(entry["key"].encode()).hexdigest(), **{k: v for k, v in entry.items() if k != "key"}}
        for entry in entries
    ]
    fresh = folder / "keys.new"
    fresh.write_text(yaml.safe_dump({"keys": listed}))
    fresh.rename(file)
    return file


AMY = {"name": "amy", "key": "amy-1"}
BOB = {"name": "bob", "key": "bob-1"}
BOSS = {"name": "boss", "key": "boss-1"}
EVERY = (AMY, BOB, {**BOSS, "operator": True})


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    folder = tmp_path_factory.mktemp("access")
    times = {"headSeconds": HEAD, "bodySeconds": BODY, "slowClientSeconds": SLOW}
    config = folder / "gateway.yaml"
    config.write_text(yaml.safe_dump({"keysFile": str(keys(folder, *EVERY)), "connections": times}))
    gateway = [str(BIN / "infctl-gateway"), "--config", str(config)]
    slow = ["--sim-load-seconds", "0.1", "--sim-decode-seconds", "0.01"]
    async with running(folder, ("a",), tp=1, sim=slow, gateway=gateway) as made:
        yield made


async def ask(url: str, key: str = "", method: str = "GET", **more: Any) -> tuple[int, Any, dict[str, str]]:
    headers = {"authorization": f"Bearer {key}"} if key else {}
    limit = aiohttp.ClientTimeout(total=60)
    async with (
        aiohttp.ClientSession(timeout=limit) as http,
        http.request(method, url, headers=headers, **more) as answer,
    ):
        return answer.status, await answer.json(), dict(answer.headers)


def short(tokens: int = 3) -> dict[str, Any]:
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


async def test_a_key_opens_the_gateway_and_only_its_own_streams(cluster: Cluster) -> None:
    url = cluster.url
    assert (await ask(f"{url}/health"))[0] == (await ask(f"{url}/ready"))[0] == 200
    for key in ("", "amy-2"):
        for method, path in (("GET", "/v1/models"), ("POST", "/v1/completions"), ("DELETE", "/v1/streams/x")):
            status, said, headers = await ask(url + path, key, method)
            assert (status, said["error"]["type"], headers["WWW-Authenticate"]) == (401, "unauthorized", "Bearer")
    assert (await ask(f"{url}/v1/completions", "amy-1", "POST", json=short()))[0] == 200

    counters: Any = (await cluster.get(f"{cluster.admin}/v1/status"))["counters"]
    assert counters["refused_unauthorized"] == 6
    for head in ({f"x-{i}": "1" for i in range(200)}, {"x-long": "1" * 9000}):
        async with aiohttp.ClientSession() as http, http.get(f"{url}/health", headers=head) as answer:
            assert answer.status == 400, "a head has its bounds"

    async with stream(url, "amy-1") as answer:
        its = f"{url}/v1/streams/{answer.headers['x-infctl-request-id']}"
        for method in ("GET", "DELETE"):
            assert (await ask(its, "bob-1", method))[0] == 404, "nobody else learns that it exists"
        assert (await ask(its, "boss-1", "DELETE"))[0] == 200
        assert b'"type":"cancelled"' in (await answer.content.read()).splitlines()[-2]


async def test_keys_are_exchanged_and_limited_without_a_restart(cluster: Cluster) -> None:
    url = f"{cluster.url}/v1/models"
    folder = cluster.folder

    async def answers(key: str, status: int, **more: Any) -> None:
        async def does() -> bool:
            return (await ask(url, key, **more))[0] == status

        await until(does, 10, f"{key} gets a {status}", every=0.2)

    keys(folder, *EVERY, {**AMY, "key": "amy-2"})
    await answers("amy-2", 200)
    assert (await ask(url, "amy-1"))[0] == 200, "both, while one replaces the other"

    (folder / "keys.yaml").write_text("keys: [{name: amy, sha256: none}]\n")
    await until(lambda: "the new keys file cannot be used" in cluster.log("gateway"), 10, "a broken file is said")
    assert (await ask(url, "amy-2"))[0] == 200, "and changes nothing"

    limits = {"requestsPerMinute": 4, "concurrent": 1, "models": ["other"]}
    keys(folder, {**AMY, "key": "amy-2"}, {"name": "eve", "key": "eve-1", **limits}, {**BOB, "concurrent": 1})
    await answers("amy-1", 401)
    assert (await ask(url, "eve-1"))[1]["data"] == []
    status, said, _ = await ask(f"{cluster.url}/v1/completions", "eve-1", "POST", json=short())
    assert (status, said["error"]["type"]) == (404, "model_not_found")
    for _ in range(2):
        await ask(url, "eve-1")
    status, said, headers = await ask(url, "eve-1")
    assert (status, said["error"]["code"], said["error"]["retryable"]) == (429, "rate_limited", True)
    assert 1 <= int(headers["Retry-After"]) <= 15

    async with stream(cluster.url, "bob-1"):
        assert (await ask(f"{cluster.url}/v1/completions", "bob-1", "POST", json=short()))[0] == 429

    async def again() -> bool:
        return (await ask(f"{cluster.url}/v1/completions", "bob-1", "POST", json=short()))[0] == 200

    await until(again, 10, "its place is free once the stream has ended")
    keys(folder, *EVERY)
    await answers("amy-1", 200)
    assert not re.search(r"\b(amy|bob|boss|eve)-\d|worker streams", cluster.log("gateway")), "no key and no prompt"


async def gaps(answer: aiohttp.ClientResponse, tokens: int) -> list[float]:
    """Seconds between the frames of a stream that is read to its end, the shortest first; a frame may carry several
    tokens, and does where somebody was busy."""
    came = []
    line = b""
    position = 0
    async for line in answer.content:
        if line.startswith(b"id: "):
            came.append(time.monotonic())
            position = int(line[4:].partition(b"-")[0])
    assert line == b"\n" and answer.content.at_eof() and position == tokens
    return sorted(b - a for a, b in itertools.pairwise(came))


async def test_who_is_slow_is_let_go_and_slows_nobody(cluster: Cluster) -> None:
    """500 heads without an end, bodies that never come, and a client that reads nothing; beside them one that does."""
    at = re.search(r"//(.+):(\d+)", cluster.url)
    assert at
    host = at[1]
    port = int(at[2])
    head = b"POST /v1/completions HTTP/1.1\r\nhost: x\r\nauthorization: Bearer amy-1\r\n"
    async with stream(cluster.url, "bob-1", tokens=200) as answer:
        alone = await gaps(answer, 200)
    deaf = socket.socket()
    deaf.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    deaf.connect((host, port))
    asked = json.dumps(body(tokens=25_000)).encode()  # four minutes
    deaf.sendall(head + b"content-length: %d\r\n\r\n%s" % (len(asked), asked))

    async def streams() -> dict[str, Any]:
        return dict(await cluster.get(f"{cluster.admin}/v1/streams"))

    await until(streams, 10, "the client that reads nothing has a stream")

    async with stream(cluster.url, "bob-1", tokens=600) as answer:
        half = [await asyncio.open_connection(host, port) for _ in range(500)]
        for _, writer in half:
            writer.write(head)
        reader, writer = await asyncio.open_connection(host, port)
        writer.write(head + b"content-length: 100\r\n\r\n{")
        beside = await gaps(answer, 600)
    p50, p99 = (beside[int(len(beside) * share)] * 1e3 for share in (0.5, 0.99))
    print(f"beside 500 half requests: p50 {p50:.1f} ms, p99 {p99:.1f} ms")
    assert beside[len(beside) // 2] < 0.05 + 5 * alone[len(alone) // 2], "as if they were not there"

    assert (await asyncio.wait_for(reader.readline(), 45)).startswith(b"HTTP/1.1 408 ")
    for one, _ in half:
        with contextlib.suppress(ConnectionError):
            assert await asyncio.wait_for(one.read(), 45) == b"", "a head without an end"

    async def gone() -> bool:
        return not await streams()

    await until(gone, 15, "who reads nothing has no stream any more")
    for _, each in [*half, (reader, writer)]:
        each.close()
    deaf.close()


@pytest.mark.skipif(not HAVE_OPENSSL, reason="openssl is not installed")
async def test_a_certificate_takes_the_place_of_a_key_and_is_renewed_without_a_restart(cluster: Cluster) -> None:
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
        found = await until(lambda: re.search(r'"url": "(https://[^"]+)"', cluster.log("gw2")), 15, "gw2 listens")
        url, admin = found[1], re.search(r'"admin": "([^"]+)"', cluster.log("gw2"))
        assert (
            admin and (await ask(f"{admin[1]}/v1/status"))[0] == (await ask(f"{admin[1]}/v1/status", "amy-1"))[0] == 401
        )
        assert (await ask(f"{admin[1]}/v1/status", "0123456789abcdef"))[1]["gateway"] == "gw2"

        def client(name: str = "") -> ssl.SSLContext:
            context = ssl.create_default_context(cafile=f"{ca}/ca.pem")
            if name:
                context.load_cert_chain(f"{ca}/{name}.pem", f"{ca}/{name}.key")
            return context

        async def ready() -> bool:
            return (await ask(f"{url}/ready", ssl=client()))[0] == 200

        await until(ready, 15, "gw2 has a group")
        assert (await ask(f"{url}/v1/models", ssl=client()))[0] == 401
        assert (await ask(f"{url}/v1/models", "amy-1", ssl=client()))[0] == 200
        async with stream(url, ssl=client("amy"), tokens=1000) as answer:
            its = f"{url}/v1/streams/{answer.headers['x-infctl-request-id']}"
            assert (await ask(its, method="DELETE", ssl=client("carl")))[0] == 404
            assert (await ask(its, "amy-1", "DELETE", ssl=client()))[0] == 200, "one principal, by key or certificate"

        authority.issue("gw")
        _, writer = await asyncio.open_connection("127.0.0.1", int(url.rpartition(":")[2]), ssl=client())
        shown = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
        writer.close()
        assert shown == ssl.PEM_cert_to_DER_cert((ca / "gw.pem").read_text())
    finally:
        cluster.processes["gw2"].terminate()
        await asyncio.to_thread(cluster.processes["gw2"].wait, 45)


async def test_a_drill_without_a_key_is_told_so_at_once(cluster: Cluster, tmp_path: Path) -> None:
    (tmp_path / "policy.yaml").write_text(
        "{apiVersion: infctl/v1, kind: Policy, metadata: {name: default}, spec: {drills: {enabled: true}}}"
    )
    assert (await cluster.cli("apply", "-f", str(tmp_path / "policy.yaml"), "--yes"))[0] == 0
    code, _, err = await cluster.cli("drill", "run", "client-leaves-midway", "--yes")
    assert code == 6 and "INFCTL_API_KEY" in err, err
