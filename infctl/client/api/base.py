"""Base client for the read-only APIs of daemons and gateways, authenticated by token or certificate.

Invariant: a response is accepted only from the expected process, and every failure is a typed error.
"""

import asyncio
import ssl
import time
from collections.abc import AsyncGenerator, AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import ClassVar

import httpx
import msgspec

from infctl.client.connect import ClusterTarget
from infctl.config.security.read_api import read_token
from infctl.config.security.tls_files import check_files
from infctl.domain.errors import InfctlError, NotFound, PermissionDenied
from infctl.domain.tls_failure import TlsFailure, explain

CONNECT_TIMEOUT_S = 3.0
RESPONSE_TIMEOUT_S = 15.0
NEW_LOGIN_S = 12.0  # a worker asks every 5 s, and two dead control hosts cost it 3 s each
MAX_BYTES = 16 << 20


@dataclass(slots=True)
class ReadApi:
    """The API of one process, whose responses must carry its `name` in the header `NAME_HEADER`."""

    KIND: ClassVar[str]
    NAME_HEADER: ClassVar[str]

    name: str
    url: str
    http: httpx.AsyncClient

    @property
    def address(self) -> str:
        return f"{self.KIND}/{self.name}"

    async def fetch[T](self, path: str, kind: type[T], *, max_bytes: int = MAX_BYTES) -> T:
        """Fetch and decode JSON. Raises NotFound, PermissionDenied or the error from `unreachable`."""
        async with self.get(path, RESPONSE_TIMEOUT_S) as response:
            body = bytearray()
            async for piece in response.aiter_bytes():
                body += piece
                if len(body) > max_bytes:
                    raise self.unreachable(f"returned more than {max_bytes >> 20} MiB")
            try:
                return msgspec.json.decode(body, type=kind)
            except (msgspec.MsgspecError, UnicodeDecodeError) as error:
                raise self.unreachable(f"returned an invalid response: {error}") from None

    @asynccontextmanager
    async def get(self, path: str, read_timeout: float | None) -> AsyncIterator[httpx.Response]:
        """Yield a 200 response from the expected process. A `read_timeout` of None waits forever."""
        timeout = httpx.Timeout(RESPONSE_TIMEOUT_S, connect=CONNECT_TIMEOUT_S, read=read_timeout)
        has_responded = False
        try:
            async with self.http.stream("GET", self.url + path, timeout=timeout) as response:
                has_responded = True
                if (responder := response.headers.get(self.NAME_HEADER, "")) != self.name:
                    raise self.unreachable(
                        f"is served by {f'{self.KIND}/{responder}' if responder else 'another program'}"
                    )
                if response.status_code != 200:
                    raise self._error_for_status(response.status_code, await response.aread())
                yield response
        except (httpx.HTTPError, httpx.InvalidURL, httpx.StreamError, OSError) as error:
            may_be_tls = not has_responded and self.url.startswith("https://")
            tls_failure = self._tls_failure(error) if may_be_tls else None
            if tls_failure is not None:
                problem = self.unreachable(f"cannot be queried: {tls_failure.message}")
                problem.reason = tls_failure.reason
                problem.hint = tls_failure.hint
                raise problem from None
            raise self.unreachable(f"is not responding: {str(error) or type(error).__name__}") from None

    def _tls_failure(self, error: Exception) -> TlsFailure | None:
        """Classify a TLS failure. A server that rejects a client certificate just closes the connection."""
        hung_up = isinstance(error, httpx.RemoteProtocolError | httpx.ReadError)
        return explain("tls alert" if hung_up else str(error), self.address)

    def unreachable(self, problem: str) -> InfctlError:
        """Build the error for a failed or invalid response."""
        raise NotImplementedError

    def _error_for_status(self, status: int, body: bytes) -> InfctlError:
        try:
            message = str(msgspec.json.decode(body)["error"]["message"])
        except msgspec.MsgspecError, KeyError, TypeError:
            message = f"status {status}"
        if status == 401:
            return PermissionDenied(
                f"the read API of {self.address} denied access: {message}",
                hint="use a context from infctl login; in a manual setup, set INFCTL_READ_TOKEN_FILE, "
                "or read_token_file in the context, to a file with its token",
            )
        if status == 403:
            return PermissionDenied(f"{self.address}: {message}")
        if status == 404:
            return NotFound(message)
        return InfctlError(f"the read API of {self.address}: {message}", reason="ReadApiError")

    @property
    def is_local(self) -> bool:
        """Whether the API listens on loopback."""
        return httpx.URL(self.url).host in ("127.0.0.1", "localhost", "::1")


@asynccontextmanager
async def open_http(
    url: str, cluster_target: ClusterTarget, headers: Mapping[str, str] | None = None
) -> AsyncIterator[httpx.AsyncClient]:
    """Yield an HTTP client with the cluster's token and certificates. Raises ConfigError."""
    all_headers = dict(headers or {})
    if cluster_target.read_token_file is not None:
        all_headers["authorization"] = f"Bearer {read_token(cluster_target.read_token_file).decode()}"
    verify = _cluster_tls_context(cluster_target) if url.startswith("https://") else _empty_tls_context()
    auth = _NewLogin(cluster_target.login_folder) if cluster_target.login_folder else None
    async with httpx.AsyncClient(headers=all_headers, auth=auth, verify=verify, trust_env=False) as http:
        yield http


class _NewLogin(httpx.Auth):
    """Repeats a refused request while the host may not have heard of this login yet."""

    def __init__(self, folder: Path) -> None:
        self._certificate = folder / "user.pem"

    async def async_auth_flow(self, request: httpx.Request) -> AsyncGenerator[httpx.Request, httpx.Response]:
        response = yield request
        while response.status_code == 401 and self._is_new():
            await asyncio.sleep(0.5)
            response = yield request

    def _is_new(self) -> bool:
        return abs(time.time() - self._certificate.stat().st_mtime) < NEW_LOGIN_S


@cache
def _empty_tls_context() -> ssl.SSLContext:
    """Return an empty context for plain HTTP; otherwise httpx spends 30 ms per client loading the system CAs."""
    return ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)


def _cluster_tls_context(cluster_target: ClusterTarget) -> ssl.SSLContext:
    """Reuse the etcd certificates, since a cluster usually has one CA."""
    files = check_files(cluster_target.tls, cluster_target.origin)
    context = ssl.create_default_context(cafile=str(files.ca) if files and files.ca else None)
    if files and files.cert and files.key:
        context.load_cert_chain(files.cert, files.key)
    return context
