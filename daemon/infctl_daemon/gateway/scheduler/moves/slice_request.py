"""Requests that only make a worker compute and cache a prefix. Their output never reaches a stream (R3)."""

import asyncio
import os
import ssl
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from infctl.domain.request.events import Break
from infctl.domain.request.replay import GRAMMARS, Continue
from infctl.domain.routing.pairs import Route
from infctl.store.records.cluster import EndpointRecord
from infctl_daemon.gateway.request.generation import PromptImage
from infctl_daemon.gateway.request.media import MEDIA_FIELDS
from infctl_daemon.gateway.routing.engine_client import EngineClient
from infctl_daemon.gateway.routing.table import RoutingTable
from infctl_daemon.gateway.scheduler.moves.preparation import Preparation
from infctl_daemon.gateway.streams.attempt import classify_end, find_failure
from infctl_daemon.gateway.streams.stream import Stream
from infctl_daemon.gateway.streams.transfer import bind
from infctl_daemon.gateway.upstream.connection import ConnectionEnd, EngineConnection
from infctl_daemon.gateway.upstream.frames import Frame, FrameReader
from infctl_daemon.gateway.upstream.pool import ConnectionPool
from infctl_daemon.gateway.upstream.request import EngineRequest, address, bootstrap_fields
from infctl_engine.protocol import Options
from infctl_engine.slices import MAX_PREFILL

MAX_PLACEHOLDER_IDS = 16  # templates mark an image with a few ids, and a slice must have all of them or none
_CACHE_KEY_FIELDS = ("lora_path", "cache_salt", "extra_key")
_GREEDY = {"temperature": 0, "ignore_eos": True}


class SliceFailure(NamedTuple):
    """`spends`: it counts as a migration of a stream that has lost its worker (R8)."""

    launch: str
    kind: Break
    why: str
    spends: bool = True


class Slice:
    """A request for the first `end` tokens. `on_end` is called once, and never after `close`.

    With `max_prefill`, the engine computes at most so many, and the answer lowers `end` if it `was_cut`.
    """

    def __init__(self, rid: str, end: int, on_end: Callable[[Slice], None], max_prefill: int = 0) -> None:
        self.rid = rid
        self.end = end
        self.max_prefill = max_prefill
        self.sent_at = asyncio.get_running_loop().time()
        self.is_likely_cause = True  # of a stall of its target, until the stall shows another
        self.was_cut = False
        self.found_cached = 0
        self.cached_details: dict[str, Any] | None = None
        self.failure: SliceFailure | None = None
        self.connections: dict[str, EngineConnection] = {}  # by launch, while its answer is outstanding
        self._on_end = on_end

    @property
    def loaded(self) -> int:
        """The tokens that came from the KV store."""
        return int((self.cached_details or {}).get("storage") or 0)

    def on_answer(self, launch: str, cached: int, details: dict[str, Any] | None, prompt_tokens: int | None) -> None:
        self.cached_details = details or self.cached_details
        self.found_cached = max(self.found_cached, cached)
        end = min(cached + self.max_prefill, prompt_tokens or self.end)  # it may have found more after its cut
        if self.max_prefill and end < self.end:
            self.end = end
            self.was_cut = True
        self.connections.pop(launch).close(gently=True)
        if not self.connections:
            self._on_end(self)

    def fail(self, failure: SliceFailure) -> None:
        self.failure = failure
        self._on_end(self)


class _Destination(NamedTuple):
    stream: Stream
    route: Route
    rank: int | None


@dataclass(slots=True)
class _Listener:
    request: Slice
    launch: str

    def on_frame(self, frame: Frame) -> None:
        if (failure := find_failure(frame)) is not None:
            self.request.fail(SliceFailure(self.launch, *failure))
        elif frame.meta is not None and frame.meta.finish_reason is not None:
            meta = frame.meta
            self.request.on_answer(self.launch, meta.cached_tokens or 0, meta.cached_tokens_details, meta.prompt_tokens)

    def on_drained(self, fast_paths: object, fd: int) -> None:
        """Do nothing: a slice has no fast path."""

    def on_end(self, end: ConnectionEnd) -> None:
        has_connected = self.request.connections[self.launch].has_connected
        self.request.fail(SliceFailure(self.launch, *classify_end(end), spends=has_connected))


@dataclass(eq=False)
class SliceSender:
    """Every slice that it returns must be closed. `engine_tls` is used for engines with https URLs."""

    table: RoutingTable
    engines: EngineClient
    pool: ConnectionPool
    engine_tls: ssl.SSLContext | None

    def send(
        self,
        preparation: Preparation,
        end: int,
        on_end: Callable[[Slice], None],
        *,
        awaits_decode: bool,
        max_prefill: int,
    ) -> Slice:
        """Have the target compute the first `end` tokens of the context, or more if that would split an image.

        `awaits_decode`: it also does the job of `await_decode_step`. `max_prefill` is as in `Slice`.
        """
        stream = preparation.stream
        request = stream.job.request
        id_count, image_count = find_cut(end, request.images)
        ids = stream.job.context_ids(stream.tokens)[:id_count]
        end = len(ids) + sum(image.tokens for image in request.images[:image_count])
        extra = _select_cache_keys(stream) | request.select_media(image_count)
        sampling: dict[str, Any] = dict(_GREEDY)
        if id_count >= len(stream.job.prompt_ids) + len(stream.tokens):
            end = preparation.tokens  # the images' tokens are estimates
            if preparation.move.source.is_alive:  # the target compiles the grammar before the switch
                sampling |= {name: request.sampling[name] for name in GRAMMARS if name in request.sampling}
            if preparation.has_recurrent_state:  # the next request computes the last token, from the state before it
                ids = ids[:-1] or ids
                end -= 1
        new_slice = Slice(_make_rid(stream.id), end, on_end, max_prefill)
        target = _Destination(stream, preparation.route, preparation.choice.replica)
        return self._start(target, new_slice, ids, sampling, extra, max_new=2 if awaits_decode else 1)

    def send_checkpoint(
        self, stream: Stream, route: Route, rank: int | None, max_prefill: int, on_end: Callable[[Slice], None]
    ) -> Slice:
        """Have the stream's own worker cache its context, apart from the last token."""
        ids = stream.job.context_ids(stream.tokens)[:-1]
        request = Slice(_make_rid(stream.id), len(ids), on_end, max_prefill)
        target = _Destination(stream, route, rank)
        return self._start(target, request, ids, _GREEDY, _select_cache_keys(stream), max_new=1)

    def await_decode_step(self, preparation: Preparation, on_end: Callable[[Slice], None]) -> Slice:
        """Ask the target for two tokens. SGLang decodes the second one only when nobody's prefill is left."""
        request = Slice(_make_rid(preparation.stream.id), 1, on_end)
        target = _Destination(preparation.stream, preparation.route, preparation.choice.replica)
        return self._start(target, request, [0], _GREEDY, {}, max_new=2)

    def close(self, request: Slice) -> None:
        """Abort whatever is left of the slice."""
        while request.connections:
            launch, connection = request.connections.popitem()
            connection.close()
            self.engines.abort(launch, request.rid, lambda: None)

    def _start(
        self,
        target: _Destination,
        request: Slice,
        ids: Sequence[int],
        sampling: dict[str, Any],
        extra: dict[str, Any],
        *,
        max_new: int,
    ) -> Slice:
        stream, route, rank = target
        launches = (worker.launch for worker in (route.decoder, route.prefill) if worker)
        workers = list(filter(None, map(self.table.record, launches)))
        if request.max_prefill:
            sampling = sampling | {"custom_params": {MAX_PREFILL: request.max_prefill}}
        if route.prefill is not None:
            decode, prefill = workers
            extra = extra | bootstrap_fields(prefill, bind(request.rid, prefill, decode, request.end, rank).room)
        elif rank is not None:
            extra = extra | {"routed_dp_rank": rank}
        engine_request = EngineRequest(request.rid, ids, sampling, Continue(max_new, 0, ()), extra)
        options = Options(rendered=True)
        if not extra.keys().isdisjoint(MEDIA_FIELDS):
            options.media = stream.job.request.media_prompt
        for worker in workers:
            payload, frames = engine_request.encode(worker, self.table.api_key(worker.launch), options)
            self._connect(request, worker, payload, frames)
        return request

    def _connect(self, request: Slice, worker: EndpointRecord, payload: bytes, frames: FrameReader) -> None:
        connection = EngineConnection(_Listener(request, worker.launch), payload, frames)
        request.connections[worker.launch] = connection
        tls = self.engine_tls if worker.url.startswith("https:") else None
        connection.start(*address(worker.url), tls, pool=self.pool)


def _select_cache_keys(stream: Stream) -> dict[str, Any]:
    extra = stream.job.request.extra
    return {name: extra[name] for name in _CACHE_KEY_FIELDS if name in extra}


def _make_rid(stream_id: str) -> str:
    """Return an id of the length of an attempt's, which has a hex digit in place of the `s` (R3)."""
    return f"{stream_id}-s{os.urandom(6).hex()[1:]}"


def find_cut(tokens: int, images: Sequence[PromptImage]) -> tuple[int, int]:
    """Return how many ids and images make a prefix of at least so many `tokens` that splits no image."""
    id_count = tokens
    for image_count, image in enumerate(images):
        if id_count <= image.position:
            return id_count, image_count
        id_count = max(id_count - image.tokens, image.position + MAX_PLACEHOLDER_IDS)
    return id_count, len(images)
