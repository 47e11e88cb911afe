"""The peer port rejects and disconnects callers without the peer key."""

import asyncio
import contextlib
from types import SimpleNamespace
from typing import Any, cast

import pytest

from infctl.store.keys import Keys
from infctl_daemon.gateway.journal.writer import JournalWriter
from infctl_daemon.gateway.resume.peer_tls import PeerTls
from infctl_daemon.gateway.resume.peers import PeerKey, Peers
from infctl_daemon.gateway.server.listener import Listener
from infctl_daemon.gateway.upstream.request import address
from infctl_daemon.runtime import log
from infctl_daemon.runtime.connection_limiter import ConnectionLimiter
from tests.unit.gateway.fake_streams import context


@pytest.mark.filterwarnings("ignore::aiohttp.web.NotAppKeyWarning")
async def test_wrong_peer_key_is_refused_and_disconnected() -> None:
    nothing = cast("Any", None)
    key = PeerKey(nothing, Keys("test"), SimpleNamespace(peer_key="secret"))
    limiter = ConnectionLimiter(10, 0.3)
    requests = SimpleNamespace(find=lambda _: None)
    tls = PeerTls(None, log.get("test"))
    peers = Peers(context(), requests, nothing, JournalWriter(nothing), key, nothing, limiter, tls)
    listener = Listener(peers.app(), limiter, None, 75.0)
    peer_address = address(await listener.open(("127.0.0.1", 0), "--peer"))

    async def probe(authorization: bytes) -> tuple[bytes, bool]:
        """The status, and whether the connection is closed a while later."""
        reader, writer = await asyncio.open_connection(*peer_address)
        writer.write(b"GET /v1/has/x HTTP/1.1\r\nhost: a\r\nauthorization: %s\r\n\r\n" % authorization)
        status = (await reader.readline()).split()[1]
        try:
            async with asyncio.timeout(2.0):
                await reader.read()
            return status, True
        except TimeoutError:
            return status, False
        except ConnectionError:
            return status, True
        finally:
            writer.close()
            with contextlib.suppress(ConnectionError):
                await writer.wait_closed()

    try:
        assert await probe(b"Bearer \xff") == (b"401", True)
        assert await probe(b"Bearer secret") == (b"200", False)
    finally:
        await listener.close()
