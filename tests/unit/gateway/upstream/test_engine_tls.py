"""Engine certificates: invalid ones are not installed, and a gateway needs their CA to route."""

from __future__ import annotations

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
from infctl.store.records import EndpointRecord
from infctl_daemon.engine import tls as module
from infctl_daemon.engine.client import EngineClient
from infctl_daemon.engine.http_pool import HttpPool
from infctl_daemon.engine.tls import EngineTls
from infctl_daemon.gateway.routing.table import RoutingTable
from infctl_daemon.gateway.tokenizer.cache import TokenizerCache
from infctl_daemon.gateway.upstream.connection import ConnectionEnd, EngineConnection
from infctl_daemon.gateway.upstream.frames import CumulativeReader
from infctl_daemon.gateway.upstream.request import http_request
from infctl_daemon.runtime import log
from tests.support.network.certs import HAVE_OPENSSL, Authority

needs_openssl = pytest.mark.skipif(not HAVE_OPENSSL, reason="openssl is not installed")
HERE = "127.0.0.1"


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    made = Authority(tmp_path_factory.mktemp("ca"))
    made.issue("good")
    made.issue("old", expired=True)
    made.issue("elsewhere", host="IP:10.0.0.9")
    return made


def place(authority: Authority, name: str, folder: Path) -> None:
    """As renewal tools do: new files take the place of the old ones."""
    for ending in ("pem", "key"):
        (folder / "new").write_bytes((authority.folder / f"{name}.{ending}").read_bytes())
        (folder / "new").rename(folder / f"engine.{ending}")


@needs_openssl
def test_engines_get_renewed_files_in_place_and_never_one_that_gateways_would_refuse(
    authority: Authority, tmp_path: Path
) -> None:
    given = tmp_path / "given" / "cert.pem"
    ours = Authority(tmp_path)  # its own files: only their places count
    place(authority, "elsewhere", tmp_path)
    tls = EngineTls(ours.files("engine", ca=authority.folder / "ca.pem"), HERE, given.parent, log.get("test"))
    with pytest.raises(ConfigError, match=r"another name or address: 127\.0\.0\.1 is expected"):
        tls.make_ready()
    assert not given.exists()
    place(authority, "good", tmp_path)
    tls.make_ready()
    good = given.read_text()
    inode = os.stat(given).st_ino
    place(authority, "old", tmp_path)
    tls.make_ready()
    with pytest.raises(ConfigError, match="has expired"):
        tls.give()
    assert given.read_text() == good
    authority.issue("good")
    place(authority, "good", tmp_path)
    tls.give()
    assert given.read_text() == (authority.folder / "good.pem").read_text() != good
    assert os.stat(given).st_ino == inode
    assert {oct(os.stat(path).st_mode)[-3:] for path in given.parent.iterdir()} == {"600"}


@needs_openssl
def test_an_engine_that_starts_while_its_certificate_is_renewed_finds_one_pair(
    authority: Authority, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    place(authority, "good", tmp_path)
    files = Authority(tmp_path).files("engine", ca=authority.folder / "ca.pem")
    tls = EngineTls(files, HERE, tmp_path / "given", log.get("test"))
    writes: list[str] = []

    def slow(path: Path, data: bytes) -> None:
        writes.append(threading.current_thread().name)
        time.sleep(0.05)

    monkeypatch.setattr(module, "_write_in_place", slow)
    writers = [threading.Thread(target=tls.give) for _ in range(2)]
    for writer in writers:
        writer.start()
    for writer in writers:
        writer.join()
    assert len(writes) == 6 and len(set(writes[:3])) == 1, "one writer after the other"


class Heard:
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
async def test_gateways_and_daemons_believe_an_engine_by_its_certificate(
    authority: Authority, tmp_path: Path, shows: str, gateway: str, daemon: str
) -> None:
    """A daemon goes on with one whose time is over: its streams run."""
    server = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    server.load_cert_chain(authority.folder / f"{shows}.pem", authority.folder / f"{shows}.key")

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\nconnection: close\r\n\r\n{}")
        writer.close()

    async with await asyncio.start_server(answer, HERE, 0, ssl=server) as listening:
        port = listening.sockets[0].getsockname()[1]
        heard = Heard()
        trusting = ssl.create_default_context(cafile=str(authority.folder / "ca.pem"))
        EngineConnection(heard, http_request("http://h", "key", b""), CumulativeReader(10)).start(HERE, port, trusting)
        end = await heard.end
        assert end.connected is not bool(gateway) and gateway in end.why

        tls = EngineTls(authority.files("good"), HERE, tmp_path, log.get("test"))
        kept = HttpPool()
        async with aiohttp.ClientSession() as http:
            for way in (kept, None):
                engine = EngineClient(http, way, f"https://{HERE}:{port}", "key", tls.context)
                if daemon:
                    with pytest.raises(NotReady) as caught:
                        await engine.answers(20)
                    assert caught.value.reason == daemon and caught.value.hint
                else:
                    assert await engine.answers(20) == 200
                assert await EngineClient(http, way, f"https://{HERE}:{port}", "").answers(20) == 200, (
                    "who tells no secret"
                )
        kept.close()


def test_a_gateway_asks_engines_that_speak_tls_only_when_it_knows_their_ca() -> None:
    record = EndpointRecord(
        group="a", pool="p", node="n", generation=1, launch="a-1", url="https://h:1", model="m", revision="r",
        tokenizer="t", tokenizer_digest="d", context_length=1, vocab_size=1, max_running=1, max_queued=1,
    )  # fmt: skip
    for known, state in ((False, EndpointState.UNFIT), (True, EndpointState.READY)):
        table = RoutingTable(TokenizerCache())
        table.has_engine_ca = known
        table.put_endpoint(record)
        assert table._views["a"].state is state


def test_what_is_not_about_tls_is_not_explained() -> None:
    assert explain("[Errno 111] Connect call failed ('127.0.0.1', 1)", "it") is None
    assert explain("Server disconnected", "it") is None
