"""Finds a response of the Responses API wherever it is: in the response store, or at the gateway that generates it.

Only its principal or an operator finds a response. One whose gateway is gone is taken over, if it was journalled.
"""

import asyncio
import contextlib
from dataclasses import dataclass, field

import aiohttp
import structlog
from msgspec.structs import replace

from infctl.config.host_address import within_reach
from infctl.domain.errors import StoreError
from infctl.domain.request.events import ErrorType
from infctl.store.records.streams import ResponseRecord
from infctl_daemon.gateway.auth.principal import Principal
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.delivery.response_snapshot import local_record, response_record
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.journal.token_log import TokenLog
from infctl_daemon.gateway.protocols.responses.ids import request_of_response
from infctl_daemon.gateway.resume.peers import Peers
from infctl_daemon.gateway.resume.response_store import ResponseDeleted, ResponseStore
from infctl_daemon.gateway.resume.takeover import Takeover, unknown_stream_error
from infctl_daemon.gateway.streams.registry import StreamObserver
from infctl_daemon.gateway.streams.request_registry import ClientRequest, RequestRegistry
from infctl_daemon.gateway.streams.stream import Stream

log = structlog.get_logger()


@dataclass(eq=False)
class StoredResponses(StreamObserver):
    """It must observe streams before `requests` does."""

    context: GatewayContext
    requests: RequestRegistry
    store: ResponseStore
    takeover: Takeover
    peers: Peers
    token_log: TokenLog
    _saving: dict[str, asyncio.Task[None]] = field(default_factory=dict)  # by request

    def closed(self, stream: Stream) -> None:
        """Store the response, unless its client only got an error and so has no id."""
        client_request = self.requests.find(stream.id)
        retention = self.store.settings.retention
        if client_request is None or not client_request.batch.stored or not retention or not stream.state.owned:
            return
        if stream.tokens or stream.error is None or client_request.batch.background:
            # until etcd has the response, other gateways ask us for the request
            client_request.retained |= retention >= self.context.limits.resume_window
            task = self._saving[client_request.id] = asyncio.create_task(self._save(client_request), name="response")
            task.add_done_callback(lambda _: self._saving.pop(client_request.id, None))

    async def _save(self, client_request: ClientRequest) -> None:
        with contextlib.suppress(ClientError):  # the encoder's failure is logged
            await self.store.put(client_request.id, await response_record(client_request))

    async def drain(self, timeout: float) -> None:
        """Store the responses that have ended, within `timeout` seconds."""
        deadline = self.context.now() + timeout
        if self._saving:
            await asyncio.wait(self._saving.values(), timeout=timeout)
        await self.store.drain(deadline - self.context.now())

    async def find_history(self, response: str, principal: Principal) -> ResponseRecord:
        """As `find`, but a response in the memory of any of the gateway's workers does not wait for the store."""
        if request := request_of_response(response):
            record = await self.find_in_memory(request) or await self.peers.find_response(self.peers.siblings, request)
            if record is not None:
                if not principal.may_access(record.principal):
                    raise self._not_found(response)
                return record
        try:
            return await self.find(response, principal)
        except ClientError as error:
            if error.error is not ErrorType.NOT_RECOVERABLE:
                raise
        # Clients answer this error by sending the whole conversation again.
        message = f"response {response[:80]!r} not found: its gateway was lost before it had stored the response"
        raise ClientError(ErrorType.INVALID_REQUEST, message, code="not_found", status=404)

    async def find_in_memory(self, request: str) -> ResponseRecord | None:
        if saving := self._saving.get(request):
            await asyncio.wait([saving])
        record = await self.store.get_cached(request)
        if record is not None:
            self.context.spawn(self.store.check_deleted(request))  # by a gateway that could not tell us
        return record

    async def find(self, response: str, principal: Principal, *, cancel: bool = False) -> ResponseRecord:
        """Return a response by its id; with `cancel`, end it first if it is running. Raises ClientError."""
        record = None
        outage = None
        with contextlib.suppress(ResponseDeleted):
            if request := request_of_response(response):
                try:
                    record = await self.store.get(request)
                except StoreError as error:
                    outage = error
                record = record or await self._fetch_from_gateways(request, principal, cancel=cancel)
        if record is not None and principal.may_access(record.principal):
            return record
        if outage is not None:
            raise _unavailable(outage)
        raise self._not_found(response)

    def _not_found(self, response: str) -> ClientError:
        retention = self.store.settings.retention
        message = f"response {response[:80]!r} not found: responses with store: true are kept for up to {retention:g} s"
        return ClientError(ErrorType.INVALID_REQUEST, message, code="not_found", status=404)

    async def _fetch_from_gateways(self, request: str, principal: Principal, *, cancel: bool) -> ResponseRecord | None:
        """Fetch a response that the store did not give us. Its gateway keeps it for longer than its request."""
        peers = self.peers.siblings + self.peers.others
        try:
            record = await self._fetch_from_owner(request, principal, cancel=cancel)
        except ClientError:
            if record := await self.peers.find_response(peers, request):
                return record
            raise
        record = record or await self.peers.find_response(peers, request)
        if record is None and self.takeover.is_after_outage():
            raise unknown_stream_error(request, after_outage=True)
        return record

    async def _fetch_from_owner(self, request: str, principal: Principal, *, cancel: bool) -> ResponseRecord | None:
        try:
            if (owner := await self.takeover.owner_of(request, principal)) is None:
                return await local_record(self.requests.find(request), principal, cancel=cancel)
            record = await self.peers.response_record(owner, request, principal, cancel=cancel)
            return replace(record, owner_peer=owner, owner_loopback=self.context.loopback)
        except (aiohttp.ClientError, TimeoutError) as error:
            log.debug("relay.failed", request_id=request, why=str(error))
            raise ClientError(ErrorType.UNAVAILABLE, "the response's gateway did not respond; try again") from None
        except ClientError as error:
            if error.status != 404:
                raise
        try:
            return await self.store.get(request)  # it may have ended since the first look
        except StoreError as error:
            raise _unavailable(error) from None

    async def delete(self, response: str, principal: Principal) -> None:
        """Cancel and delete a response. Raises ClientError."""
        record = await self.find(response, principal, cancel=True)
        request = request_of_response(response)
        owner = record.owner_peer
        if owner in ("", self.context.peer):
            await self.forget(request)
        elif within_reach(owner, record.owner_loopback, self.context.loopback):
            await self.peers.forget_response(owner, request)
        try:
            await self.token_log.erase([request])
            await self.store.delete(request, record.principal)
        except StoreError as error:
            raise _unavailable(error) from None

    async def forget(self, request: str) -> None:
        """Drop an ended or cancelled response from memory, and return once this gateway will write no more of it."""
        if client_request := self.requests.find(request):
            client_request.is_deleted = True
            await client_request.streams[0].ended.wait()  # for its worker to confirm the abort, which has a deadline
        if saving := self._saving.get(request):
            saving.cancel()
        await self.store.forget(request)
        await self.token_log.settle(request)


def _unavailable(error: StoreError) -> ClientError:
    return ClientError(ErrorType.UNAVAILABLE, f"the store of responses is unavailable: {error.message}")
