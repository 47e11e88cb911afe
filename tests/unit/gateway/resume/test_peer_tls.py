"""Mutual TLS between gateways: only a gateway's certificate is accepted, and rejections are logged."""

from __future__ import annotations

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


class Said:
    """A log that keeps the reasons."""

    def __init__(self) -> None:
        self.reasons: list[str] = []

    def error(self, event: str, **words: str) -> None:
        assert words["hint"], event
        self.reasons.append(words["reason"])


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    """Gateways a and b, a client that is none, one whose time is over, and a gateway of another cluster's CA."""
    made, foreign = (Authority(tmp_path_factory.mktemp(name)) for name in ("ca", "other"))
    for name in ("a", "b"):
        made.issue(name, host=f"DNS:{ROLE}")
    made.issue("client")
    made.issue("old", host=f"DNS:{ROLE}", expired=True)
    foreign.issue("foreign", host=f"DNS:{ROLE}")
    for ending in ("pem", "key"):
        shutil.copy(foreign.folder / f"foreign.{ending}", made.folder)
    shutil.copy(foreign.folder / "ca.pem", made.folder / "foreign-ca.pem")
    return made


@pytest_asyncio.fixture
async def http() -> AsyncIterator[aiohttp.ClientSession]:
    async with aiohttp.ClientSession() as made:
        yield made


@pytest.fixture(autouse=True)
def patience(monkeypatch: pytest.MonkeyPatch) -> None:
    """Silence is here who hangs up, never who is slow."""
    monkeypatch.setattr(peers, "PROBE_TIMEOUT", 20.0)


class Gateway:
    """The private port of one, as far as it is about who may speak there."""

    def __init__(self, http: aiohttp.ClientSession, files: TlsFiles | None) -> None:
        key = PeerKey(cast("Any", None), Keys("test"))
        key.text = "secret"
        calls = SimpleNamespace(find=lambda _: None)
        self.core = SimpleNamespace(incarnation=7, replaced_by="", calls=calls, counters={"refused_no_gateway": 0})
        self.said = Said()
        self.tls = PeerTls(files, cast("Any", self.said))
        self.limiter = ConnectionLimiter(10, 5.0, self.tls.server)
        self.peers = Peers(self.core, self.core.calls, None, JournalWriter(None), key, http, self.limiter, self.tls)
        self.listener = Listener(self.peers.app(), self.limiter, self.tls.server, 75.0)
        self.url = ""

    async def __aenter__(self) -> Gateway:
        self.url = await self.listener.open(("127.0.0.1", 0), "--peer")
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.listener.close()

    async def probe_owner(self, other: Gateway) -> OwnerProbe:
        return await self.peers.probe_owner(other.url, 7, "r" * 27)


async def test_a_pooled_connection_to_a_port_that_was_handed_over_is_not_answered(http: aiohttp.ClientSession) -> None:
    """Otherwise the old incarnation would answer for the new one, whose streams would then be taken over."""
    async with Gateway(http, None) as old, Gateway(http, None) as other:
        assert await other.probe_owner(old) == OwnerProbe.WITHOUT
        old.listener.stop_accepting()
        old.core.replaced_by, old.core.peer = "new", await old.listener.open(("127.0.0.1", free_port()), "--peer")
        assert await other.probe_owner(old) in (OwnerProbe.REFUSED, OwnerProbe.SILENCE)
        old.url = old.core.peer
        assert await other.probe_owner(old) == OwnerProbe.WITHOUT


async def test_gateways_hear_one_another_and_a_renewed_certificate_needs_no_restart(
    authority: Authority, http: aiohttp.ClientSession, tmp_path: Path
) -> None:
    for ending in ("pem", "key"):
        shutil.copy(authority.folder / f"old.{ending}", tmp_path / f"b.{ending}")
    renewed = TlsFiles(authority.folder / "ca.pem", tmp_path / "b.pem", tmp_path / "b.key", ROLE)
    async with Gateway(http, authority.files("a", server_name=ROLE)) as a, Gateway(http, renewed) as b:
        assert a.url.startswith("https://")
        assert b.said.reasons == ["CertificateExpired"], "it is said before anybody asks"
        assert await a.probe_owner(b) == await b.probe_owner(a) == OwnerProbe.SILENCE
        assert a.said.reasons == ["CertificateExpired"]
        for ending in ("pem", "key"):
            shutil.copy(authority.folder / f"b.{ending}", tmp_path / f"b.{ending}")
        assert b.tls.client is not None
        b.tls.client.refresh()
        assert await a.probe_owner(b) == await b.probe_owner(a) == OwnerProbe.WITHOUT
        assert a.said.reasons == b.said.reasons == ["CertificateExpired"]


@pytest.mark.parametrize(
    ("name", "ours", "theirs"),
    [
        ("foreign", "CertificateUnknownCa", "CertificateUnknownCa"),
        ("client", "CertificateForAnotherName", "NoGateway"),
        ("", "PeerTlsDiffers", "PeerTlsDiffers"),
    ],
)
async def test_who_is_no_gateway_of_this_cluster_is_neither_asked_nor_answered(
    authority: Authority, http: aiohttp.ClientSession, name: str, ours: str, theirs: str
) -> None:
    ca = authority.folder / "foreign-ca.pem" if name == "foreign" else None
    files = authority.files(name, ca=ca, server_name=ROLE) if name else None
    async with Gateway(http, authority.files("a", server_name=ROLE)) as a, Gateway(http, files) as b:
        assert await a.probe_owner(b) is OwnerProbe.SILENCE
        assert await b.probe_owner(a) is OwnerProbe.SILENCE
        assert a.said.reasons == [ours] and b.said.reasons[-1] == theirs
        assert a.core.counters["refused_no_gateway"] == (name == "client")


@pytest.mark.parametrize("refused", [aiohttp.ServerDisconnectedError(), aiohttp.ClientOSError(104, "reset by peer")])
def test_who_is_refused_without_a_word_looks_at_its_own_certificate(
    authority: Authority, tmp_path: Path, refused: Exception
) -> None:
    def place(name: str) -> None:
        for ending in ("pem", "key"):
            shutil.copy(authority.folder / f"{name}.{ending}", tmp_path / f"our.{ending}")

    said = Said()
    place("a")
    ours = TlsFiles(authority.folder / "ca.pem", tmp_path / "our.pem", tmp_path / "our.key", ROLE)
    tls = PeerTls(ours, cast("Any", said))
    assert said.reasons == []
    place("old")
    tls.failed("https://b", refused)
    assert said.reasons == ["CertificateExpired"]


async def test_the_port_says_nothing_to_who_shows_no_certificate(
    authority: Authority, http: aiohttp.ClientSession
) -> None:
    async with Gateway(http, authority.files("a", server_name=ROLE)) as a:
        for url in (a.url, a.url.replace("https:", "http:")):
            with pytest.raises(aiohttp.ClientConnectionError) as caught:
                await http.get(f"{url}/health", ssl=False)
            assert is_refusal(caught.value), "to a daemon that is a gateway which lives"
        reader, writer = await asyncio.open_connection("127.0.0.1", int(a.url.rpartition(":")[2]))
        writer.close()
        assert await reader.read() == b""
