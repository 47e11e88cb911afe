"""The KV memory of one attention rank: the prefix cache and the capacity used by running requests.

A prefix is cached only after it was computed here with the same adapter and cache key. As in SGLang, requests that
share a cached prefix hold it once. Other prefixes are evicted for them. Running requests never exceed the capacity.
"""

from __future__ import annotations

import zlib
from array import array
from dataclasses import dataclass
from functools import reduce
from itertools import accumulate, islice

from infctl_daemon.engine.sim.ipc import ID_BYTES, unpack_ids
from infctl_daemon.engine.sim.ranks.kv_events import KvEvents
from infctl_daemon.engine.sim.ranks.kv_store import SharedKv
from infctl_daemon.engine.sim.ranks.radix import Node, RadixTree, Space
from infctl_daemon.engine.sim.ranks.request import Request
from infctl_daemon.engine.sim.sampling.tokens import fold


@dataclass(slots=True)
class _Hold:
    """The last `node` of the prefix that a request has locked, and the `states` after each of its tokens."""

    node: Node
    states: array[int]


class Memory:
    """`capacity` tokens in all. `origin` is the state of the empty prefix; `keep` turns the prefix cache on."""

    def __init__(
        self, capacity: int, origin: int, *, keep: bool, events: KvEvents | None = None, shared: SharedKv | None = None
    ) -> None:
        self._shared = shared
        self.events = events or KvEvents(None)
        self._capacity = capacity
        self._origin = origin
        self._is_caching = keep
        self._tree = RadixTree()
        self._holds: dict[Request, _Hold] = {}

    def clear(self) -> None:
        """Empty the cache, which no request may hold."""
        self._tree = RadixTree()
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
        last, length = self._tree.match(self._space(request), request.pack())
        locked = next((node.end for node in last.path() if node.locks), 0)
        return request.held_tokens - min(length, locked, request.max_cached)

    def enter(self, request: Request) -> int:
        """Hold memory until `release`, set the state after the prompt, and return how many tokens must be computed."""
        last = self._tree.lock(self._space(request), request.pack()[: request.max_cached * ID_BYTES])
        states = array("Q")
        for node in reversed(list(last.path())):
            states += node.states
        self._holds[request] = _Hold(last, states)
        self._extend_states(request, request.pack())
        if request.out:  # it was retracted, and its state stands
            return request.held_tokens - last.end
        request.state = states[-1]
        request.cached = last.end
        if self._shared and (loaded := self._shared.load(states[: request.max_cached], request.space, last.end)):
            request.cached, state = loaded
            request.state = reduce(fold, request.ids[request.cached :], state)
        return len(request.ids) - request.cached

    def _extend_states(self, request: Request, ids: bytes) -> None:
        states = self._holds[request].states
        state = states[-1] if states else self.start(request)
        states.extend(islice(accumulate(unpack_ids(ids)[len(states) :], fold, initial=state), 1, None))

    def remember(self, request: Request) -> None:
        """Keeps what was computed for a request so far."""
        if not self._is_caching or not request.cacheable:
            return
        computed = request.held_tokens - request.to_prefill
        ids = request.pack()[: computed * ID_BYTES]
        hold = self._holds[request]
        last = self._tree.lock(self._space(request), ids)
        self._tree.unlock(hold.node)
        hold.node = last
        known = last.end
        if known == computed:
            return
        self._extend_states(request, ids)
        new_ids = ids[known * ID_BYTES :]
        hold.node = self._tree.extend(last, self._space(request), new_ids, hold.states[known:computed])
        keys = [state ^ request.space for state in hold.node.states]
        parent = last.states[-1] ^ request.space if known else None
        self.events.stored(keys, parent, list(unpack_ids(new_ids)), request.adapter, request.cache_salt)
        if self._shared:
            rid = "" if request.out or request.to_prefill else request.rid
            self._shared.save(hold.states[:computed], request.space, known, rid)

    def release(self, request: Request) -> None:
        """Free what only this request holds. What was remembered of it stays until it is evicted."""
        self._tree.unlock(self._holds.pop(request).node)

    def protect(self) -> None:
        """Have the shared store evict the prompts of running requests last."""
        if self._shared and self._holds:
            holds = tuple(self._holds.items())
            self._shared.protect((hold.states[: len(request.ids)], request.space) for request, hold in holds)

    @property
    def used(self) -> int:
        """The tokens that requests hold, including those that they have yet to prefill."""
        return self._tree.locked + sum(request.held_tokens - hold.node.end for request, hold in self._holds.items())

    def fits(self, tokens: int) -> bool:
        """Whether running requests may hold so many more tokens; kept prefixes give way."""
        return self.used + tokens <= self._capacity

    def trim(self, used: int) -> None:
        """Evict prefixes that no request holds, until they fit beside `used` tokens."""
        if keys := self._tree.evict(self._capacity - used + self._tree.locked):
            self.events.removed(keys)
