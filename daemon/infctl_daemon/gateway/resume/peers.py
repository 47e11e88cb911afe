"""The peer port, on which a gateway serves its streams to other gateways, and the client for it.

Callers need the cluster's peer key and, with TLS, a gateway's certificate. They are trusted to name the client they act
for. Every request has a timeout, and relayed bytes are not altered.
"""

import asyncio
import contextlib
import hmac
import math
import os
import random
from collections.abc import Awaitable, Callable, Sequence
from urllib.parse import urlencode

import aiohttp
import msgspec
import structlog
from aiohttp import web

from infctl.domain.errors import StoreError
from infctl.domain.ids import is_stream_id, request_of
from infctl.domain.request.events import ErrorType
from infctl.domain.request.takeover import OwnerProbe
from infctl.ports.store import Compare, Get, Put, Store
from infctl.store.codec import decode
from infctl.store.keys import Keys
from infctl.store.records.streams import ResponseRecord
from infctl_daemon.gateway.auth.principal import ANYONE, Principal, principal_of, set_principal
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.delivery.respond import Responder, ResumeOptions, bool_param, resume_options
from infctl_daemon.gateway.delivery.response_snapshot import local_record
from infctl_daemon.gateway.delivery.sse_response import UNBUFFERED, end_with_connection
from infctl_daemon.gateway.errors import ClientError, json_response, typed_errors
from infctl_daemon.gateway.journal.writer import JournalWriter
from infctl_daemon.gateway.metrics import RETURNS
from infctl_daemon.gateway.request.options import STREAM_IDS
from infctl_daemon.gateway.resume.peer_tls import PeerTls
from infctl_daemon.gateway.routing.watcher import RoutingWatcher
from infctl_daemon.gateway.streams.abort import Abort
from infctl_daemon.gateway.streams.request_registry import RequestRegistry
from infctl_daemon.runtime.connection_limiter import ConnectionLimiter
from infctl_daemon.runtime.tasks import TaskSet

PROBE_TIMEOUT = 1.0
FLUSH_TIMEOUT = 0.3
RECORD_TIMEOUT = 10.0  # the owner may wait for a worker to parse the output
RELAY_READ_TIMEOUT = 90.0  # seconds; an owner sends keep-alives more often
RETRY_SECONDS = 0.5
MAX_ASKED = 64  # other processes in one search, which bounds what an unknown id costs a large fleet
OWNER_GONE = frozenset({OwnerProbe.REFUSED, OwnerProbe.ANOTHER, OwnerProbe.SILENCE})  # true for all its streams
PRINCIPAL = "x-infctl-principal"
OPERATOR = "x-infctl-operator"
log = structlog.get_logger()
Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


class _ProbeReply(msgspec.Struct):
    incarnation: int
    has: bool


class PeerKey:
    """The cluster's peer key, created by the first gateway that needs it. The table keeps it in its snapshot."""

    def __init__(self, store: Store, keys: Keys, table: RoutingWatcher) -> None:
        self._store = store
        self._key = keys.peer_key
        self._table = table
        self.may_be_lost = asyncio.Event()

    @property
    def text(self) -> str:
        return self._table.peer_key

    async def run(self) -> None:
        """Fetch or create the key, and write it back to a store that has lost it."""
        new_key = os.urandom(32).hex().encode()
        while True:
            self.may_be_lost.clear()
            try:
                reply = await self._store.txn([Compare.absent(self._key)], [Put(self._key, new_key)], [Get(self._key)])
            except StoreError:
                await asyncio.sleep(RETRY_SECONDS)
                continue
            self._table.peer_key = (new_key if reply.succeeded else reply.gets[0][0].value).decode()
            self._table.changed.set()
            new_key = self.text.encode()
            await self.may_be_lost.wait()

    def matches(self, authorization: str) -> bool:
        raw = authorization.encode("utf-8", "surrogateescape")  # the original bytes
        return bool(self.text) and hmac.compare_digest(raw, f"Bearer {self.text}".encode())


class Peers:
    """`app` serves other gateways; `probe_owner` and `relay` call them.

    The `find_` methods and `cancel` need no store: they ask `siblings` or `others` what these have in memory.
    """

    def __init__(
        self,
        context: GatewayContext,
        requests: RequestRegistry,
        responder: Responder,
        journal: JournalWriter,
        key: PeerKey,
        http: aiohttp.ClientSession,
        limiter: ConnectionLimiter,
        tls: PeerTls,
    ) -> None:
        """`limiter` is that of our peer port."""
        self._context = context
        self._requests = requests
        self._responder = responder
        self._journal = journal
        self._limiter = limiter
        self._tls = tls
        self._key = key
        self._http = http
        self.on_response_deleted: Callable[[str], Awaitable[None]] | None = None
        self.find_in_memory: Callable[[str], Awaitable[ResponseRecord | None]] | None = None
        self.sibling_timed_out_at = -math.inf
        self._calls = TaskSet()
        self._probes: dict[tuple[str, int], asyncio.Task[OwnerProbe]] = {}

    def app(self) -> web.Application:
        app = web.Application(middlewares=[typed_errors, self._authenticate])
        app.router.add_get("/v1/has/{id}", self._answer_probe)
        app.router.add_get("/v1/requests/{id}", self._confirm_request)
        app.router.add_delete("/v1/requests/{id}", self._cancel_request)
        app.router.add_post("/v1/aborts", self._abort_requests)
        app.router.add_get("/v1/idempotency-keys", self._serve_binding)
        app.router.add_get("/v1/streams/{id}", self._serve_stream, allow_head=False)
        app.router.add_get("/v1/responses/{id}", self._serve_cached_response)
        app.router.add_post("/v1/responses/{id}", self._serve_response)
        app.router.add_delete("/v1/responses/{id}", self._forget_response)
        return app

    @web.middleware
    async def _authenticate(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        if not self._key.matches(request.headers.get("authorization", "")):
            return web.Response(status=401)
        if not self._tls.has_gateway_certificate(request):
            self._context.counters["refused_no_gateway"] += 1
            return web.Response(status=403)
        if self._context.replaced_by and request.transport is not None:
            port = request.transport.get_extra_info("sockname")[1]
            if not self._context.peer.endswith(f":{port}"):  # a pooled connection: the caller means our successor
                request.transport.abort()
                return web.Response(status=503)
        self._limiter.request_received(request.protocol)
        set_principal(request, Principal(request.headers.get(PRINCIPAL, ""), OPERATOR in request.headers))
        return await handler(request)

    async def _answer_probe(self, request: web.Request) -> web.Response:
        """Report whether we have the stream. If not, flush its records first, since the caller reads etcd next."""
        request_id = request.match_info["id"]
        has_stream = self._requests.find(request_id) is not None
        if not has_stream:
            await self._journal.wait_until_written(request_of(request_id) or request_id, FLUSH_TIMEOUT)
        return json_response(_ProbeReply(self._context.incarnation, has_stream))

    async def _serve_stream(self, request: web.Request) -> web.StreamResponse:
        """Serve a local stream to another gateway's client."""
        request_id = request.match_info["id"]
        principal = principal_of(request)
        return await self._responder.reconnect(request, request_id, principal, resume_options(request))

    async def _serve_response(self, request: web.Request) -> web.Response:
        """Return the record of a local request of the Responses API."""
        client_request = self._requests.find(request.match_info["id"])
        cancel = bool_param(request, "cancel", default=False)
        return json_response(await local_record(client_request, principal_of(request), cancel=cancel))

    async def _serve_cached_response(self, request: web.Request) -> web.Response:
        if self.find_in_memory is not None and (record := await self.find_in_memory(request.match_info["id"])):
            return json_response(record)
        return web.Response(status=404)

    async def _confirm_request(self, request: web.Request) -> web.Response:
        client_request = self._requests.find(request.match_info["id"])
        if client_request is not None and principal_of(request).may_access(client_request.principal.name):
            return web.Response()
        return web.Response(status=404)

    async def _cancel_request(self, request: web.Request) -> web.Response:
        if state := self._requests.cancel(request.match_info["id"], principal_of(request)):
            return web.Response(text=state)
        return web.Response(status=404)

    async def _abort_requests(self, request: web.Request) -> web.Response:
        abort = msgspec.json.decode(await request.read(), type=Abort)
        return json_response(self._requests.abort(abort, principal_of(request)))

    async def _serve_binding(self, request: web.Request) -> web.Response:
        if binding := self._requests.find_binding(request.query.get("key", "")):
            return web.Response(body=binding.value)
        return web.Response(status=404)

    @property
    def siblings(self) -> list[str]:
        """The other workers of this gateway."""
        return list(self._context.sibling_peers.values())

    @property
    def others(self) -> list[str]:
        """The processes of other gateways. Of too many, a random sample, so that a client's retry asks new ones."""
        peers = list(self._context.other_peers.values())
        return random.sample(peers, min(len(peers), MAX_ASKED))

    @property
    def lost(self) -> list[str]:
        """The processes whose records have gone lately. One that is only cut off from etcd still has its streams."""
        registered = set(self._context.other_peers.values())
        return [peer for peer in self._context.lost_peers if peer not in registered][-MAX_ASKED:]

    async def find_owner(self, peers: Sequence[str], request_id: str, principal: Principal) -> str:
        """Return the peer that has the principal's request, or ""."""
        if not is_stream_id(request_id):
            return ""
        owner, _ = await self._ask(peers, "GET", f"/v1/requests/{request_id}", principal)
        return owner

    async def cancel(self, peers: Sequence[str], name: str, principal: Principal) -> str:
        """Cancel a request or a choice at the peer that has it. Return its state, or ""."""
        if not is_stream_id(name):
            return ""
        _, state = await self._ask(peers, "DELETE", f"/v1/requests/{name}", principal)
        return state.decode()

    async def abort(self, abort: Abort, principal: Principal) -> list[int | None]:
        """Return how many requests each other process has aborted; None for one that did not say."""
        peers = [*self.siblings, *self._context.other_peers.values()]
        body = msgspec.json.encode(abort)
        answers = await asyncio.gather(*(self._ask([peer], "POST", "/v1/aborts", principal, body) for peer in peers))
        return [int(count) if count else None for _, count in answers]

    async def find_response(self, peers: Sequence[str], request_id: str) -> ResponseRecord | None:
        """Return a finished response of any principal."""
        _, body = await self._ask(peers, "GET", f"/v1/responses/{request_id}", ANYONE)
        return decode(ResponseRecord, body) if body else None

    async def find_binding(self, key: str) -> bytes:
        """Return the value that this or any other process has written for an idempotency key, or b""."""
        if binding := self._requests.find_binding(key):
            return binding.value
        path = f"/v1/idempotency-keys?{urlencode({'key': key})}"
        _, value = await self._ask(self.siblings + self.others, "GET", path, ANYONE)
        return value

    async def _ask(
        self, peers: Sequence[str], method: str, path: str, principal: Principal, body: bytes | None = None
    ) -> tuple[str, bytes]:
        """Return the first peer that answers 200, and its body. Both are empty if none does."""

        async def ask(peer: str) -> tuple[str, bytes] | None:
            try:
                async with self._http.request(
                    method,
                    peer + path,
                    data=body,
                    headers=self._headers_for(principal),
                    timeout=aiohttp.ClientTimeout(total=PROBE_TIMEOUT),
                    **self._tls.make_request_args(peer),
                ) as reply:
                    if reply.status == 200:
                        return peer, await reply.read()
            except TimeoutError:
                if peer in self.siblings:
                    self.sibling_timed_out_at = self._context.now()
            except aiohttp.ClientError:
                pass
            return None

        # The other calls run on after the first answer, because cancelling them would close their connections.
        for call in asyncio.as_completed([self._calls.start(ask(peer), name="peer") for peer in peers]):
            answer: tuple[str, bytes] | None = await call
            if answer is not None:
                return answer
        return "", b""

    async def _forget_response(self, request: web.Request) -> web.Response:
        if self.on_response_deleted is not None:
            await self.on_response_deleted(request.match_info["id"])
        return web.Response(status=204)

    async def forget_response(self, peer: str, request_id: str) -> None:
        """Tell a response's owner that it is being deleted. An owner that is not reached finds that in the store."""
        url = f"{peer}/v1/responses/{request_id}"
        timeout = aiohttp.ClientTimeout(total=RECORD_TIMEOUT, sock_connect=PROBE_TIMEOUT)
        with contextlib.suppress(aiohttp.ClientError, TimeoutError):
            (
                await self._http.delete(
                    url, headers=self._headers(), timeout=timeout, **self._tls.make_request_args(peer)
                )
            ).release()

    async def response_record(
        self, peer: str, request_id: str, principal: Principal, *, cancel: bool
    ) -> ResponseRecord:
        """Fetch a response from its owner; with `cancel`, end it first. Raises as `relay` does, and TimeoutError."""
        async with self._http.post(
            f"{peer}/v1/responses/{request_id}",
            params={"cancel": str(cancel).lower()},
            headers=self._headers_for(principal),
            timeout=aiohttp.ClientTimeout(total=RECORD_TIMEOUT, sock_connect=PROBE_TIMEOUT),
            **self._tls.make_request_args(peer),
        ) as reply:
            if reply.status >= 400:
                raise _parse_refusal(await reply.read(), reply.status)
            return decode(ResponseRecord, await reply.read())

    async def probe_owner(self, peer: str, incarnation: int, request_id: str) -> OwnerProbe:
        """Ask `peer` whether that incarnation has the stream. Concurrent callers share a finding that it is gone."""
        process = (peer, incarnation)
        if (shared_probe := self._probes.get(process)) is not None:
            finding = await asyncio.shield(shared_probe)
            return finding if finding in OWNER_GONE else await self._probe(peer, incarnation, request_id)
        shared_probe = self._probes[process] = asyncio.create_task(
            self._probe(peer, incarnation, request_id), name="peer"
        )
        shared_probe.add_done_callback(lambda _: self._probes.pop(process))
        return await asyncio.shield(shared_probe)

    async def _probe(self, peer: str, incarnation: int, request_id: str) -> OwnerProbe:
        try:
            timeout = aiohttp.ClientTimeout(total=PROBE_TIMEOUT)
            async with self._http.get(
                f"{peer}/v1/has/{request_id}",
                headers=self._headers(),
                timeout=timeout,
                **self._tls.make_request_args(peer),
            ) as reply:
                if reply.status == 403:
                    self._tls.log_refusal(peer)
                if reply.status != 200:
                    return OwnerProbe.SILENCE
                answer = msgspec.json.decode(await reply.read(), type=_ProbeReply)
        except aiohttp.ClientConnectorError as error:
            self._tls.log_failure(peer, error)
            return OwnerProbe.REFUSED if isinstance(error.os_error, ConnectionRefusedError) else OwnerProbe.SILENCE
        except (aiohttp.ClientError, TimeoutError, OSError, ValueError, msgspec.MsgspecError) as error:
            self._tls.log_failure(peer, error)
            return OwnerProbe.SILENCE
        if answer.incarnation != incarnation:
            return OwnerProbe.ANOTHER
        return OwnerProbe.OWNER if answer.has else OwnerProbe.WITHOUT

    async def relay(
        self, request: web.Request, peer: str, request_id: str, principal: Principal, options: ResumeOptions
    ) -> web.StreamResponse:
        """Relay the owner's response. If that breaks, the client's connection is aborted so that it reconnects.

        Raises ClientError if the owner refuses, and aiohttp.ClientError if it does not respond.
        """
        headers = self._headers_for(principal)
        headers[STREAM_IDS] = "on" if self._responder.sends_ids(request) else "off"
        if options.event_id:
            headers["last-event-id"] = options.event_id
        params = {"stream": str(options.stream).lower(), "rewind": str(options.rewind).lower()}
        if options.after is not None:
            params["starting_after"] = str(options.after)
        read_timeout = RELAY_READ_TIMEOUT if options.stream else None
        timeout = aiohttp.ClientTimeout(total=None, sock_connect=PROBE_TIMEOUT, sock_read=read_timeout)
        url = f"{peer}/v1/streams/{request_id}"
        tls = self._tls.make_request_args(peer)
        pending_reply: Awaitable[aiohttp.ClientResponse]
        pending_reply = self._http.get(url, params=params, headers=headers, timeout=timeout, **tls)
        if not options.stream:
            pending_reply = self._wait_while_alive(peer, request_id, pending_reply)
        async with await pending_reply as reply:
            if reply.status >= 400:
                raise _parse_refusal(await reply.read(), reply.status)
            relayed_headers = {
                name: value for name, value in reply.headers.items() if name.lower().startswith(("x-infctl-", "retry-"))
            }
            response = web.StreamResponse(status=reply.status, headers=relayed_headers)
            response.content_type = reply.content_type
            if reply.content_type == "text/event-stream":
                response.headers.update(UNBUFFERED)
            end_with_connection(request, response)
            await response.prepare(request)
            self._context.metrics.count(RETURNS, "relayed")
            try:
                async for chunk in reply.content.iter_any():
                    await response.write(chunk)
                await response.write_eof()
            except (aiohttp.ClientError, ConnectionError, TimeoutError) as error:
                log.debug("relay.cut", request_id=request_id, why=str(error))
                if request.transport is not None:
                    request.transport.abort()
        return response

    def _headers_for(self, principal: Principal) -> dict[str, str]:
        return self._headers() | {PRINCIPAL: principal.name} | ({OPERATOR: "1"} if principal.operator else {})

    async def _wait_while_alive(
        self, peer: str, request_id: str, pending_reply: Awaitable[aiohttp.ClientResponse]
    ) -> aiohttp.ClientResponse:
        """Wait for a non-streaming response, which is silent until its end, for as long as the owner answers probes.

        Raises aiohttp.ClientError.
        """
        reply = asyncio.ensure_future(pending_reply)
        answered_at = self._context.now()
        try:
            while not (await asyncio.wait([reply], timeout=RELAY_READ_TIMEOUT / 6))[0]:
                if await self._probe(peer, -1, request_id) is not OwnerProbe.SILENCE:
                    answered_at = self._context.now()
                elif not reply.done() and self._context.now() - answered_at > RELAY_READ_TIMEOUT:
                    raise aiohttp.ServerTimeoutError("the owner stopped answering probes")
            return reply.result()
        finally:
            reply.cancel()

    def _headers(self) -> dict[str, str]:
        return {"authorization": f"Bearer {self._key.text}"}


class _Error(msgspec.Struct):
    message: str
    type: ErrorType
    code: str | None = None
    param: str | None = None


class _ErrorBody(msgspec.Struct):
    error: _Error


def _parse_refusal(body: bytes, status: int) -> ClientError:
    """Rebuild the owner's error."""
    try:
        error = msgspec.json.decode(body, type=_ErrorBody).error
    except msgspec.MsgspecError, ValueError:
        return ClientError(ErrorType.UNAVAILABLE, f"the stream's gateway answered {status}")
    return ClientError(error.type, error.message, code=error.code, param=error.param, status=status)
