"""The current state of a request of the Responses API, for clients that poll and for the response store."""

from typing import Any, cast

from msgspec.structs import replace

from infctl.domain.request import events as ev
from infctl.domain.request.events import ErrorType
from infctl.store.records.streams import ResponseRecord
from infctl_daemon.gateway.auth.principal import Principal
from infctl_daemon.gateway.delivery.response_writer import ResponseWriter
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.protocols.responses.response import ResponsesEncoder, failure
from infctl_daemon.gateway.streams.request_registry import ClientRequest


async def snapshot(client_request: ClientRequest) -> dict[str, Any]:
    """Return the response object. It has no output until the stream has ended. Raises ClientError."""
    (stream,) = client_request.streams
    encoder = cast("ResponsesEncoder", client_request.encoder())
    if not stream.finish_reason and stream.error is None:
        return encoder.running
    writer = ResponseWriter(encoder, replace(client_request.batch, stream=False))
    choice = writer.join(stream.id, stream.job)
    choice.tokens(stream.tokens, stream.full_text, len(stream.tokens), stream.crc, "")
    choice.finish(stream.finish_reason or "abort", stream.matched, "")
    await writer.done.wait()  # a worker may have to parse the output
    if writer.error is not None:
        raise ClientError(*writer.error)
    response: dict[str, Any] = writer.body()
    writer.choices.clear()  # breaks a reference cycle
    return response | failure(*stream.error) if stream.error is not None else response


async def response_record(client_request: ClientRequest) -> ResponseRecord:
    """Raises ClientError."""
    options = client_request.batch.response
    assert options is not None
    response = await snapshot(client_request)
    return ResponseRecord(principal=client_request.principal.name, input=options.history, response=response)


async def local_record(client_request: ClientRequest | None, principal: Principal, *, cancel: bool) -> ResponseRecord:
    """Return the record of a request on this gateway; with `cancel`, end it first. Raises ClientError."""
    if (
        client_request is None
        or not client_request.batch.stored
        or not principal.may_access(client_request.principal.name)
    ):
        raise ClientError(ErrorType.INVALID_REQUEST, "no such response here", code="not_found", status=404)
    if cancel:
        client_request.streams[0].feed(ev.CancelRequested("client"))
    return await response_record(client_request)
