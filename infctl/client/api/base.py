"""Base client for the read-only APIs of daemons and gateways, authenticated by token or certificate.

Invariant: a response is accepted only from the expected process, and every failure is a typed error.
"""

from __future__ import annotations

import ssl
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import cache
from typing import ClassVar, TypeVar

import httpx
import msgspec

from infctl.client.connect import ClusterTarget
from infctl.config.security.read_api import read_token
from infctl.config.security.tls_files import check_files
from infctl.domain.errors import InfctlError, NotFound, PermissionDenied
from infctl.domain.tls_failure import TlsFailure, explain

CONNECT_S = 3.0
ANSWER_S = 15.0
MAX_BYTES = 16 << 20

T = TypeVar("T")


@dataclass(slots=True)
class ReadApi:
    """The API of one process, whose responses must carry its `name` in the header `SIGNED`."""

    KIND: ClassVar[str]
    SIGNED: ClassVar[str]

    name: str
    url: str
    http: httpx.AsyncClient

    @property
    def address(self) -> str:
        return f"{self.KIND}/{self.name}"

    async def fetch(self, path: str, kind: type[T], *, most: int = MAX_BYTES) -> T:
        """Fetch and decode JSON. Raises NotFound, PermissionDenied or the error from `unreachable`."""
        async with self.get(path, ANSWER_S) as answer:
            body = bytearray()
            async for piece in answer.aiter_bytes():
                body += piece
                if len(body) > most:
                    raise self.unreachable(f"returned more than {most >> 20} MiB")
            try:
                return msgspec.json.decode(body, type=kind)
            except (msgspec.MsgspecError, UnicodeDecodeError) as error:
                raise self.unreachable(f"returned an invalid response: {error}") from None

    @asynccontextmanager
    async def get(self, path: str, patience: float | None) -> AsyncIterator[httpx.Response]:
        """Yield a 200 response from the expected process. `patience` is the read timeout; None disables it."""
        limit = httpx.Timeout(ANSWER_S, connect=CONNECT_S, read=patience)
        heard = False
        try:
            async with self.http.stream("GET", self.url + path, timeout=limit) as answer:
                heard = True
                if (who := answer.headers.get(self.SIGNED, "")) != self.name:
                    raise self.unreachable(f"is served by {f'{self.KIND}/{who}' if who else 'another program'}")
                if answer.status_code != 200:
                    raise self._refused(answer.status_code, await answer.aread())
                yield answer
        except (httpx.HTTPError, httpx.InvalidURL, httpx.StreamError, OSError) as error:
            if not heard and self.url.startswith("https://") and (known := self._tls_failure(error)) is not None:
                problem = self.unreachable(f"cannot be queried: {known.message}")
                problem.reason = known.reason
                problem.hint = known.hint
                raise problem from None
            raise self.unreachable(f"is not responding: {str(error) or type(error).__name__}") from None

    def _tls_failure(self, error: Exception) -> TlsFailure | None:
        """Classify a TLS failure. A server that rejects a client certificate just closes the connection."""
        hung_up = isinstance(error, httpx.RemoteProtocolError | httpx.ReadError)
        return explain("tls alert" if hung_up else str(error), self.address)

    def unreachable(self, why: str) -> InfctlError:
        """Build the error for a failed or invalid response."""
        raise NotImplementedError

    def _refused(self, status: int, body: bytes) -> InfctlError:
        try:
            said = str(msgspec.json.decode(body)["error"]["message"])
        except (msgspec.MsgspecError, KeyError, TypeError):
            said = f"status {status}"
        if status == 401:
            return PermissionDenied(
                f"the read API of {self.address} denied access: {said}",
                hint="set INFCTL_READ_TOKEN_FILE, or read_token_file in the context, to a file with its token",
            )
        if status == 403:
            return PermissionDenied(f"{self.address}: {said}")
        if status == 404:
            return NotFound(said)
        return InfctlError(f"the read API of {self.address}: {said}", reason="ReadApiError")

    @property
    def is_local(self) -> bool:
        """Whether the API listens on loopback."""
        return httpx.URL(self.url).host in ("127.0.0.1", "localhost", "::1")


@asynccontextmanager
async def open_http(
    url: str, place: ClusterTarget, headers: Mapping[str, str] | None = None
) -> AsyncIterator[httpx.AsyncClient]:
    """Yield an HTTP client with the cluster's token and certificates. Raises ConfigError."""
    shown = dict(headers or {})
    if place.read_token_file is not None:
        shown["authorization"] = f"Bearer {read_token(place.read_token_file).decode()}"
    verify = _certificates(place) if url.startswith("https://") else _no_authority()
    async with httpx.AsyncClient(headers=shown, verify=verify, trust_env=False) as http:
        yield http


@cache
def _no_authority() -> ssl.SSLContext:
    """Return an empty context for plain HTTP; otherwise httpx spends 30 ms per client loading the system CAs."""
    return ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)


def _certificates(place: ClusterTarget) -> ssl.SSLContext:
    """Reuse the etcd certificates, since a cluster usually has one CA."""
    files = check_files(place.tls, place.origin)
    context = ssl.create_default_context(cafile=str(files.ca) if files and files.ca else None)
    if files and files.cert and files.key:
        context.load_cert_chain(files.cert, files.key)
    return context
