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
    """`keys` always name a prefix's positions, one per token."""

    def __init__(self, config: str, prefill_rate: float) -> None:
        self._tier = Tier(Settings(**json.loads(config)["infctl"]), lambda: prefill_rate)
        self._writer = ThreadPoolExecutor(1)
        self._protect_at = 0.0

    def protect(self, prompts: Iterable[Sequence[int]]) -> None:
        """Have the prompts with these keys evicted last. They are read in the background, and only now and then."""
        if time.monotonic() >= self._protect_at:
            self._protect_at = time.monotonic() + PROTECT_EVERY
            self._tier.protect(reversed(_pages(keys)) for keys in prompts)

    def load(self, keys: Sequence[int], cached: int) -> tuple[int, int] | None:
        """Return the length and state of a prefix longer than `cached`, if the store has one."""
        first = cached // PAGE_TOKENS
        pages = _pages(keys)[first:]
        pages = pages[: sum(self._tier.present(pages))] if len(pages) * PAGE_TOKENS >= _MIN_LOAD_TOKENS else []
        states: list[int] = []
        if len(pages) * PAGE_TOKENS >= _MIN_LOAD_TOKENS:
            self._tier.load(pages, _BLOCK_BYTES, PAGE_TOKENS, lambda _, data: states.append(int.from_bytes(data[-8:])))
        return ((first + len(states)) * PAGE_TOKENS, states[-1]) if states else None

    def save(self, keys: Sequence[int], space: int, known: int, rid: str) -> None:
        """Publish, in the background, the pages that end after the first `known` tokens. With a `rid`, time it."""
        first = known // PAGE_TOKENS
        pages = _pages(keys)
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


def _pages(keys: Sequence[int]) -> list[str]:
    return [str(key) for key in keys[PAGE_TOKENS - 1 :: PAGE_TOKENS]]
