"""A request like one before it is sent to a worker the moment it is read, and served while that takes it in (ADR 11).

Kept true: a head start decides nothing. The request goes its usual way all the same; only where that comes to the same
job, by the next turn of the loop, does its stream take over what was sent. Otherwise that is recalled, its id is never
used again, and its precedent is forgotten. No client hears of it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING

import msgspec
import structlog
from aiohttp import web

from infctl.domain.admission import Priority
from infctl.domain.ids import FIRST, engine_rid
from infctl.domain.model import Endpoint
from infctl.domain.routing import NoRoute, choose
from infctl_daemon.gateway.admission import Place
from infctl_daemon.gateway.asked import Job
from infctl_daemon.gateway.caller import Caller
from infctl_daemon.gateway.engine_request import address, request_head
from infctl_daemon.gateway.precedent import Kind, Parts, Precedent, precedent_of, split, take_apart

if TYPE_CHECKING:
    from infctl_daemon.gateway.core import Core
    from infctl_daemon.gateway.serve import Served

KINDS = 256  # that are remembered
log = structlog.get_logger()


class _Known(msgspec.Struct, frozen=True):
    """A precedent, and who may work for it."""

    precedent: Precedent
    place: Place
    priority: Priority
    able: list[Endpoint]


class HeadStart(msgspec.Struct):
    """The first attempt of a `stream` that is not there yet. Nobody reads `transport` until it is `taken`."""

    stream: str
    worker: Endpoint
    transport: asyncio.Transport
    ids: list[int]
    limit: int
    known: _Known
    taken: bool = False

    def take(self) -> asyncio.Transport:
        """From now on it is the stream's to read, and to end."""
        self.taken = True
        return self.transport


class _Read(msgspec.Struct):
    """The request that is on its way from `connection` to its handler."""

    connection: object
    data: bytes
    head: bytes
    body: bytes
    parts: Parts | None = None
    sent: HeadStart | None = None

    def is_all_of(self, request: web.Request) -> bool:
        """Not so where its head began in an earlier piece, which may have had the key."""
        if request.protocol is not self.connection:
            return False
        return self.data.partition(b"\r\n\r\n")[0].count(b"\n") == len(request.raw_headers)


class HeadStarts:
    """One at a time, as it counts in no worker's load. `keys()` changes whenever an API key begins or ends to count."""

    def __init__(self, core: Core) -> None:
        self.keys: Callable[[], object] = lambda: None
        self._core = core
        self._known: dict[Kind, _Known] = {}
        self._heads: set[bytes] = set()  # of those kinds: no body is looked into whose head was not let in before
        self._known_of: object = None
        self._read: _Read | None = None

    def give(self, connection: object, data: bytes) -> Callable[[], None] | None:
        """`data` came on a connection that was idle. What is returned is to be called once its handler has begun."""
        if self._known and self._core.spares.empty:
            return None  # as in a burst, where the look would only hold up the next one
        if self._read is not None or (both := split(data)) is None:
            return None
        read = self._read = _Read(connection, data, *both)
        try:
            precedents = self._precedents()
            parts = read.parts = take_apart(*both) if read.head in self._heads else None
            if parts is not None and (known := precedents.get(parts.kind)) is not None:
                read.sent = self._send(known, parts)
        except Exception:
            log.exception("head_start.failed")  # it is served without one
        return self._settle

    def ids_of(self, texts: list[str], served: Served) -> list[list[int]]:
        """Those of a prompt that was encoded for its head start; else none."""
        read = self._read
        if read is None or read.sent is None or read.parts is None or texts != [read.parts.prompt]:
            return []
        return [read.sent.ids] if read.sent.known.precedent.tokenizer is served.tokenizer else []

    def confirm(self, request: web.Request, caller: Caller, job: Job, served: Served) -> HeadStart | None:
        """The usual way has made `job` of a request for one answer: a precedent from now on. Returns its head start
        where that was right; then the job finds room, and must be dispatched before any wait.
        """
        read = self._read
        if read is None or not read.is_all_of(request) or not _is_plain(caller) or self._core.traces is not None:
            return None
        read.connection = None  # a request that follows on it is another one
        parts = read.parts or take_apart(read.head, read.body)
        if parts is None or parts.prompt != job.asked.prompt:
            return None
        precedent = precedent_of(job, served.record, served.tokenizer, names_limit=parts.limit is not None)
        if precedent is None:
            return None
        before, sent = self._precedents().get(parts.kind), read.sent
        if before is None or (before.precedent, before.priority) != (precedent, caller.wishes.priority):
            self._learn(parts.kind, precedent, caller.wishes.priority)
            return None
        if sent is None or sent.known is not before or (sent.ids, sent.limit) != (job.prompt_ids, job.sampling.max_new):
            return None
        full = self._core.fleet.crowd.load.get(sent.worker.launch, 0) >= sent.worker.capacity
        return None if full or sent.transport.is_closing() or not self._has_room(before) else sent

    def _precedents(self) -> dict[Kind, _Known]:
        """They hold for as long as workers and keys stay as they are."""
        if (now := (self._core.fleet.roster(), self.keys())) != self._known_of or len(self._heads) > KINDS:
            self._known, self._heads, self._known_of = {}, set(), now
        return self._known

    def _learn(self, kind: Kind, precedent: Precedent, priority: Priority) -> None:
        roster = self._core.fleet.roster()
        able = roster.serving(precedent.model)
        if roster.whole and not isinstance(able, NoRoute):
            self._known[kind] = _Known(precedent, Place(precedent.model), priority, able)
            self._heads.add(kind[0])
            if len(self._known) > KINDS:
                del self._known[next(iter(self._known))]

    def _has_room(self, known: _Known) -> bool:
        return not self._core.leaving and self._core.admission.at_once(known.place, known.able, known.priority, 1)

    def _send(self, known: _Known, parts: Parts) -> HeadStart | None:
        core, fleet = self._core, self._core.fleet
        if not self._has_room(known):
            return None
        worker = choose(known.able, fleet.crowd.load, silent=fleet.silent, soon=fleet.crowd.soon)
        if isinstance(worker, NoRoute) or core.tls_for(worker.url):
            return None
        host, port = at = address(worker.url)
        covered = known.precedent.covers(parts.prompt, parts.limit) if core.spares.has(at) else None
        if covered is None or (transport := core.spares.take(at)) is None:
            return None
        stream = core.new_stream_id()
        body = known.precedent.body(engine_rid(stream, FIRST, core.incarnation), *covered)
        transport.write(request_head(f"{host}:{port}", "/generate", fleet.api_key(worker.launch), len(body)) + body)
        return HeadStart(stream, worker, transport, *covered, known)

    def _settle(self) -> None:
        read, self._read = self._read, None
        if read is None or read.parts is None or (sent := read.sent) is None:
            return
        core = self._core
        core.counters["head_starts_taken" if sent.taken else "head_starts_recalled"] += 1
        if not sent.taken:
            self._known.pop(read.parts.kind, None)
            sent.transport.abort()
            core.engines.abort(sent.worker.launch, engine_rid(sent.stream, FIRST, core.incarnation), lambda: None)


def _is_plain(caller: Caller) -> bool:
    """Nothing is to be asked of the store or taken from a limit before a worker hears of it, and any worker will do."""
    wishes, limits = caller.wishes, caller.allowance.limits
    limited = limits.requests_per_minute or limits.tokens_per_minute or limits.concurrent
    return not (limited or wishes.key or wishes.deadline or caller.pin or caller.trace)
