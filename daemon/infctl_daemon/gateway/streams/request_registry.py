"""Client requests, tracked separately from their responses so that a client can reconnect.

An ended request is retained for the resume window if it is resumable or has an idempotency key. Retention is bounded by
count and size, and evicts the oldest first.
"""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Protocol

from infctl.domain.ids import is_stream_id, request_of
from infctl.domain.model import Variant
from infctl.domain.request.events import CancelRequested, ErrorType
from infctl.domain.request.machine import RUNNING, Phase
from infctl_daemon.gateway.auth.principal import Principal
from infctl_daemon.gateway.protocols.sse import ResponseEncoder
from infctl_daemon.gateway.request.generation import GenerationJob, RequestBatch
from infctl_daemon.gateway.streams.abort import ACTOR, Abort, Arrival
from infctl_daemon.gateway.streams.registry import StreamObserver
from infctl_daemon.gateway.streams.stream import Stream

MAX_ENDED = 4096  # several times the streams that one process runs, which may all end at once
MAX_BYTES = 64 * 1024 * 1024  # about half of a busy gateway's other memory
BYTES_PER_TOKEN = 48  # bytes of memory per id, in its two lists


class OpenResponse(Protocol):
    def restart(self, encoder: ResponseEncoder, jobs: Sequence[tuple[str, GenerationJob]]) -> None: ...


@dataclass(frozen=True, slots=True)
class IdempotencyBinding:
    """A key that we bound to a request, and the value that we wrote."""

    key: str
    value: bytes


@dataclass(slots=True, eq=False)
class ClientRequest:
    """One client request. `encoder` creates an encoder for each response, all with the same response id.

    `responses` are those open now. `switch` moves the request to another variant of its model, if possible.
    """

    id: str
    principal: Principal
    batch: RequestBatch
    encoder: Callable[[], ResponseEncoder]
    headers: dict[str, str]
    streams: list[Stream]
    retained: bool = False
    is_deleted: bool = False  # as a stored response, so its journal is not written again
    is_counted: bool = False  # by an earlier owner; it had ended there, but its journal lacked tokens
    binding: IdempotencyBinding | None = None
    api: str = ""  # set after a takeover
    responses: list[OpenResponse] = field(default_factory=list)
    switch: Callable[[ClientRequest, Variant], None] | None = None

    @property
    def unstarted(self) -> bool:
        """Whether all its streams are waiting for a worker and have no token yet."""
        return all(
            not stream.tokens and stream.attempt is None and stream.state.phase in (Phase.ADMITTED, Phase.MIGRATING)
            for stream in self.streams
        )

    @property
    def has_ended(self) -> bool:
        return all(stream.ended.is_set() for stream in self.streams)

    def abort(self, abort: Abort) -> bool:
        """Cancel the streams whose id in the response matches. Return whether any was running."""
        rids = self.batch.rids
        own_id = abort.request_id
        was_running = False
        for number, stream in enumerate(self.streams):
            prompt = number // self.batch.per_prompt
            # the inputs of an embedding request share one stream
            names = rids if len(self.streams) == 1 else rids[prompt : prompt + 1]
            if (abort.matches(names) or own_id in (self.id, stream.id)) and stream.state.phase in RUNNING:
                stream.feed(CancelRequested(ACTOR))
                was_running = True
        return was_running

    @property
    def size(self) -> int:
        """The approximate size in bytes."""
        size = sum(stream.job.logprobs.size for stream in self.streams if stream.job.logprobs is not None)
        size += sum(len(stream.job.response.body) for stream in self.streams if stream.job.response)
        size += self.batch.response.size if self.batch.response else 0
        if (request := self.streams[0].job.request).images:
            size += request.media_bytes * (2 if self.batch.stored else 1)
        size += len(request.parser_state) + sum(BYTES_PER_TOKEN * len(stream.job.deltas) for stream in self.streams)
        return size + sum(
            BYTES_PER_TOKEN * (len(stream.job.prompt_ids) + len(stream.tokens)) + len(stream.text)
            for stream in self.streams
        )


class RequestRegistry(StreamObserver):
    """`window` returns the resume window in seconds; it is read when a request ends."""

    def __init__(self, window: Callable[[], float]) -> None:
        self._window = window
        self._requests: dict[str, ClientRequest] = {}
        self._ended: dict[str, tuple[int, asyncio.TimerHandle]] = {}
        self._by_key: dict[str, ClientRequest] = {}  # the latest request of each idempotency key
        self._size = 0
        self.arrivals: set[Arrival] = set()

    def add(self, client_request: ClientRequest) -> None:
        self._requests[client_request.id] = client_request
        if client_request.binding is not None:
            self._by_key[client_request.binding.key] = client_request
        if client_request.streams[0].ended.is_set():
            self.stream_ended(client_request.id)

    def find(self, request_id: str) -> ClientRequest | None:
        """Find a request by its own id or that of one of its streams."""
        client_request = self._requests.get(request_id)
        if client_request is None and is_stream_id(request_id):
            client_request = self._requests.get(request_of(request_id))
        return client_request

    def find_binding(self, key: str) -> IdempotencyBinding | None:
        """Return the binding of an idempotency key, unless its request failed and so may have been replaced."""
        client_request = self._by_key.get(key)
        if client_request is None or any(stream.error for stream in client_request.streams):
            return None
        return client_request.binding

    def cancel(self, name: str, principal: Principal) -> str:
        """Cancel the principal's request, or one of its choices. Return its state, or "" if it is not here."""
        client_request = self.find(name)
        for arrival in self.arrivals if client_request is None else ():
            if arrival.id == name and principal.may_access(arrival.principal):
                arrival.abort((ErrorType.CANCELLED, "cancelled by client"))
                return Phase.CANCELLING.value
        if client_request is None or not principal.may_access(client_request.principal.name):
            return ""
        streams = [stream for stream in client_request.streams if name in (client_request.id, stream.id)]
        if not streams or not all(stream.state.owned for stream in streams):
            return ""
        running = [stream for stream in streams if not stream.ended.is_set()]
        for stream in running:
            stream.feed(CancelRequested("client"))
        return (running or streams)[0].state.phase.value

    def abort(self, abort: Abort, principal: Principal) -> int:
        """Abort the principal's own requests, or anyone's for an operator, and count them."""
        count = 0
        for arrival in self.arrivals:
            is_named = abort.matches(arrival.rids) or abort.request_id == arrival.id
            if is_named and principal.may_access(arrival.principal):
                count += arrival.abort()
        for client_request in list(self._requests.values()):
            if principal.may_access(client_request.principal.name) and client_request.id not in self._ended:
                count += client_request.abort(abort)
        return count

    def list_retained(self) -> list[ClientRequest]:
        """Return the requests that a client may come back to."""
        return [request for request in self._requests.values() if request.retained]

    def closed(self, stream: Stream) -> None:
        self.stream_ended(stream.id)

    def stream_ended(self, stream_id: str) -> None:
        """Retain or drop the request once its last stream has ended."""
        client_request = self.find(stream_id)
        if client_request is None or client_request.id in self._ended or not client_request.has_ended:
            return
        client_request.switch = None  # frees the request's text
        if not client_request.retained or not all(stream.state.owned for stream in client_request.streams):
            self._remove(client_request.id)
            return
        timer = asyncio.get_running_loop().call_later(self._window(), self._drop, client_request.id)
        size = client_request.size
        self._ended[client_request.id] = (size, timer)
        self._size += size
        while len(self._ended) > MAX_ENDED or self._size > MAX_BYTES:
            self._drop(next(iter(self._ended)))

    def _drop(self, request_id: str) -> None:
        size, timer = self._ended.pop(request_id)
        timer.cancel()
        self._size -= size
        self._remove(request_id)

    def _remove(self, request_id: str) -> None:
        client_request = self._requests.pop(request_id)
        if (binding := client_request.binding) is not None and self._by_key.get(binding.key) is client_request:
            del self._by_key[binding.key]
