"""Connections to etcd members: one lazy channel each; all callers use one member until it fails.

Invariants: a recovered member is reconnected within about half a second (gRPC's default backoff is shared and reaches
two minutes); traffic never goes through an HTTP proxy; renewed certificates are loaded once the old ones are rejected.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from datetime import UTC, datetime
from typing import Any

import grpc
import grpc.aio

from infctl.adapters.etcd import tls as certificates
from infctl.adapters.etcd.errors import CLIENT_REFUSED, EXPIRED, TLS_REASONS, classify
from infctl.adapters.etcd.login import Session
from infctl.adapters.etcd.messages import RPCS, message
from infctl.domain.errors import ConfigError, StoreError, StoreUnavailable
from infctl.ports.login import PasswordLogin
from infctl.ports.tls import TlsFiles

# makes a call fail within 5 s on a member without quorum, instead of hanging
REQUIRE_LEADER = (("hasleader", "true"),)

_OPTIONS = [
    ("grpc.initial_reconnect_backoff_ms", 100),
    # this is the connect timeout; below 1 s a distant or busy TLS member is never reached
    ("grpc.min_reconnect_backoff_ms", 1000),
    ("grpc.max_reconnect_backoff_ms", 500),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_http_proxy", 0),
    ("grpc.max_receive_message_length", -1),
    # finds a connection that a firewall dropped; etcd answers pings under 5 s with GOAWAY
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 5_000),
]

_CLOSE_GRACE_S = 10.0
_STREAMS = ("Watch", "LeaseKeepAlive", "Snapshot")


class Member:
    """One endpoint and its channel, opened on first use in the caller's event loop."""

    def __init__(self, endpoint: str, tls: TlsFiles | None, session: Session | None = None) -> None:
        scheme, separator, address = endpoint.replace("unix:///", "unix:/").partition("://")
        if not separator:
            scheme = "http" if tls is None or endpoint.startswith("unix:") else "https"
            address = endpoint
        self.target = address if address.startswith("unix:") else address.rstrip("/")
        if scheme not in ("http", "https") or ":" not in self.target:
            raise ConfigError(f"not an etcd endpoint: {endpoint!r}", hint="host:port, http(s)://host:port, unix:/path")
        self.tls = (tls or TlsFiles()) if scheme == "https" else None
        self._session = session
        self.foreign = False  # it serves another cluster and is never used again
        self.probe_callbacks: set[Callable[[], None]] = set()
        self.last_response_at = 0.0  # when any watch last got a response, on the loop's clock
        self._channel: Any = None
        self._stubs: dict[str, Any] = {}
        self._tls_stamp: object = None
        self._closing: set[asyncio.Task[None]] = set()

    def _stub(self, rpc: str) -> Any:
        if rpc not in self._stubs:
            if self._channel is None:
                self._channel = self._open()
            path, request, response = RPCS[rpc]
            make_stub = self._channel.stream_stream if rpc in _STREAMS else self._channel.unary_unary
            self._stubs[rpc] = make_stub(
                path,
                request_serializer=message(request).SerializeToString,
                response_deserializer=message(response).FromString,
            )
        return self._stubs[rpc]

    def _open(self) -> Any:
        if self.tls is None:
            return grpc.aio.insecure_channel(self.target, options=_OPTIONS)
        options = list(_OPTIONS)
        if self.tls.server_name:
            options.append(("grpc.ssl_target_name_override", self.tls.server_name))  # type: ignore[arg-type]
        self._tls_stamp = certificates.stamp(self.tls)
        return grpc.aio.secure_channel(self.target, self._load_credentials(self.tls), options=options)

    def _load_credentials(self, files: TlsFiles) -> Any:
        """Load the credentials. An unreadable file may be mid-rotation, so treat it as an outage, not as fatal."""
        try:
            return certificates.credentials(files)
        except ConfigError as error:
            hint = "the file is read again on each attempt"
            raise StoreUnavailable(error.message, reason="StoreTlsFiles", hint=hint) from error

    async def unary(self, rpc: str, request: Any, timeout: float, *, require_leader: bool = True) -> Any:
        """Make one call. Raises grpc.aio.AioRpcError."""
        metadata = REQUIRE_LEADER if require_leader else ()
        if self._session is None:
            return await self._stub(rpc)(request, timeout=timeout, metadata=metadata)
        return await self._call_as_user(self._session, rpc, request, timeout, metadata)

    async def _call(self, rpc: str, request: Any, timeout: float, metadata: Any) -> Any:
        return await self._stub(rpc)(request, timeout=timeout, metadata=metadata)

    async def _call_as_user(self, session: Session, rpc: str, request: Any, timeout: float, metadata: Any) -> Any:
        """Call with a token; if etcd no longer knows it, log in again and retry once."""
        is_new_login = not session.token
        if is_new_login:
            await session.renew(self._call, timeout)
        try:
            return await self._call(rpc, request, timeout, (*metadata, *session.metadata))
        except grpc.aio.AioRpcError as error:
            if is_new_login or error.code() is not grpc.StatusCode.UNAUTHENTICATED:
                raise
        await session.renew(self._call, timeout)
        return await self._call(rpc, request, timeout, (*metadata, *session.metadata))

    async def prepare(self, timeout: float) -> None:
        """Log in before a stream, where a stale token would look like a missing permission. Raises StoreError."""
        if self._session is not None:
            try:
                await self._session.renew(self._call, timeout)
            except grpc.aio.AioRpcError as error:
                raise self.failure(error.code().name, error.details() or "") from None

    def stream(self, rpc: str, requests: AsyncIterator[Any], timeout: float | None = None) -> Any:
        """Open a bidirectional stream. gRPC does the writing, so failures show only on reads."""
        login_metadata = self._session.metadata if self._session else ()
        return self._stub(rpc)(requests, timeout=timeout, metadata=(*REQUIRE_LEADER, *login_metadata))

    def failure(self, code: str, text: str) -> StoreError:
        """Classify a failed call, adding what is known about our own certificate."""
        failure = classify(code, text)
        if self.tls is None or failure.reason not in TLS_REASONS:
            return failure
        self._reload_certificates(self.tls)
        if failure.reason != CLIENT_REFUSED:
            return failure
        problem = certificates.own_fault(self.tls, datetime.now(UTC))
        if not problem:
            return failure
        reason = EXPIRED if self.tls.cert else CLIENT_REFUSED
        return StoreUnavailable(f"{problem}; {failure.message}", reason=reason, hint=failure.hint)

    def _reload_certificates(self, files: TlsFiles) -> None:
        """Reopen the channel on the next call if the TLS files have changed."""
        if self._channel is not None and self._tls_stamp != certificates.stamp(files):
            # with a grace period: gRPC cancels running calls, which looks like task cancellation to their callers
            task = asyncio.get_running_loop().create_task(self.close(_CLOSE_GRACE_S))
            self._closing.add(task)
            task.add_done_callback(self._closing.discard)

    async def close(self, grace: float | None = None) -> None:
        channel = self._channel
        self._channel = None
        self._stubs.clear()
        if channel is not None:
            await channel.close(grace)


class Members:
    """All endpoints; every caller uses the current one until it fails."""

    def __init__(self, endpoints: Sequence[str], tls: TlsFiles | None, login: PasswordLogin | None = None) -> None:
        if not endpoints:
            raise ConfigError("no etcd endpoint given", hint="--endpoints, INFCTL_ENDPOINTS or a context")
        session = Session(login) if login else None
        self._members = [Member(endpoint, tls, session) for endpoint in endpoints]
        self._current_index = 0
        self.failures = 0

    def __len__(self) -> int:
        return sum(not member.foreign for member in self._members)

    @property
    def current(self) -> Member:
        return self._members[self._current_index]

    def trust_all(self) -> None:
        for member in self._members:
            member.foreign = False

    def rotate(self, failed: Member) -> None:
        """Move on from `failed`, only once for concurrent failures, and make its other users probe it now."""
        self.failures += 1
        if self.current is failed:
            order = [(self._current_index + step) % len(self._members) for step in range(1, len(self._members) + 1)]
            self._current_index = next(
                (index for index in order if not self._members[index].foreign), self._current_index
            )
        for probe in list(failed.probe_callbacks):
            probe()

    async def close(self) -> None:
        for member in self._members:
            await member.close()
