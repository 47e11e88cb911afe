"""Measures how fast one rank reads and verifies blocks of the KV store, from the page cache.

`python -m bench.run kv_read`

Each round loads SGLang's batch of 128 blocks of 4.5 MB, which is 64 tokens of DeepSeek-V3, for an engine that prefills
30,000 tokens a second. The target is 2 GB per CPU second. `with_copy` adds a copy, like that into SGLang's host memory.
"""

import ctypes
import os
import tempfile
import time
from collections.abc import Callable
from statistics import median
from typing import Any

from bench.harness.report import make_report
from infctl_engine.cost_curve import CostCurve
from infctl_engine.kv_tier import Settings, Tier

BLOCK_BYTES = 4_500_000
BLOCK_TOKENS = 64
PREFILL_RATE = 30_000.0


async def run(args: list[str], *, quick: bool) -> dict[str, Any]:
    keys = [str(number) for number in range(4 if quick else 128)]
    block = memoryview(os.urandom(BLOCK_BYTES))
    pages = [ctypes.create_string_buffer(bytes(block)) for _ in keys]

    def copy_page(index: int, data: memoryview) -> None:
        source = ctypes.byref(ctypes.c_char.from_buffer(data))
        ctypes.memmove(pages[index], source, BLOCK_BYTES)  # without the GIL, as in torch

    with tempfile.TemporaryDirectory(prefix="infctl-bench-") as folder:
        settings = Settings(folder, "0" * 32, "bench", size=2**40, timeout=1.0)
        assert Tier(settings, CostCurve()).save(keys, None, BLOCK_TOKENS, lambda _: block) == len(keys)
        results = {"read": _measure(settings, keys, lambda *_: None), "with_copy": _measure(settings, keys, copy_page)}
    return make_report(results, ["infctl"])


def _measure(settings: Settings, keys: list[str], use: Callable[[int, memoryview], None]) -> dict[str, float]:
    byte_rates = []
    token_rates = []
    given_up = 0
    for _ in range(9):
        prefill_cost = CostCurve()
        prefill_cost.add(PREFILL_RATE, depth=0, seconds=1)
        tier = Tier(settings, prefill_cost)
        cpu_before = time.process_time()
        began = time.monotonic()
        loaded = tier.load(keys, BLOCK_BYTES, BLOCK_TOKENS, use)
        byte_rates.append(loaded * BLOCK_BYTES / (time.process_time() - cpu_before))
        token_rates.append(loaded * BLOCK_TOKENS / (time.monotonic() - began))
        given_up += tier.counts["slow"]
    return {
        "gb_per_cpu_second": round(median(byte_rates) / 1e9, 2),
        "tokens_per_second": round(median(token_rates)),
        "rounds_given_up": given_up,
    }
