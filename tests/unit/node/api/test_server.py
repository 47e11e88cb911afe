"""The read-only API's authentication, connection limits, timeouts and typed errors."""

import asyncio
import contextlib
import ssl
from pathlib import Path
from types import SimpleNamespace

import aiohttp
import pytest

from infctl.client.api.daemon import open_daemon
from infctl.client.connect import ClusterTarget
from infctl.domain.errors import NodeUnreachable
from infctl.domain.group.machine import Group, Phase
from infctl.ports.tls import TlsFiles
from infctl.store.records.cluster import NodeLease
from infctl_daemon.engine.digests import file_digest
from infctl_daemon.node.api import logs as api_logs
from infctl_daemon.node.api import routes as api_routes
from infctl_daemon.node.api import server as server_module
from infctl_daemon.proc.exit_records import ExitRecord
from tests.support.clients.readapi import KEY, LAUNCH, OLD, OLD_KEY, Daemon, Loop, ask, ended, serving
from tests.support.clients.stream_client import until
from tests.support.network.certs import HAVE_OPENSSL, Authority


async def test_token_protects_routes(tmp_path: Path) -> None:
    file = tmp_path / "token"
    file.write_text("0123456789abcdef")
    file.chmod(0o600)
    async with serving(tmp_path, token_file=file) as daemon:
        ended(daemon)
        protected = [
            f"{daemon.url}/v1/{path}" for path in ("status", "groups/a/launches", f"groups/a/launches/{OLD}/log")
        ]
        for url in protected:
            for wrong in ("", "0123456789abcdeF", "0123456789abcdef0", "0123456789abcde"):
                status, body = await ask(url, wrong)
                assert (status, body["error"]["type"], body["error"]["retryable"]) == (401, "unauthorized", False)
            assert (await ask(url, "0123456789abcdef"))[0] == 200
        for path in ("health", "ready"):
            assert (await ask(f"{daemon.url}/{path}"))[0] == 200
        serving_url = f"{daemon.url}/v1/groups/a/launches/{LAUNCH}/serving"
        assert (await ask(serving_url, KEY))[0] == 200
        assert (await ask(serving_url, "0123456789abcdef"))[0] == 401, "the token is no launch's key"

        file.write_text("another-token-that-is-new")
        assert (await ask(protected[0], "0123456789abcdef"))[0] == 401
        assert (await ask(protected[0], "another-token-that-is-new"))[0] == 200
        file.write_text("short")
        assert (await ask(protected[0], "another-token-that-is-new"))[0] == 200, (
            "a token that cannot be used is not used"
        )


@pytest.mark.skipif(not HAVE_OPENSSL, reason="openssl is not installed")
async def test_client_certificate_is_required(tmp_path: Path) -> None:
    authority = Authority(tmp_path / "ca")
    stranger = Authority(tmp_path / "other")
    for name in ("node", "amy"):
        authority.issue(name)
    stranger.issue("amy")

    def client(issuer: Authority | None) -> ssl.SSLContext:
        context = ssl.create_default_context(cafile=str(authority.folder / "ca.pem"))
        if issuer:
            context.load_cert_chain(issuer.folder / "amy.pem", issuer.folder / "amy.key")
        return context

    async with serving(tmp_path, tls=authority.files("node")) as daemon:
        assert daemon.url.startswith("https://127.0.0.1:")
        status, body = await ask(f"{daemon.url}/v1/status", ssl=client(authority))
        assert (status, body["node"]) == (200, "n1")
        for wrong in (client(None), client(stranger)):
            with pytest.raises((aiohttp.ClientError, ConnectionError)):
                await ask(f"{daemon.url}/v1/status", ssl=wrong)
        old = (authority.folder / "node.pem").read_bytes()
        authority.issue("node")
        assert (authority.folder / "node.pem").read_bytes() != old
        _, writer = await asyncio.open_connection("127.0.0.1", daemon.port, ssl=client(authority))
        presented = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
        writer.close()
        renewed = ssl.PEM_cert_to_DER_cert((authority.folder / "node.pem").read_text())
        assert presented == renewed, "a renewed certificate needs no restart"


@pytest.mark.skipif(not HAVE_OPENSSL, reason="openssl is not installed")
async def test_certificate_errors_have_reasons(tmp_path: Path) -> None:
    authority = Authority(tmp_path / "ca")
    stranger = Authority(tmp_path / "other")
    authority.issue("amy")
    authority.issue("node")
    authority.issue("old", expired=True)
    authority.issue("elsewhere", host="IP:10.0.0.9")

    async def reason(server: TlsFiles | None, client: TlsFiles) -> str:
        async with serving(tmp_path, tls=server) as daemon:
            lease = NodeLease(node="n1", address=f"https://127.0.0.1:{daemon.port}", incarnation="i", boot_id="b")
            async with open_daemon(lease, ClusterTarget((), "default", "here", client)) as api:
                with pytest.raises(NodeUnreachable) as caught:
                    await api.launches("a")
        assert caught.value.hint
        return caught.value.reason

    amy = authority.files("amy")
    assert await reason(authority.files("old"), amy) == "CertificateExpired"
    assert await reason(authority.files("elsewhere"), amy) == "CertificateForAnotherName"
    assert await reason(authority.files("node"), stranger.files()) == "CertificateUnknownCa"
    assert await reason(authority.files("node"), authority.files()) == "CertificateRefused"
    assert await reason(None, amy) == "NoTls"


async def test_bad_requests_get_typed_errors(tmp_path: Path) -> None:
    async with serving(tmp_path) as daemon, aiohttp.ClientSession() as http:
        launch = f"{daemon.url}/v1/groups/a/launches/{LAUNCH}"
        for url, status, code in (
            ("/nothing", 404, "not_found"),
            ("/v1/groups/b/launches", 404, "not_found"),
            ("/v1/groups/..%2F..%2Fx/launches", 404, "not_found"),
            ("/v1/groups/a/launches/b-abcdefgh/log", 404, "not_found"),
            ("/v1/groups/a/launches/a-zzzzzzzz/log", 404, "not_found"),
            ("/v1/groups/a/launches/..%2F..%2Fstate/log", 404, "not_found"),
            (f"/v1/groups/a/launches/{LAUNCH}/log?lines=x", 400, "invalid_request"),
            (f"/v1/groups/a/launches/{LAUNCH}/log?lines=10001", 400, "invalid_request"),
            (f"/v1/groups/a/launches/{LAUNCH}/log?lines=-1", 400, "invalid_request"),
        ):
            actual, body = await ask(daemon.url + url)
            assert (actual, body["error"]["code"]) == (status, code), url
        for method in ("POST", "PUT", "DELETE", "PATCH"):
            async with http.request(method, launch + "/log") as answer:
                assert (answer.status, answer.headers["allow"]) == (405, "GET, HEAD")
        async with http.get(f"{daemon.url}/health", data=b"x" * 5000) as answer:
            assert answer.status == 413
        daemon.listed = False
        status, body = await ask(f"{daemon.url}/ready")
        assert (status, body["status"]) == (503, "waiting")


async def test_slow_handler_times_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(api_routes, "DEADLINE", 0.2)
    async with serving(tmp_path) as daemon:

        async def hang(group: str) -> list[ExitRecord]:
            await asyncio.sleep(30)
            return []

        monkeypatch.setattr(daemon.facts, "_read_exit_records", hang)
        status, body = await ask(f"{daemon.url}/v1/groups/a/launches")
        assert (status, body["error"]["type"], body["error"]["retryable"]) == (503, "unavailable", True)


async def test_connections_are_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server_module, "MAX_CONNECTIONS", 1)
    async with serving(tmp_path) as daemon:
        reader, first = await asyncio.open_connection("127.0.0.1", daemon.port)
        first.write(b"GET /health HTTP/1.1\r\nhost: x\r\n\r\n")
        assert (await reader.readline()).startswith(b"HTTP/1.1 200 ")
        reader, second = await asyncio.open_connection("127.0.0.1", daemon.port)
        assert (await asyncio.wait_for(reader.read(), 20)).startswith(b"HTTP/1.1 503 ")
        first.close()
        second.close()


@pytest.mark.parametrize("sent", [b"", b"GET /health HTTP/1.1\r\nhos"], ids=["nothing", "half a request"])
async def test_a_silent_connection_is_closed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, sent: bytes) -> None:
    monkeypatch.setattr(server_module, "REQUEST_TIMEOUT", 0.1)
    async with serving(tmp_path) as daemon:
        reader, writer = await asyncio.open_connection("127.0.0.1", daemon.port)
        writer.write(sent)
        with contextlib.suppress(ConnectionResetError):  # if it was closed before it was read
            assert await asyncio.wait_for(reader.read(), 20) == b""
        writer.close()


async def test_followers_are_bounded_and_slow_ones_dropped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(api_logs, "MAX_FOLLOWERS", 1)
    monkeypatch.setattr(api_logs, "WRITE_DEADLINE", 0.5)
    async with serving(tmp_path) as daemon:
        url = f"/v1/groups/a/launches/{LAUNCH}/log"
        daemon.log.write_bytes(b"x" * 99 + b"\n")
        reader, writer = await asyncio.open_connection("127.0.0.1", daemon.port, limit=1024)
        writer.write(f"GET {url}?follow=1 HTTP/1.1\r\nhost: x\r\n\r\n".encode())
        assert (await reader.readline()).startswith(b"HTTP/1.1 200 ")
        status, body = await ask(f"{daemon.url}{url}?follow=1")
        assert (status, body["error"]["type"]) == (503, "overloaded")
        assert (await ask(f"{daemon.url}{url}"))[0] == 200, "who does not follow is served"
        with open(daemon.log, "ab") as out:
            out.write((b"x" * 99 + b"\n") * 200_000)  # 20 MB: more than the sockets hold

        async def try_follow() -> str:
            next_reader, next_writer = await asyncio.open_connection("127.0.0.1", daemon.port)
            next_writer.write(f"GET {url}?follow=1&lines=1 HTTP/1.1\r\nhost: x\r\n\r\n".encode())
            status = (await next_reader.readline()).split()[1]
            next_writer.close()
            return status.decode() if status == b"200" else ""

        assert await until(try_follow, 15, "its place is free again") == "200"
        writer.close()


@pytest.mark.parametrize(
    ("phase", "serves", "over"),
    [
        (Phase.READY, True, False),
        (Phase.PUBLISHING, True, False),
        (Phase.CANARY, False, False),
        (Phase.LOADING, False, False),
        (Phase.ENDING, False, True),
        (Phase.BACKOFF, False, True),
        (Phase.CLAIMING, False, True),
        (Phase.FAILED, False, True),
    ],
)
async def test_serving_by_phase(tmp_path: Path, phase: Phase, serves: bool, over: bool) -> None:
    async with serving(tmp_path, Loop(phase)) as daemon:
        status, body = await ask(f"{daemon.url}/v1/groups/a/launches/{LAUNCH}/serving", KEY)
        assert (status, body["serving"], body["over"], body["generation"]) == (200, serves, over, 4)


async def test_unknown_launch_is_not_over(tmp_path: Path) -> None:
    async with serving(tmp_path, loop := Loop(Phase.IDLE)) as daemon:
        loop.state = Group("a")
        status, body = await ask(f"{daemon.url}/v1/groups/a/launches/{LAUNCH}/serving", KEY)
        assert (status, body["serving"], body["over"]) == (200, False, False)
        loop.executor.launch = None
        assert (await ask(f"{daemon.url}/v1/groups/a/launches/{LAUNCH}/serving", KEY))[0] == 404
        ended(daemon)
        status, body = await ask(f"{daemon.url}/v1/groups/a/launches/{OLD}/serving", OLD_KEY)
        assert (status, body["serving"], body["over"]) == (200, False, True), "an earlier life of ours ended it"


def give_tokenizer(daemon: Daemon) -> tuple[Path, str]:
    """Give the daemon's launch a tokenizer; return its file and its route."""
    file = daemon.folder / "tokenizer.json"
    file.write_text('{"model": {}}')
    daemon.loop.executor.launch.model = SimpleNamespace(tokenizer=str(file), tokenizer_digest=file_digest(file))
    return file, f"/v1/tokenizers/{file_digest(file)}"


async def test_tokenizer_needs_key_and_unchanged_file(tmp_path: Path) -> None:
    async with serving(tmp_path) as daemon:
        file, route = give_tokenizer(daemon)
        assert await ask(daemon.for_gateways + route, KEY) == (200, {"model": {}})
        assert [(await ask(daemon.url + route, key))[0] for key in ("", OLD_KEY)] == [401, 401]
        assert (await ask(f"{daemon.url}/v1/tokenizers/{'0' * 64}", KEY))[0] == 404
        file.write_text("{}")
        assert (await ask(daemon.url + route, KEY))[0] == 404


@pytest.mark.skipif(not HAVE_OPENSSL, reason="openssl is not installed")
async def test_gateway_listener_has_only_gateway_routes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server_module, "is_loopback", lambda _: False)  # 127.0.0.2 stands for the host's address
    authority = Authority(tmp_path / "ca")
    authority.issue("engine", host="IP:127.0.0.2")
    trust = ssl.create_default_context(cafile=authority.folder / "ca.pem")
    async with serving(tmp_path, engines=("127.0.0.2", authority.files("engine"))) as daemon:
        assert daemon.for_gateways == f"https://127.0.0.2:{daemon.port}"
        launch = f"/v1/groups/a/launches/{LAUNCH}"
        routes = {give_tokenizer(daemon)[1]: 200, f"{launch}/serving": 200, f"{launch}/log": 404, "/v1/status": 404}
        assert {route: (await ask(daemon.for_gateways + route, KEY, ssl=trust))[0] for route in routes} == routes
