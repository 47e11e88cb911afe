"""A gateway is trusted with the certificate in its record, and with no other."""

import asyncio
import contextlib
import ssl
from collections.abc import AsyncIterator
from pathlib import Path

import httpx
import pytest

from infctl.client.api.gateway_tls import list_certificates, make_context
from infctl.store.records.gateways import GatewayRecord
from tests.support.network.certs import HAVE_OPENSSL, Authority

pytestmark = pytest.mark.skipif(not HAVE_OPENSSL, reason="needs openssl")


@contextlib.asynccontextmanager
async def serving(cert: Path) -> AsyncIterator[str]:
    """Serve the certificate with its whole chain, and yield the URL."""
    chain = cert.with_suffix(".chain")
    chain.write_text(cert.read_text() + cert.with_name("ca.pem").read_text())
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(chain, cert.with_suffix(".key"))

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")
        writer.close()

    async with await asyncio.start_server(answer, "127.0.0.1", 0, ssl=context) as server:
        yield f"https://127.0.0.1:{server.sockets[0].getsockname()[1]}"


async def ask(served: Path, published: str, ca: Path | None = None) -> None:
    async with serving(served) as url:
        records = [
            GatewayRecord(gateway="g", incarnation="2", url=url, certificate=published),
            GatewayRecord(gateway="g-old-1", incarnation="1", url=url, certificate=served.read_text(), replaced_by="g"),
        ]
        async with httpx.AsyncClient(verify=make_context(ca, list_certificates(records)), trust_env=False) as http:
            assert (await http.get(url)).status_code == 204


@pytest.mark.parametrize(
    "host", ["DNS:llm.example.com", "DNS:*.example.com", "IP:192.0.2.7", "DNS:a.test,IP:127.0.0.1"]
)
async def test_the_published_certificate_needs_no_known_ca(tmp_path: Path, host: str) -> None:
    cert = Authority(tmp_path).issue("llm", host=host)
    await ask(cert, cert.read_text())


async def test_other_and_expired_certificates_are_refused(tmp_path: Path) -> None:
    company = Authority(tmp_path)
    published, other = (company.issue(name, cn="llm", host="DNS:llm.example.com") for name in ("published", "other"))
    with pytest.raises(httpx.ConnectError, match="CERTIFICATE_VERIFY_FAILED"):
        await ask(other, published.read_text())
    with pytest.raises(httpx.ConnectError, match="Hostname mismatch"):
        await ask(company.issue("mail", host="DNS:mail.example.com"), published.read_text(), tmp_path / "ca.pem")
    expired = company.issue("expired", host="DNS:llm.example.com", expired=True)
    with pytest.raises(httpx.ConnectError, match="expired"):
        await ask(expired, expired.read_text())


@pytest.mark.parametrize("published", ["", "not a certificate"])
async def test_a_gateway_that_publishes_none_needs_the_clusters_ca(tmp_path: Path, published: str) -> None:
    cert = Authority(tmp_path).issue("gateway")
    await ask(cert, published, tmp_path / "ca.pem")
    with pytest.raises(httpx.ConnectError, match="CERTIFICATE_VERIFY_FAILED"):
        await ask(cert, published)
