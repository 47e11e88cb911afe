"""Mutual TLS between gateways: only a gateway's certificate is accepted, and rejections are logged."""

import asyncio
import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import aiohttp
import pytest
import pytest_asyncio

from infctl.adapters.free_port import free_port
from infctl.domain.request.takeover import OwnerProbe
from infctl.ports.tls import TlsFiles
from infctl.store.keys import Keys
from infctl_daemon.gateway.journal.writer import JournalWriter
from infctl_daemon.gateway.resume import peers
from infctl_daemon.gateway.resume.peer_tls import PeerTls
from infctl_daemon.gateway.resume.peers import PeerKey, Peers
from infctl_daemon.gateway.server.listener import Listener
from infctl_daemon.runtime.client_tls import is_refusal
from infctl_daemon.runtime.connection_limiter import ConnectionLimiter
from tests.support.network.certs import HAVE_OPENSSL, Authority

pytestmark = [
    pytest.mark.skipif(not HAVE_OPENSSL, reason="openssl is not installed"),
    pytest.mark.filterwarnings("ignore::aiohttp.web.NotAppKeyWarning"),
]
ROLE = "gateway.infctl"


class ErrorLog:
    """A log that keeps the reasons."""

    def __init__(self) -> None:
        self.reasons: list[str] = []

    def error(self, event: str, **fields: str) -> None:
        assert fields["hint"], event
        self.reasons.append(fields["reason"])


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    """Gateways a and b, a client that is none, one whose time is over, and a gateway of another cluster's CA."""
    authority, foreign = (Authority(tmp_path_factory.mktemp(name)) for name in ("ca", "other"))
    for name in ("a", "b"):
        authority.issue(name, host=f"DNS:{ROLE}")
    authority.issue("client")
    authority.issue("old", host=f"DNS:{ROLE}", expired=True)
    foreign.issue("foreign", host=f"DNS:{ROLE}")
    for ending in ("pem", "key"):
        shutil.copy(foreign.folder / f"foreign.{ending}", authority.folder)
    shutil.copy(foreign.folder / "ca.pem", authority.folder / "foreign-ca.pem")
    return authority


@pytest_asyncio.fixture
async def http() -> AsyncIterator[aiohttp.ClientSession]:
    async with aiohttp.ClientSession() as session:
        yield session


@pytest.fixture(autouse=True)
def long_probe_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Silence is here who hangs up, never who is slow."""
    monkeypatch.setattr(peers, "PROBE_TIMEOUT", 20.0)


class Gateway:
    """The private port of one, as far as it is about who may speak there."""

    def __init__(self, http: aiohttp.ClientSession, files: TlsFiles | None) -> None:
        key = PeerKey(cast("Any", None), Keys("test"), SimpleNamespace(peer_key="secret"))
        calls = SimpleNamespace(find=lambda _: None)
        self.context = SimpleNamespace(incarnation=7, replaced_by="", calls=calls, counters={"refused_no_gateway": 0})
        self.log = ErrorLog()
        self.tls = PeerTls(files, cast("Any", self.log))
        self.limiter = ConnectionLimiter(10, 5.0, self.tls.server)
        self.peers = Peers(
            self.context, self.context.calls, None, JournalWriter(None), key, http, self.limiter, self.tls
        )
        self.listener = Listener(self.peers.app(), self.limiter, self.tls.server, 75.0)
        self.url = ""

    async def __aenter__(self) -> Gateway:
        self.url = await self.listener.open(("127.0.0.1", 0), "--peer")
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.listener.close()

    async def probe_owner(self, other: Gateway) -> OwnerProbe:
        return await self.peers.probe_owner(other.url, 7, "r" * 27)


async def test_handed_over_port_drops_pooled_connections(http: aiohttp.ClientSession) -> None:
    """Otherwise the old incarnation would answer for the new one, whose streams would then be taken over."""
    async with Gateway(http, None) as old, Gateway(http, None) as other:
        assert await other.probe_owner(old) == OwnerProbe.WITHOUT
        old.listener.stop_accepting()
        old.context.peer = await old.listener.open(("127.0.0.1", free_port()), "--peer")
        old.context.replaced_by = "new"
        assert await other.probe_owner(old) in (OwnerProbe.REFUSED, OwnerProbe.SILENCE)
        old.url = old.context.peer
        assert await other.probe_owner(old) == OwnerProbe.WITHOUT


async def test_renewed_certificate_needs_no_restart(
    authority: Authority, http: aiohttp.ClientSession, tmp_path: Path
) -> None:
    for ending in ("pem", "key"):
        shutil.copy(authority.folder / f"old.{ending}", tmp_path / f"b.{ending}")
    renewed = TlsFiles(authority.folder / "ca.pem", tmp_path / "b.pem", tmp_path / "b.key", ROLE)
    async with Gateway(http, authority.files("a", server_name=ROLE)) as a, Gateway(http, renewed) as b:
        assert a.url.startswith("https://")
        assert b.log.reasons == ["CertificateExpired"], "it is said before anybody asks"
        assert await a.probe_owner(b) == await b.probe_owner(a) == OwnerProbe.SILENCE
        assert a.log.reasons == ["CertificateExpired"]
        for ending in ("pem", "key"):
            shutil.copy(authority.folder / f"b.{ending}", tmp_path / f"b.{ending}")
        assert b.tls.client is not None
        b.tls.client.refresh()
        assert await a.probe_owner(b) == await b.probe_owner(a) == OwnerProbe.WITHOUT
        assert a.log.reasons == b.log.reasons == ["CertificateExpired"]


@pytest.mark.parametrize(
    ("name", "reason_at_a", "reason_at_b"),
    [
        ("foreign", "CertificateUnknownCa", "CertificateUnknownCa"),
        ("client", "CertificateForAnotherName", "NoGateway"),
        ("", "PeerTlsDiffers", "PeerTlsDiffers"),
    ],
)
async def test_foreign_peer_is_rejected_both_ways(
    authority: Authority, http: aiohttp.ClientSession, name: str, reason_at_a: str, reason_at_b: str
) -> None:
    ca = authority.folder / "foreign-ca.pem" if name == "foreign" else None
    files = authority.files(name, ca=ca, server_name=ROLE) if name else None
    async with Gateway(http, authority.files("a", server_name=ROLE)) as a, Gateway(http, files) as b:
        assert await a.probe_owner(b) is OwnerProbe.SILENCE
        assert await b.probe_owner(a) is OwnerProbe.SILENCE
        assert a.log.reasons == [reason_at_a] and b.log.reasons[-1] == reason_at_b
        assert a.context.counters["refused_no_gateway"] == (name == "client")


@pytest.mark.parametrize("refused", [aiohttp.ServerDisconnectedError(), aiohttp.ClientOSError(104, "reset by peer")])
def test_disconnect_checks_own_certificate(authority: Authority, tmp_path: Path, refused: Exception) -> None:
    def install(name: str) -> None:
        for ending in ("pem", "key"):
            shutil.copy(authority.folder / f"{name}.{ending}", tmp_path / f"our.{ending}")

    log = ErrorLog()
    install("a")
    files = TlsFiles(authority.folder / "ca.pem", tmp_path / "our.pem", tmp_path / "our.key", ROLE)
    tls = PeerTls(files, cast("Any", log))
    assert log.reasons == []
    install("old")
    tls.log_failure("https://b", refused)
    assert log.reasons == ["CertificateExpired"]


async def test_peer_port_requires_a_certificate(authority: Authority, http: aiohttp.ClientSession) -> None:
    async with Gateway(http, authority.files("a", server_name=ROLE)) as a:
        for url in (a.url, a.url.replace("https:", "http:")):
            with pytest.raises(aiohttp.ClientConnectionError) as caught:
                await http.get(f"{url}/health", ssl=False)
            assert is_refusal(caught.value), "to a daemon that is a gateway which lives"
        reader, writer = await asyncio.open_connection("127.0.0.1", int(a.url.rpartition(":")[2]))
        writer.close()
        assert await reader.read() == b""
