"""KV memory: the prefix cache and the capacity used by running requests.

A prefix is cached only after it was computed here with the same adapter and cache key. Cached prefixes are evicted for
running requests, least recently used first and from their ends. Running requests never exceed the capacity.
"""

from __future__ import annotations

import zlib
from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from functools import reduce

from infctl_daemon.engine.sim.ranks.kv_events import KvEvents
from infctl_daemon.engine.sim.ranks.kv_store import SharedKv
from infctl_daemon.engine.sim.ranks.request import Request
from infctl_daemon.engine.sim.sampling.tokens import fold


class Memory:
    """`capacity` tokens in all. `origin` is the state of the empty prefix; `keep` turns the prefix cache on."""

    def __init__(
        self, capacity: int, origin: int, *, keep: bool, events: Sequence[KvEvents] = (), shared: SharedKv | None = None
    ) -> None:
        self._shared = shared
        self.events = events or [KvEvents(None)]  # by attention rank
        self._capacity = capacity
        self._origin = origin
        self._is_caching = keep
        self._cache: OrderedDict[int, int] = OrderedDict()  # the attention rank of each key

    def clear(self) -> None:
        self._cache.clear()
        for events in self.events:
            events.cleared()

    def start(self, request: Request) -> int:
        """State of the empty prefix; an adapter's name makes another model of it."""
        if request.adapter is None:
            return self._origin
        return fold(self._origin, zlib.crc32(request.adapter.encode()))

    def enter(self, request: Request) -> int:
        """Walks the prompt: sets the state after it, and how much of it was cached; returns what must be computed."""
        if request.out:
            return self._enter_again(request)
        logprob_request = request.logprob_request
        max_cached = len(request.ids) - 1
        if logprob_request is not None and logprob_request.start >= 0:
            max_cached = min(max_cached, logprob_request.start)
        state = self.start(request)
        cached = 0
        is_matching = self._is_caching
        cache = self._cache
        space = request.space
        for position, token in enumerate(request.ids):
            state = fold(state, token)
            if is_matching and position < max_cached and state ^ space in cache:
                cached = position + 1
            else:
                is_matching = False
        if self._shared and (loaded := self._shared.load(self._keys(request, request.ids[:max_cached]), cached)):
            cached, state = loaded
            state = reduce(fold, request.ids[cached:], state)
        request.state = state
        request.cached = cached
        return len(request.ids) - cached

    def _enter_again(self, request: Request) -> int:
        """A retracted one: its state stands, its prompt and output are computed again."""
        state = self.start(request)
        cached = 0
        for token in (*request.ids, *request.out):
            state = fold(state, token)
            if not self._is_caching or state ^ request.space not in self._cache:
                break
            cached += 1
        return request.held_tokens - cached

    def remember(self, request: Request) -> None:
        """Keeps what was computed for a request so far."""
        if not self._is_caching or not request.cacheable:
            return
        cache = self._cache
        ids = (*request.ids, *request.out)[: request.held_tokens - request.to_prefill]
        keys = self._keys(request, ids)
        known = bisect_left(keys, True, key=lambda key: key not in cache)
        for key in reversed(keys):
            cache[key] = request.dp_rank
            cache.move_to_end(key)
        if known < len(keys):
            parent = keys[known - 1] if known else None
            self.events[request.dp_rank].stored(keys[known:], parent, ids[known:], request.adapter, request.cache_salt)
            if self._shared:
                self._shared.save(keys, request.space, known, "" if request.out or request.to_prefill else request.rid)

    def protect(self, running: Sequence[Request]) -> None:
        """Have the shared store evict these requests' prompts last."""
        if self._shared and running:
            self._shared.protect(self._keys(request, request.ids) for request in tuple(running))

    def _keys(self, request: Request, ids: Iterable[int]) -> list[int]:
        state = self.start(request)
        space = request.space
        return [(state := fold(state, token)) ^ space for token in ids]

    def used(self, running: Iterable[Request]) -> int:
        return sum(request.held_tokens for request in running)

    def fits(self, tokens: int) -> bool:
        """Whether running requests may hold so many tokens; kept prefixes give way."""
        return tokens <= self._capacity

    def trim(self, used: int) -> None:
        """Evict prefixes until they fit beside `used` tokens that are not among them."""
        cache = self._cache
        evicted = [cache.popitem(last=False) for _ in range(min(len(cache), len(cache) + used - self._capacity))]
        for rank, events in enumerate(self.events):
            if keys := [key for key, owner in evicted if owner == rank]:
                events.removed(keys)


def to_retract(running: list[Request], new_tokens: int, memory: Memory) -> list[Request]:
    """Choose whom to retract so that `new_tokens` more of each fit: the shortest outputs first, never the last."""
    order = sorted(running, key=lambda r: (len(r.out), -len(r.ids)), reverse=True)
    retracted: list[Request] = []
    needed_tokens = memory.used(order) + new_tokens * len(order)
    while len(order) > 1 and not memory.fits(needed_tokens):
        request = order.pop()
        needed_tokens -= request.held_tokens + new_tokens
        retracted.append(request)
    return retracted
