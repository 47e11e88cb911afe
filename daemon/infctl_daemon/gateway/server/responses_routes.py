"""The routes of the Responses API that read stored responses."""

import asyncio
from dataclasses import dataclass

from aiohttp import web

from infctl.store.records.streams import ResponseRecord
from infctl_daemon.gateway.auth.principal import Principal, principal_of
from infctl_daemon.gateway.delivery.respond import ResumeOptions, bool_param, starting_after
from infctl_daemon.gateway.errors import ClientError, invalid, json_response
from infctl_daemon.gateway.protocols.responses.ids import request_of_response, response_of_item
from infctl_daemon.gateway.protocols.responses.items import reference_of
from infctl_daemon.gateway.protocols.responses.request import ResponsesBody, ResponsesRequest, responses_request
from infctl_daemon.gateway.request.response_options import Item
from infctl_daemon.gateway.request.size_limits import MAX_MESSAGES, check_at_most
from infctl_daemon.gateway.resume.stored_responses import StoredResponses
from infctl_daemon.gateway.server.retry_loop import RetryLoop

TRANSLATE_IN_THREAD = 256  # items
MAX_REFERENCED = 32  # responses; each is a read from etcd


@dataclass(eq=False)
class ResponsesRoutes:
    responses: StoredResponses
    retries: RetryLoop

    def add_to(self, router: web.UrlDispatcher) -> None:
        router.add_get("/v1/responses/{id}", self.retrieve, allow_head=False)
        router.add_delete("/v1/responses/{id}", self.delete)
        router.add_post("/v1/responses/{id}/cancel", self.cancel)

    async def retrieve(self, request: web.Request) -> web.StreamResponse:
        """Return a response, or stream its events."""
        return await self.retries.serve_reconnect(request, lambda: self._retrieve(request))

    async def _retrieve(self, request: web.Request) -> web.StreamResponse:
        response_id = request.match_info["id"]
        principal = principal_of(request)
        stream = bool_param(request, "stream", default=False)
        after = starting_after(request)
        record = await self.responses.find(response_id, principal)
        if not stream:
            return json_response(record.response)
        options = ResumeOptions(after=-1 if after is None else after)
        try:
            return await self.responses.takeover.reconnect(
                request, request_of_response(response_id), principal, options
            )
        except ClientError as error:
            if error.status != 404:
                raise
        raise invalid("this response's events are no longer kept; retrieve it without stream", "stream")

    async def delete(self, request: web.Request) -> web.Response:
        await self.responses.delete(request.match_info["id"], principal_of(request))
        return json_response({"id": request.match_info["id"], "object": "response", "deleted": True})

    async def cancel(self, request: web.Request) -> web.Response:
        """End a running response. One that has ended is returned as it is."""
        record = await self.responses.find(request.match_info["id"], principal_of(request), cancel=True)
        return json_response(record.response)

    async def translate(self, body: ResponsesBody, principal: Principal) -> ResponsesRequest:
        """Load the stored items that a new request names, and translate it. Raises ClientError."""
        earlier: list[Item] = []
        check_at_most(len(body.items), MAX_MESSAGES, "items", "input")
        if body.previous_response_id:
            record = await self._load_finished_response(body.previous_response_id, principal, "previous_response_id")
            earlier = [*record.input, *record.response["output"]]
        items = await self._resolve_references(body.items, principal)
        if len(earlier) + len(items) > TRANSLATE_IN_THREAD:
            return await asyncio.to_thread(responses_request, body, earlier, items)
        return responses_request(body, earlier, items)

    async def _resolve_references(self, items: list[Item], principal: Principal) -> list[Item]:
        """Replace references by the items that they name.

        The newest comes first: its response usually has all the others in its input, also those that have expired.
        """
        resolved = []
        reads = 0
        stored_items: dict[str, Item] = {}
        used: set[str] = set()
        for number, item in reversed(list(enumerate(items))):
            reference = reference_of(item)
            path = f"input[{number}].id"
            if reference is not None and reference not in stored_items:
                reads += 1
                check_at_most(reads, MAX_REFERENCED, "references to separate conversations", "input")
                record = await self._load_finished_response(response_of_item(reference), principal, path)
                stored_items |= {
                    str(stored["id"]): stored
                    for stored in (*record.input, *record.response["output"])
                    if "id" in stored
                }
                if reference not in stored_items:
                    raise invalid(f"{path}: no stored item has the id {reference[:80]!r}", path)
            if reference in used:  # a small body could otherwise expand without bound
                raise invalid(f"{path}: the input refers to this item twice", path)
            if reference is not None:
                used.add(reference)
            resolved.append(item if reference is None else stored_items[reference])
        return resolved[::-1]

    async def _load_finished_response(self, response_id: str, principal: Principal, param: str) -> ResponseRecord:
        """Return a response that the field `param` names."""
        try:
            record = await self.responses.find_history(response_id, principal)
        except ClientError as error:
            if error.status == 404:
                message = f"{param}: {error.message}; send the conversation in input instead"
                raise ClientError(
                    error.error, message, code="previous_response_not_found", param=param, status=404
                ) from None
            raise
        if record.response["status"] == "in_progress":
            raise invalid(f"{param}: that response is still in progress", param)
        return record
