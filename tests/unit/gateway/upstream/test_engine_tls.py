"""Engine certificates: invalid ones are not installed, and a gateway needs their CA to route."""

import asyncio
import os
import ssl
import threading
import time
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from infctl.domain.errors import ConfigError, NotReady
from infctl.domain.model import EndpointState
from infctl.domain.tls_failure import explain
from infctl.store.records.cluster import EndpointRecord
from infctl_daemon.engine import tls as module
from infctl_daemon.engine.client import EngineClient
from infctl_daemon.engine.tls import EngineTls
from infctl_daemon.gateway.routing.table import RoutingTable
from infctl_daemon.gateway.tokenizer.cache import TokenizerCache
from infctl_daemon.gateway.upstream.connection import ConnectionEnd, EngineConnection
from infctl_daemon.gateway.upstream.frames import CumulativeReader
from infctl_daemon.gateway.upstream.request import http_request
from infctl_daemon.runtime import log
from tests.support.network.certs import HAVE_OPENSSL, Authority

needs_openssl = pytest.mark.skipif(not HAVE_OPENSSL, reason="openssl is not installed")
HOST = "127.0.0.1"


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    authority = Authority(tmp_path_factory.mktemp("ca"))
    authority.issue("good")
    authority.issue("old", expired=True)
    authority.issue("elsewhere", host="IP:10.0.0.9")
    return authority


def install(authority: Authority, name: str, folder: Path) -> None:
    """As renewal tools do: new files take the place of the old ones."""
    for ending in ("pem", "key"):
        (folder / "new").write_bytes((authority.folder / f"{name}.{ending}").read_bytes())
        (folder / "new").rename(folder / f"engine.{ending}")


@needs_openssl
def test_only_valid_renewals_are_installed(authority: Authority, tmp_path: Path) -> None:
    cert_path = tmp_path / "given" / "cert.pem"
    local = Authority(tmp_path)  # its own files: only their places count
    install(authority, "elsewhere", tmp_path)
    tls = EngineTls(local.files("engine", ca=authority.folder / "ca.pem"), HOST, cert_path.parent, log.get("test"))
    with pytest.raises(ConfigError, match=r"another name or address: 127\.0\.0\.1 is expected"):
        tls.make_ready()
    assert not cert_path.exists()
    install(authority, "good", tmp_path)
    tls.make_ready()
    good = cert_path.read_text()
    inode = os.stat(cert_path).st_ino
    install(authority, "old", tmp_path)
    tls.make_ready()
    with pytest.raises(ConfigError, match="has expired"):
        tls.give()
    assert cert_path.read_text() == good
    authority.issue("good")
    install(authority, "good", tmp_path)
    tls.give()
    assert cert_path.read_text() == (authority.folder / "good.pem").read_text() != good
    assert os.stat(cert_path).st_ino == inode
    assert {oct(os.stat(path).st_mode)[-3:] for path in cert_path.parent.iterdir()} == {"600"}


@needs_openssl
def test_certificate_writes_do_not_interleave(
    authority: Authority, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    install(authority, "good", tmp_path)
    files = Authority(tmp_path).files("engine", ca=authority.folder / "ca.pem")
    tls = EngineTls(files, HOST, tmp_path / "given", log.get("test"))
    writes: list[str] = []

    def slow_write(path: Path, data: bytes) -> None:
        writes.append(threading.current_thread().name)
        time.sleep(0.05)

    monkeypatch.setattr(module, "_write_in_place", slow_write)
    writers = [threading.Thread(target=tls.give) for _ in range(2)]
    for writer in writers:
        writer.start()
    for writer in writers:
        writer.join()
    assert len(writes) == 6 and len(set(writes[:3])) == 1, "one writer after the other"


class Listener:
    """Who is told of an attempt."""

    def __init__(self) -> None:
        self.end: asyncio.Future[ConnectionEnd] = asyncio.get_running_loop().create_future()

    def on_frame(self, frame: Any) -> None: ...

    def on_end(self, end: ConnectionEnd) -> None:
        self.end.set_result(end)


@needs_openssl
@pytest.mark.parametrize(
    ("shows", "gateway", "daemon"),
    [("good", "", ""), ("old", "has expired", ""), ("elsewhere", "another name", "CertificateForAnotherName")],
)
async def test_engine_certificate_is_verified(
    authority: Authority, tmp_path: Path, shows: str, gateway: str, daemon: str
) -> None:
    """A daemon goes on with one whose time is over: its streams run."""
    server = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    server.load_cert_chain(authority.folder / f"{shows}.pem", authority.folder / f"{shows}.key")

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\nconnection: close\r\n\r\n{}")
        writer.close()

    async with await asyncio.start_server(answer, HOST, 0, ssl=server) as listening:
        port = listening.sockets[0].getsockname()[1]
        listener = Listener()
        client_tls = ssl.create_default_context(cafile=str(authority.folder / "ca.pem"))
        EngineConnection(listener, http_request("http://h", "key", b""), CumulativeReader(10)).start(
            HOST, port, client_tls
        )
        end = await listener.end
        assert end.connected is not bool(gateway) and gateway in end.why

        tls = EngineTls(authority.files("good"), HOST, tmp_path, log.get("test"))
        async with aiohttp.ClientSession() as http, aiohttp.ClientSession() as http_pool:
            for pool in (http_pool, None):
                engine = EngineClient(http, pool, f"https://{HOST}:{port}", "key", tls.context)
                if daemon:
                    with pytest.raises(NotReady) as caught:
                        await engine.ready_status(20)
                    assert caught.value.reason == daemon and caught.value.hint
                else:
                    assert await engine.ready_status(20) == 200
                assert await EngineClient(http, pool, f"https://{HOST}:{port}", "").ready_status(20) == 200, (
                    "who tells no secret"
                )


def test_tls_engine_needs_a_ca() -> None:
    record = EndpointRecord(
        group="a", pool="p", node="n", generation=1, launch="a-1", url="https://h:1", model="m", revision="r",
        tokenizer="t", tokenizer_digest="d", context_length=1, vocab_size=1, max_running=1, max_queued=1,
    )  # fmt: skip
    for has_ca, state in ((False, EndpointState.UNFIT), (True, EndpointState.READY)):
        table = RoutingTable(TokenizerCache())
        table.has_engine_ca = has_ca
        table.put_endpoint(record)
        assert table._views["a"].state is state


def test_other_errors_get_no_tls_explanation() -> None:
    assert explain("[Errno 111] Connect call failed ('127.0.0.1', 1)", "it") is None
    assert explain("Server disconnected", "it") is None
