"""The simulator's side of a pool's KV store. A block holds the state after its page, so wrong KV gives wrong tokens.

A load reads its files at once, and says when a store with the given read rate would have delivered them. Loads take
turns, as in SGLang's one thread for them. Writes take no simulated time.
"""

import json
import mmap
import time
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from infctl_daemon.engine.sim.ranks.sparse_blocks import STATE_BYTES, SparseBlocks
from infctl_engine import kv_blocks
from infctl_engine.cost_curve import CostCurve
from infctl_engine.kv_running import PROTECT_EVERY
from infctl_engine.kv_setup import PAGE_TOKENS
from infctl_engine.kv_tier import BlockFiles, Settings, Tier

_DISK_PAGE_BYTES = 4096  # a block up to this size has no room for a hole
_BATCH_PAGES = 128  # SGLang asks its backend for so many at a time
_LOAD_SHARE = 0.9  # of the host's buffer; the plugin cuts a longer load
_MIN_LOAD_TOKENS = 256  # tokens; SGLang computes a shorter prefix


class Loaded(NamedTuple):
    """The tokens from `start` to `end`, and the `state` after them. `ready_at` is in monotonic seconds."""

    start: int
    end: int
    state: int
    ready_at: float


class SharedKv:
    """A prefix is given as the `states` after each of its tokens, and the `space` of its cache key."""

    def __init__(
        self, config: str, prefill_cost: CostCurve, token_bytes: int, read_rate: float, host_tokens: int
    ) -> None:
        self._max_load_pages = int(_LOAD_SHARE * host_tokens) // PAGE_TOKENS
        self._block_bytes = token_bytes * PAGE_TOKENS
        self._block_seconds = self._block_bytes / read_rate
        self._read_seconds = 0.0  # simulated, of all loads so far
        self._busy_until = 0.0
        files: BlockFiles = SparseBlocks(self._block_bytes) if self._block_bytes > _DISK_PAGE_BYTES else kv_blocks
        settings = Settings(**json.loads(config)["infctl"])
        self._tier = Tier(settings, prefill_cost, files=files, load_clock=lambda: time.monotonic() + self._read_seconds)
        self._writer = ThreadPoolExecutor(1)
        self._protect_at = 0.0

    def protect(self, prompts: Iterable[tuple[Sequence[int], int]]) -> None:
        """Have these prompts evicted last. They are read in the background, and only now and then."""
        if time.monotonic() >= self._protect_at:
            self._protect_at = time.monotonic() + PROTECT_EVERY
            self._tier.protect(reversed(_pages(states, space)) for states, space in prompts)

    def load(self, states: Sequence[int], space: int, cached: int) -> Loaded | None:
        """Load what the store has of a prefix beyond its first `cached` tokens."""
        began = max(time.monotonic(), self._busy_until)
        first = cached // PAGE_TOKENS
        pages = _pages(states, space)[first : first + self._max_load_pages]
        pages = pages[: sum(self._tier.present(pages))] if len(pages) * PAGE_TOKENS >= _MIN_LOAD_TOKENS else []
        if len(pages) * PAGE_TOKENS < _MIN_LOAD_TOKENS or not (loaded := self._read(pages, first)):
            return None
        self._busy_until = began + len(loaded) * self._block_seconds
        return Loaded(first * PAGE_TOKENS, (first + len(loaded)) * PAGE_TOKENS, loaded[-1], self._busy_until)

    def _read(self, pages: Sequence[str], first: int) -> list[int]:
        """Return the state after each of the leading pages that can be loaded. They follow `first` others."""
        states: list[int] = []

        def use(_index: int, data: memoryview) -> None:
            states.append(int.from_bytes(data[-STATE_BYTES:]))
            self._read_seconds += self._block_seconds

        for at in range(0, len(pages), _BATCH_PAGES):
            batch = pages[at : at + _BATCH_PAGES]
            if self._tier.load(batch, self._block_bytes, PAGE_TOKENS, use, (first + at) * PAGE_TOKENS) < _BATCH_PAGES:
                break
        return states

    def _make_block(self, state: int) -> memoryview:
        block = memoryview(mmap.mmap(-1, self._block_bytes))  # its zeros cost nothing until they are read
        block[-STATE_BYTES:] = state.to_bytes(STATE_BYTES)
        return block

    def save(self, states: Sequence[int], space: int, known: int, rid: str) -> None:
        """Publish, in the background, the pages that end after the first `known` tokens. With a `rid`, time it."""
        first = known // PAGE_TOKENS
        pages = _pages(states, space)
        if first < len(pages):
            if rid:
                self._tier.times.prefilled(rid, pages[-1])
            self._writer.submit(self._write, pages, first, space)

    def _write(self, pages: list[str], first: int, space: int) -> None:
        """Fill a gap before the page `first` too. The plugin may need several writes for that."""
        if first and not any(self._tier.present(pages[first - 1 : first])):
            first = 0
        parent = pages[first - 1] if first else None
        self._tier.save(pages[first:], parent, PAGE_TOKENS, lambda at: self._make_block(int(pages[first + at]) ^ space))


def _pages(states: Sequence[int], space: int) -> list[str]:
    return [str(state ^ space) for state in states[PAGE_TOKENS - 1 :: PAGE_TOKENS]]
