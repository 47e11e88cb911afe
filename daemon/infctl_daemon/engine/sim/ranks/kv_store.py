"""The simulator's side of a pool's KV store. A block holds the state after its page, so wrong KV gives wrong tokens."""

from __future__ import annotations

import json
import time
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor

from infctl_daemon.engine.kv_store import PAGE_TOKENS
from infctl_engine.kv_running import PROTECT_EVERY
from infctl_engine.kv_tier import Settings, Tier

_BLOCK_BYTES = 4096
_MIN_LOAD_TOKENS = 256  # tokens; SGLang computes a shorter prefix


class SharedKv:
    """A prefix is given as the `states` after each of its tokens, and the `space` of its cache key."""

    def __init__(self, config: str, prefill_rate: float) -> None:
        self._tier = Tier(Settings(**json.loads(config)["infctl"]), lambda: prefill_rate)
        self._writer = ThreadPoolExecutor(1)
        self._protect_at = 0.0

    def protect(self, prompts: Iterable[tuple[Sequence[int], int]]) -> None:
        """Have these prompts evicted last. They are read in the background, and only now and then."""
        if time.monotonic() >= self._protect_at:
            self._protect_at = time.monotonic() + PROTECT_EVERY
            self._tier.protect(reversed(_pages(states, space)) for states, space in prompts)

    def load(self, states: Sequence[int], space: int, cached: int) -> tuple[int, int] | None:
        """Return the length and state of a prefix longer than `cached`, if the store has one."""
        first = cached // PAGE_TOKENS
        pages = _pages(states, space)[first:]
        pages = pages[: sum(self._tier.present(pages))] if len(pages) * PAGE_TOKENS >= _MIN_LOAD_TOKENS else []
        loaded: list[int] = []
        if len(pages) * PAGE_TOKENS >= _MIN_LOAD_TOKENS:
            self._tier.load(pages, _BLOCK_BYTES, PAGE_TOKENS, lambda _, data: loaded.append(int.from_bytes(data[-8:])))
        return ((first + len(loaded)) * PAGE_TOKENS, loaded[-1]) if loaded else None

    def save(self, states: Sequence[int], space: int, known: int, rid: str) -> None:
        """Publish, in the background, the pages that end after the first `known` tokens. With a `rid`, time it."""
        first = known // PAGE_TOKENS
        pages = _pages(states, space)
        new_pages = pages[first:]
        parent = pages[first - 1] if first else None
        if new_pages:
            if rid:
                self._tier.times.prefilled(rid, new_pages[-1])
            self._writer.submit(
                self._tier.save,
                new_pages,
                parent,
                PAGE_TOKENS,
                lambda at: memoryview((int(new_pages[at]) ^ space).to_bytes(_BLOCK_BYTES)),
            )


def _pages(states: Sequence[int], space: int) -> list[str]:
    return [str(state ^ space) for state in states[PAGE_TOKENS - 1 :: PAGE_TOKENS]]
