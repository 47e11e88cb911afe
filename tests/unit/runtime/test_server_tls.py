"""An invalid renewed certificate leaves the previous one in use."""

import asyncio
import shutil
import ssl
from pathlib import Path

import pytest

from infctl_daemon.runtime import log
from infctl_daemon.runtime.server_tls import ServerTls
from tests.support.network.certs import HAVE_OPENSSL, Authority


@pytest.mark.skipif(not HAVE_OPENSSL, reason="openssl is not installed")
async def test_certificate_without_key_is_ignored(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    authority.issue("gw")
    tls = ServerTls(authority.files("gw"), log.get("test"), "a test")
    server = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0, ssl=tls.context)
    trusting = ssl.create_default_context(cafile=str(tmp_path / "ca.pem"))

    async def read_certificate() -> str:
        _, writer = await asyncio.open_connection(*server.sockets[0].getsockname(), ssl=trusting)
        certificate = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
        writer.close()
        await writer.wait_closed()
        return ssl.DER_cert_to_PEM_cert(certificate)

    async with server:
        first = await read_certificate()
        authority.issue("new")
        shutil.copy(tmp_path / "new.pem", tmp_path / "gw.pem")
        tls.refresh()
        assert await read_certificate() == first
        shutil.copy(tmp_path / "new.key", tmp_path / "gw.key")
        tls.refresh()
        assert await read_certificate() == (tmp_path / "new.pem").read_text()
