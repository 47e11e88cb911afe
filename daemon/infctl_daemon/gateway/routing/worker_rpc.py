"""Requests that any worker of one variant can answer, such as rendering a chat.

A slow worker is waited for. A request fails over if its worker fails or leaves routing, but only once after a worker
may have started on it, because the request itself may be what blocks workers. If there is no other worker, one that
closed the connection is asked again: it may have been closing it as idle.
"""

import asyncio
import io
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import aiohttp
import msgspec
import structlog

from infctl.domain.model import EndpointState
from infctl.domain.request.events import OWN_BREAKS, Break, ErrorType
from infctl.domain.routing.selection import Requirements
from infctl.domain.value import replace
from infctl.store.records.cluster import EndpointRecord
from infctl_daemon.gateway.errors import ClientError, GatewayTrouble, WorkersLost
from infctl_daemon.gateway.routing.table import RoutingTable
from infctl_daemon.gateway.upstream.connect_error import classify_connect_error
from infctl_daemon.gateway.upstream.connection import CONNECT_TIMEOUT, TLS_TIMEOUT
from infctl_daemon.runtime.log import record_fields

log = structlog.get_logger()
MAX_TRIES = 3  # if three workers fail, the cause is not one worker
MAX_WORKERS = 16  # also counts those that refuse the connection, which costs no try
TIMEOUT = 60.0  # a render takes seconds at most, but a first compile may block its worker
BYTES_PER_SECOND = 50_000  # the minimum rate at which an overloaded worker renders and encodes
POLL_INTERVAL = 0.25  # as often as the stall detector looks
MAX_RESPONSE_BYTES = 64 * 1024 * 1024  # about ten million ids
_encode = msgspec.json.Encoder().encode


class NoWorkerResponse(Exception):
    """No worker gave a usable response; the message describes the last one."""

    def to_client_error(self, what: str) -> ClientError:
        """`what` says what could not be done."""
        return ClientError(ErrorType.UNAVAILABLE, f"{what}: {self}")


class WorkerTimeout(NoWorkerResponse):
    """The request timed out, and must not go to another worker."""

    def to_client_error(self, what: str) -> ClientError:
        return ClientError(ErrorType.DEADLINE, f"{what}: {self}")


class _ConnectionsLost(NoWorkerResponse):
    """The last connection failed, after `received` workers may have started on the request."""

    def __init__(self, why: str, received: int) -> None:
        super().__init__(why)
        self.received = received

    def to_client_error(self, what: str) -> ClientError:
        return WorkersLost(f"{what}: {self}", self.received)


class _NotSent(NoWorkerResponse):
    """The gateway's own trouble kept it from connecting."""

    def to_client_error(self, what: str) -> ClientError:
        return GatewayTrouble(str(self))


class _Stalled(Exception):
    """The worker left routing without an answer, and another one is ready."""


@dataclass(frozen=True, slots=True)
class WorkerResponse:
    group: str
    status: int
    body: bytes


def _timeout_for(data: bytes) -> float:
    return TIMEOUT + len(data) / BYTES_PER_SECOND


@dataclass(frozen=True, slots=True)
class WorkerRpc:
    """`pick(requirements, pin)` chooses a worker; `on_failure(launch, kind, why)` reports an unreachable one."""

    table: RoutingTable
    http: aiohttp.ClientSession
    pick: Callable[[Requirements, str], EndpointRecord | None]
    on_failure: Callable[[str, Break, str], object]

    async def post(
        self,
        like: EndpointRecord,
        path: str,
        body: dict[str, Any] | None,
        pin: str = "",
        *,
        refusals: Sequence[int] = (),
        once: bool = False,
    ) -> WorkerResponse:
        """POST to workers of the same variant as `like` until one responds with 200 or one of `refusals`.

        Without a body it is a GET. `once`: never resend what a worker has received. Raises NoWorkerResponse.
        """
        data = b"" if body is None else _encode(body)
        tried_launches: set[str] = set()
        failed_nodes: set[str] = set()
        tries = 0
        lost_requests = 0
        failure = NoWorkerResponse("none is ready")
        disconnected: EndpointRecord | None = None
        while tries < MAX_TRIES and len(tried_launches) < MAX_WORKERS:
            record = self._choose(like, pin, tried_launches, failed_nodes) or disconnected
            if record is None:
                break
            disconnected = None
            tried_launches.add(record.launch)
            try:
                status, content = await self._wait_for_response(
                    record, path, data, pin, may_leave=not (once or lost_requests)
                )
            except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError) as error:
                failure = self._on_connect_error(record, error, lost_requests)
                failed_nodes.add(record.node)
                if isinstance(error, TimeoutError):  # it may only be busy, and there may be no other
                    tries += 1
                    disconnected = record
                continue
            except TimeoutError:
                raise WorkerTimeout(f"{record.group} did not answer within {_timeout_for(data):.0f} s") from None
            except (aiohttp.ClientError, OSError, _Stalled) as error:
                why = f"{record.group} did not answer ({type(error).__name__.lstrip('_')})"
                failed_nodes.add(record.node)
                tries += 1
                lost_requests += 1
                failure = _ConnectionsLost(why, lost_requests)
                if once or lost_requests > 1:
                    break
                if isinstance(error, aiohttp.ClientConnectionError):
                    disconnected = record
                continue
            if status == 200 or status in refusals:
                return WorkerResponse(record.group, status, content)
            tries += 1
            if status in (401, 403):
                self.on_failure(record.launch, Break.UNAUTHORIZED, f"{path}: {status}")
            failure = NoWorkerResponse(f"{record.group} answered {status}")
            log.warning("worker.no_answer", **record_fields(record), path=path, status=status)
        raise failure

    def _on_connect_error(self, record: EndpointRecord, error: OSError, lost_requests: int) -> NoWorkerResponse:
        kind, why = classify_connect_error(error)
        if not isinstance(error, TimeoutError):  # that timer also runs while our own loop stalls
            self.on_failure(record.launch, kind, why)
        if kind in OWN_BREAKS:
            return _NotSent(why)
        return _ConnectionsLost(f"{record.group} did not answer ({type(error).__name__})", lost_requests)

    def _choose(
        self, like: EndpointRecord, pin: str, tried_launches: set[str], failed_nodes: set[str]
    ) -> EndpointRecord | None:
        """Return an untried worker. Those on failed nodes come last, because a whole node may be dead."""
        untried = Requirements(
            like.model, like.revision, like.tokenizer_digest, exclude_launches=frozenset(tried_launches)
        )
        if failed_nodes:
            neighbours = {endpoint.launch for endpoint in self.table.endpoints() if endpoint.node in failed_nodes}
            elsewhere = replace(untried, exclude_launches=untried.exclude_launches | neighbours)
            if record := self.pick(elsewhere, pin):
                return record
        return self.pick(untried, pin)

    async def _wait_for_response(
        self, record: EndpointRecord, path: str, data: bytes, pin: str, *, may_leave: bool
    ) -> tuple[int, bytes]:
        """Return one worker's status and body. Raises _Stalled, TimeoutError and aiohttp's errors."""
        posting = asyncio.create_task(self._send(record, path, data))
        # A large request blocks the worker's event loop and takes it out of routing, so wait longer at first.
        wait = POLL_INTERVAL + len(data) / BYTES_PER_SECOND
        try:
            while may_leave and not (await asyncio.wait([posting], timeout=wait))[0]:
                wait = POLL_INTERVAL
                states = {
                    endpoint.launch: endpoint.state
                    for endpoint in self.table.endpoints()
                    if endpoint.model == record.model
                }
                is_working = states.get(record.launch) in (EndpointState.READY, EndpointState.DRAINING)
                is_gone = self.table.record(record.launch) is None
                if is_gone or (not is_working and not pin and EndpointState.READY in states.values()):
                    raise _Stalled
            return await posting
        finally:
            posting.cancel()

    async def _send(self, record: EndpointRecord, path: str, data: bytes) -> tuple[int, bytes]:
        headers = {"authorization": f"Bearer {self.table.api_key(record.launch)}", "content-type": "application/json"}
        connect_timeout = TLS_TIMEOUT if record.url.startswith("https:") else CONNECT_TIMEOUT
        timeout = aiohttp.ClientTimeout(total=_timeout_for(data), sock_connect=connect_timeout)
        body = data if len(data) < 2**20 else io.BytesIO(data)  # aiohttp warns of large bytes
        send = self.http.post if data else self.http.get
        async with send(f"{record.url}{path}", data=body or None, headers=headers, timeout=timeout) as response:
            content = bytearray()
            while len(content) < MAX_RESPONSE_BYTES and (chunk := await response.content.readany()):
                content += chunk
            return response.status, bytes(content)
