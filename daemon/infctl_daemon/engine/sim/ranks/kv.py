"""The KV memory of one attention rank: the prefix cache and the capacity used by running requests.

A prefix is cached only after it was computed here with the same adapter and cache key. As in SGLang, requests that
share a cached prefix hold it once. Other prefixes are evicted for them. Running requests never exceed the capacity.

The host tier holds a copy of what the device has, as with SGLang's default policy. One that is written back is simply
that much larger. A prefix goes to the shared store as soon as it is computed.
"""

import time
import zlib
from array import array
from functools import reduce
from itertools import accumulate, islice
from weakref import WeakKeyDictionary

from infctl_daemon.engine.sim.ipc import ID_BYTES, unpack_ids
from infctl_daemon.engine.sim.ranks.kv_events import DEVICE, HOST, KvEvents
from infctl_daemon.engine.sim.ranks.kv_store import Loaded, SharedKv
from infctl_daemon.engine.sim.ranks.radix import Node, RadixTree, Space
from infctl_daemon.engine.sim.ranks.request import Request
from infctl_daemon.engine.sim.sampling.tokens import fold


class _Cache:
    """The prefixes in one medium. `holds` has the last node of the prefix that each request has locked."""

    def __init__(self, medium: str, events: KvEvents) -> None:
        self._medium = medium
        self._events = events
        self.tree = RadixTree()
        self.holds: dict[Request, Node] = {}

    def hold(self, request: Request, space: Space, ids: bytes) -> Node:
        """Move the request's lock to the longest cached prefix of `ids`."""
        last = self.tree.lock(space, ids)
        if request in self.holds:
            self.tree.unlock(self.holds[request])
        self.holds[request] = last
        return last

    def insert(self, request: Request, space: Space, ids: bytes, states: array[int]) -> int:
        """Cache and hold all of `ids`, and return how many of them were there already."""
        last = self.hold(request, space, ids)
        known = last.end
        if new_ids := ids[known * ID_BYTES :]:
            node = self.holds[request] = self.tree.extend(last, space, new_ids, states[known : len(ids) // ID_BYTES])
            keys = [state ^ request.space for state in node.states]
            parent = last.states[-1] ^ request.space if known else None
            tokens = list(unpack_ids(new_ids))
            self._events.stored(self._medium, keys, parent, tokens, request.adapter, request.cache_salt)
        return known

    def evict(self, keep: int) -> None:
        if keys := self.tree.evict(keep):
            self._events.removed(self._medium, keys)


class Memory:
    """`capacity` tokens on the device. `origin` is the state of the empty prefix; `keep` turns the prefix cache on."""

    def __init__(
        self,
        capacity: int,
        origin: int,
        *,
        keep: bool,
        host_capacity: int = 0,
        events: KvEvents | None = None,
        shared: SharedKv | None = None,
    ) -> None:
        self._shared = shared
        self.events = events or KvEvents(None)
        self._capacity = capacity
        self._host_capacity = host_capacity
        self._origin = origin
        self._is_caching = keep
        self._device = _Cache(DEVICE, self.events)
        self._host = _Cache(HOST, self.events)
        self._caches = [self._device, self._host] if host_capacity else [self._device]
        # Weak, because a request may be aborted while it waits.
        self._states: WeakKeyDictionary[Request, array[int]] = WeakKeyDictionary()  # after each of its tokens
        self._loads: WeakKeyDictionary[Request, Loaded] = WeakKeyDictionary()
        self.copied = 0  # tokens from the host to the device, since the start

    def clear(self) -> None:
        """Empty the caches, which no request may hold."""
        for cache in self._caches:
            cache.tree = RadixTree()
        self.events.cleared()

    def start(self, request: Request) -> int:
        """State of the empty prefix; an adapter's name makes another model of it."""
        if request.adapter is None:
            return self._origin
        return fold(self._origin, zlib.crc32(request.adapter.encode()))

    def _space(self, request: Request) -> Space:
        return self.start(request), request.space

    def count_needed(self, request: Request) -> int:
        """Count the tokens that a waiting request would add to `used`: those that no other request holds."""
        last, length = self._device.tree.match(self._space(request), request.pack())
        locked = next((node.end for node in last.path() if node.locks), 0)
        return request.held_tokens - min(length, locked, request.max_cached)

    def prefetch(self, request: Request) -> None:
        """Begin to load from the shared store what no tier has of a new request's prompt."""
        if self._shared:
            states = self._compute_states(request)[: request.max_cached]
            _, cached = self._match(request)
            if loaded := self._shared.load(states, request.store_space, cached):
                self._loads[request] = loaded

    def is_loading(self, request: Request) -> bool:
        return request in self._loads and time.monotonic() < self._loads[request].ready_at

    def count_cached(self, request: Request) -> int:
        """Count the leading tokens of a waiting request that any tier has, or that the store has delivered."""
        _, in_memory = self._match(request)
        loaded = self._loads.get(request)
        return loaded.end if loaded and loaded.start <= in_memory < loaded.end else in_memory

    def enter(self, request: Request) -> int:
        """Hold memory until `release`, set the state after the prompt, and return how many tokens must be computed."""
        states = self._compute_states(request)
        ids = request.pack()[: request.max_cached * ID_BYTES]
        lengths = [cache.hold(request, self._space(request), ids).end for cache in self._caches]
        on_device = lengths[0]
        cached = in_memory = max(lengths)
        if not request.out:  # or else it was retracted, and its state and its report stand
            del states[request.held_tokens :]  # a slice may have been cut
            request.state = states[-1]
            loaded = self._loads.pop(request, None)
            if loaded and loaded.start <= in_memory < loaded.end:
                cached = loaded.end
                request.state = reduce(fold, request.ids[cached:], loaded.state)
            details: dict[str, int | str] = {"device": on_device, "host": in_memory - on_device}
            if self._shared:
                details |= {"storage": cached - in_memory, "storage_backend": "Backend"}  # the class in `kv_backend`
            request.cached = cached
            request.cached_details = details if cached else None
        if cached > on_device:
            self.copied += cached - on_device
            self._insert(request, cached)
        return request.held_tokens - cached

    def _match(self, request: Request) -> tuple[Node, int]:
        """Return the last node and the length of the request's longest prefix in any tier."""
        matches = (cache.tree.match(self._space(request), request.pack()) for cache in self._caches)
        return max(matches, key=lambda match: match[1])

    def _compute_states(self, request: Request) -> array[int]:
        """Return the state after each of its tokens. A token is hashed once, and not at all if it is cached."""
        states = self._states.setdefault(request, array("Q"))
        if not states:
            last, length = self._match(request)
            for node in reversed(list(last.path())):
                states += node.states
            del states[length:]
        if len(states) < request.held_tokens:
            state = states[-1] if states else self.start(request)
            states.extend(islice(accumulate(unpack_ids(request.pack())[len(states) :], fold, initial=state), 1, None))
        return states

    def _insert(self, request: Request, tokens: int) -> int:
        """Cache the request's first `tokens` in every tier, and return how many of them one had already."""
        ids = request.pack()[: tokens * ID_BYTES]
        states = self._compute_states(request)
        return max(cache.insert(request, self._space(request), ids, states) for cache in self._caches)

    def remember(self, request: Request) -> None:
        """Keeps what was computed for a request so far."""
        if not self._is_caching or not request.cacheable:
            return
        computed = request.held_tokens - request.to_prefill
        known = self._insert(request, computed)
        if self._shared and known < computed:
            rid = "" if request.out or request.to_prefill else request.rid
            self._shared.save(self._states[request][:computed], request.store_space, known, rid)

    def release(self, request: Request) -> None:
        """Free what only this request holds. What was remembered of it stays until it is evicted."""
        for cache in self._caches:
            cache.tree.unlock(cache.holds.pop(request))

    def protect(self) -> None:
        """Have the shared store evict the prompts of running requests last."""
        if self._shared and (requests := tuple(self._device.holds)):
            self._shared.protect(
                (self._states[request][: len(request.ids)], request.store_space) for request in requests
            )

    @property
    def used(self) -> int:
        """The tokens that requests hold on the device, including those that they have yet to prefill."""
        device = self._device
        return device.tree.locked + sum(request.held_tokens - node.end for request, node in device.holds.items())

    def fits(self, tokens: int) -> bool:
        """Whether running requests may hold so many more tokens; kept prefixes give way."""
        return self.used + tokens <= self._capacity

    def trim(self, used: int) -> None:
        """Evict prefixes that no request holds, until they fit beside `used` tokens."""
        self._device.evict(self._capacity - used + self._device.tree.locked)
        self._host.evict(self._host_capacity)
