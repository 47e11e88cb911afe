"""Finds a response of the Responses API wherever it is: in the response store, or at the gateway that generates it.

Only its principal or an operator finds a response. One whose gateway is gone is taken over, if it was journalled.
"""

from __future__ import annotations

import contextlib
from dataclasses import dataclass

import aiohttp
import structlog

from infctl.domain.errors import StoreError
from infctl.domain.request.events import ErrorType
from infctl.store.stream_records import ResponseRecord
from infctl_daemon.gateway.auth.principal import Principal
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.delivery.response_snapshot import local_record, response_record
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.protocols.responses.ids import request_of_response
from infctl_daemon.gateway.resume.peers import Peers
from infctl_daemon.gateway.resume.response_store import ResponseDeleted, ResponseStore
from infctl_daemon.gateway.resume.takeover import Takeover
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

    def closed(self, stream: Stream) -> None:
        """Store the response, unless its client only got an error and so has no id."""
        client_request, retention = self.requests.find(stream.id), self.store.settings.retention
        if client_request is None or not client_request.batch.stored or not retention or not stream.state.owned:
            return
        if stream.tokens or stream.error is None or client_request.batch.background:
            # until etcd has the response, other gateways ask us for the request
            client_request.retained |= retention >= self.context.limits.resume_window
            self.context.spawn(self._save(client_request))

    async def _save(self, client_request: ClientRequest) -> None:
        with contextlib.suppress(ClientError):  # the encoder's failure is logged
            self.store.put(client_request.id, await response_record(client_request))

    async def find(self, response: str, principal: Principal, *, cancel: bool = False) -> ResponseRecord:
        """Return a response by its id; with `cancel`, end it first if it is running. Raises ClientError."""
        record, outage = None, None
        with contextlib.suppress(ResponseDeleted):
            if request := request_of_response(response):
                try:
                    record = await self.store.get(request)
                except StoreError as error:
                    outage = error
                record = record or await self._from_owner(request, principal, cancel=cancel)
        if record is not None and principal.may_access(record.principal):
            return record
        if outage is not None:
            raise _unavailable(outage)
        settings = self.store.settings
        message = (
            f"response {response[:80]!r} not found: responses with store: true are kept for up to "
            f"{settings.retention:g} s"
        )
        raise ClientError(ErrorType.INVALID_REQUEST, message, code="not_found", status=404)

    async def _from_owner(self, request: str, principal: Principal, *, cancel: bool) -> ResponseRecord | None:
        try:
            if (owner := await self.takeover.owner_of(request, principal)) is None:
                return await local_record(self.requests.find(request), principal, cancel=cancel)
            return await self.peers.response_record(owner, request, principal, cancel=cancel)
        except (aiohttp.ClientError, TimeoutError) as error:
            log.debug("relay.failed", request_id=request, why=str(error))
            raise ClientError(ErrorType.UNAVAILABLE, "the response's gateway did not respond; try again") from None
        except ClientError as error:
            if error.status != 404:
                raise
        with contextlib.suppress(StoreError):
            return await self.store.get(request)  # it may have ended since the first look
        return None

    async def delete(self, response: str, principal: Principal) -> None:
        """Cancel and delete a response. Raises ClientError."""
        await self.find(response, principal, cancel=True)
        try:
            await self.store.delete(request_of_response(response))
        except StoreError as error:
            raise _unavailable(error) from None


def _unavailable(error: StoreError) -> ClientError:
    return ClientError(ErrorType.UNAVAILABLE, f"stored responses need etcd, which is unavailable: {error.message}")
