"""The kinds of requests that a gateway knows: one like those before it is not examined again (ADR 11).

Kept true: a precedent is made of what the HTTP parser has read and the usual way has let in, and is found only for the
very bytes that spell it; no body is looked into whose head was not let in before. All of them end when workers or
keys change.
"""

from __future__ import annotations

from collections.abc import Callable

from aiohttp import web
from aiohttp.http import RawRequestMessage

from infctl_daemon.gateway.order import Order
from infctl_daemon.gateway.precedent import LARGEST, Kind, Precedent, can_be_followed, split, take_apart

KINDS = 256  # that are remembered
LET_IN_BY = web.RequestKey("keys", object)  # what `keys()` was before the gate looked: a body may come a minute later


class Precedents:
    """`workers()` and `keys()` change whenever a worker or an API key begins or ends to count."""

    def __init__(self, workers: Callable[[], object], now: Callable[[], float]) -> None:
        self.keys: Callable[[], object] = lambda: None
        self._workers = workers
        self._now = now
        self._seen: set[int] = set()  # hashes of heads: many never come again, and are not worth a precedent
        self._heads: dict[bytes, RawRequestMessage] = {}
        self._known: dict[Kind, Precedent] = {}
        self._known_of: object = None

    def find(self, data: bytes) -> tuple[RawRequestMessage, Order] | None:
        """`data` begins a request. Where it is a whole one of a known kind: how its head reads, and what it orders."""
        both = split(data) if self._heads else None
        if both is None or (head := self._heads.get(both[0])) is None:
            return None
        parts = take_apart(*both) if (self._workers(), self.keys()) == self._known_of else None
        if parts is None or (precedent := self._known.get(parts.kind)) is None:
            return None
        order = precedent.order(parts.prompt, parts.limit, self._now())
        return None if order is None else (head, order)

    def learn(self, request: web.Request, order: Order) -> None:
        """The usual way has made `order` of `request`."""
        head, body = request._message, request._read_bytes
        if body is None or len(body) > LARGEST or not can_be_followed(order) or not _is_plain(request):
            return
        lines = b"".join([b"%b: %b\r\n" % header for header in head.raw_headers])
        both = split(b"POST %b HTTP/1.1\r\n%b\r\n%b" % (head.path.encode(errors="replace"), lines, body))
        if both is None or self._is_new(both[0]):
            return
        parts = take_apart(*both)
        if parts is None or parts.prompt != order.jobs[0].asked.prompt:
            return
        if (of := (self._workers(), request.get(LET_IN_BY))) != self._known_of or len(self._known) >= KINDS:
            self._heads, self._known, self._known_of = {}, {}, of
        self._heads[both[0]] = head
        self._known[parts.kind] = Precedent(order)

    def _is_new(self, head: bytes) -> bool:
        if hash(head) in self._seen:
            return False
        if len(self._seen) >= KINDS:
            self._seen.clear()
        self._seen.add(hash(head))
        return True


def _is_plain(request: web.Request) -> bool:
    """Its bytes are all there is to it: who shows a certificate is not named in them."""
    head = request._message
    if head.version != (1, 1) or head.chunked or head.compression or head.upgrade or "expect" in head.headers:
        return False
    return not request.get_extra_info("peercert")
