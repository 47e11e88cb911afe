"""The HTTP process's view of the engine: running requests, their output and the link to rank 0.

Running request ids are unique. An abort is forwarded only for an id that is running here; the scheduler then matches it
by prefix. All output that is ready for a client is sent in one write.
"""

import asyncio
import contextlib
import time
from collections import Counter
from collections.abc import Callable, Iterable
from itertools import cycle
from typing import Any, Protocol

from infctl_daemon.engine.sim.api.frames import Answer
from infctl_daemon.engine.sim.api.logprobs import LogprobLists
from infctl_daemon.engine.sim.api.validation import Generate, Refused
from infctl_daemon.engine.sim.ipc import Messages, PeerGone, dump, pack_ids, read


class Sink(Protocol):
    """Where answers go. `feed` is told of every update, `flush` of the end of a batch of updates."""

    def feed(self, answer: Answer) -> None: ...

    def flush(self) -> None: ...


class NullSink:
    """For the warm-up and health checks."""

    def feed(self, answer: Answer) -> None: ...

    def flush(self) -> None: ...


class Live:
    """One request between its arrival and its last frame."""

    __slots__ = ("answer", "dispatched", "request", "sink")

    def __init__(self, request: Generate, answer: Answer, sink: Sink) -> None:
        self.request = request
        self.answer = answer
        self.sink = sink
        self.dispatched = False


class Engine:
    """`on_tokens` is told the longest output of each batch (a fault may wait for it)."""

    def __init__(self, weight_version: str, on_tokens: Callable[[int], None], dp_ranks: int) -> None:
        self.version = weight_version
        self.decode: Callable[[int], str] = str
        self.on_abort: Callable[[str], None] = lambda prefix: None  # of what the scheduler does not have
        self._on_tokens = on_tokens
        self._live: dict[str, Live] = {}
        self._writer: asyncio.StreamWriter | None = None
        self._queries: dict[int, asyncio.Future[Any]] = {}
        self._last_query_id = 0
        self._rank_turns = cycle(range(dp_ranks))  # for requests that name no attention rank
        self.sent: Counter[int] = Counter()  # requests handed to each attention rank since the start
        self.last_output = 0.0
        self.ready = asyncio.Event()

    @property
    def in_flight(self) -> int:
        return len(self._live)

    @property
    def dispatched(self) -> int:
        """How many of them the scheduler knows."""
        return sum(live.dispatched for live in self._live.values())

    @property
    def held(self) -> int:
        """Tokens of those."""
        lives = self._live.values()
        return sum(len(live.request.ids) + live.answer.completion for live in lives if live.dispatched)

    def uses(self, adapter: str) -> bool:
        """Whether a live request asked for this adapter."""
        return any(live.request.params.get("adapter") == adapter for live in self._live.values())

    async def run(self, control: Any, output: Any) -> None:
        """Reads both sockets until one ends; raises `PeerGone` then."""
        reader, self._writer = await asyncio.open_connection(sock=control)
        loop = asyncio.get_running_loop()
        ended: asyncio.Future[None] = loop.create_future()
        await loop.create_connection(lambda: Messages(self._deliver, ended), sock=output)
        async with asyncio.TaskGroup() as group:
            group.create_task(self._read_control(reader))
            group.create_task(_raise_when(ended))

    async def _read_control(self, reader: asyncio.StreamReader) -> None:
        while True:
            message = await read(reader)
            self.last_output = time.monotonic()
            match message:
                case ("ready",):
                    self.ready.set()
                case (_, number, value):
                    future = self._queries.pop(number, None)
                    if future is not None and not future.done():
                        future.set_result(value)

    def _deliver(self, batch: Iterable[tuple[Any, ...]]) -> None:
        longest = 0
        touched: dict[Sink, None] = {}
        lives = self._live
        for rid, new_ids, new_text, finish, base, logprobs in batch:
            live = lives.get(rid)
            if live is None:
                continue
            if finish is not None:
                del lives[rid]
            answer = live.answer
            sink = live.sink
            answer.take(new_ids, new_text, finish, base)
            if logprobs is not None and answer.logs is not None:
                answer.logs.take(*logprobs)
            if answer.completion > longest:
                longest = answer.completion
            sink.feed(answer)
            touched[sink] = None
        for sink in touched:
            sink.flush()
        self.last_output = time.monotonic()
        self._on_tokens(longest)

    def send(self, *messages: object) -> None:
        if self._writer is None or self._writer.is_closing():
            raise PeerGone
        self._writer.write(b"".join(map(dump, messages)))

    async def query_rank_0(self, kind: str) -> Any:
        """Asks rank 0 and waits for its answer, for as long as it takes (SGLang sets no limit either)."""
        self._last_query_id += 1
        future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self._queries[self._last_query_id] = future
        self.send((kind, self._last_query_id))
        return await future

    # -- requests -------------------------------------------------------------------------------------------

    def enter(self, requests: Iterable[Generate], sink: Sink) -> list[Live]:
        """Makes requests live, all or none; raises `Refused` when an id is live already."""
        entered: list[Live] = []
        new_requests = list(requests)
        rids: set[str] = set()
        for request in new_requests:
            if request.rid in rids and len(new_requests) > 1:
                raise Refused(f"Duplicate request IDs detected within the request: {[request.rid]}")
            if request.rid in self._live:
                raise Refused(f"Duplicate request ID detected: {request.rid}")
            rids.add(request.rid)
        for request in new_requests:
            logprobs = LogprobLists(request.logs, self.decode) if request.logs is not None else None
            live = Live(request, Answer(request.rid, self.version, logprobs, request.tail, request.receipt), sink)
            self._live[request.rid] = live
            entered.append(live)
        return entered

    def dispatch(self, *lives: Live) -> None:
        """Hands live requests to the scheduler, all in one write: a burst is there before any of it runs."""
        accepted = [live for live in lives if live.request.too_long is None]
        for live in lives:
            live.dispatched = True
        for live in accepted:
            params = live.request.params
            if params.get("dp_rank") is None:
                params["dp_rank"] = next(self._rank_turns)
            self.sent[params["dp_rank"]] += 1
        if accepted:
            self.send(
                *(("add", live.request.rid, pack_ids(live.request.ids), live.request.params) for live in accepted)
            )
        for live in lives:
            if live.request.too_long is not None:
                self.fail(live, live.request.too_long, 400)

    def fail(self, live: Live, message: str | None, status: int) -> None:
        """Ends a request that the scheduler would not take, or that never reached it."""
        self.forget(live)
        kind = "BadRequestError" if status == 400 else "InternalServerError"
        finish = {"type": "abort", "message": message, "status_code": status, "err_type": kind}
        live.answer.take([0], "", finish, (1, 0, 0, None))
        live.sink.feed(live.answer)
        live.sink.flush()

    def submit(self, request: Generate, sink: Sink) -> Live:
        """Both at once; raises `Refused`."""
        (live,) = self.enter([request], sink)
        self.dispatch(live)
        return live

    def forget(self, live: Live) -> None:
        """Its answer, if one comes, belongs to nobody."""
        self._live.pop(live.request.rid, None)

    def leave(self, lives: Iterable[Live]) -> None:
        """Ends what is left of a call whose client has gone."""
        for live in lives:
            if live.answer.finish is None:
                if not live.dispatched:
                    self._live.pop(live.request.rid, None)
                with contextlib.suppress(PeerGone):
                    self.abort(live.request.rid)

    def abort(self, rid: str) -> None:
        """Ignores an id that is not live here."""
        if rid and rid in self._live:
            self.send(("abort", rid))
        if rid:
            self.on_abort(rid)

    def abort_all(self) -> None:
        self.send(("abort", ""))
        self.on_abort("")

    def label(self, weight_version: str) -> None:
        """Gives the weights another name, in running answers as well."""
        self.version = weight_version
        for live in self._live.values():
            live.answer.label(weight_version)


async def _raise_when(ended: asyncio.Future[None]) -> None:
    await ended
    raise PeerGone
