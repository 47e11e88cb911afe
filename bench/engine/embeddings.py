"""Measures embedding throughput through `infctl serve` against plain SGLang. The target is a ratio of 0.95.

`python -m bench.run embeddings` (needs `make sglang`, and downloads all-MiniLM-L6-v2)

Two engines with the same flags take turns at the same requests, of one text and of 32, from up to 16 clients.
"""

import asyncio
import sys
import tempfile
import time
from pathlib import Path
from statistics import median
from typing import Any

import aiohttp

from bench.harness.report import make_report
from tests.support.engines.embedding_models import EMBEDDING_MODEL, download, run_plain, run_served

TARGET = 0.95
CLIENTS = 16
TEXT = "A passage of a document, about as long as a paragraph that is indexed for search. " * 3


async def run(args: list[str], *, quick: bool) -> dict[str, Any]:
    model_path = download(EMBEDDING_MODEL)
    results = {}
    ratios = {}
    with (
        tempfile.TemporaryDirectory(prefix="infctl-bench-") as folder,
        run_plain(Path(folder), model_path, "--is-embedding") as direct_url,
        run_served(Path(folder), model_path, "--is-embedding") as home,
    ):
        urls = {"direct": direct_url, "infctl": home.url}
        for batch_size in (1, 32):
            rates: dict[str, list[float]] = {name: [] for name in urls}
            for turn in range(1 if quick else 5):
                for name in sorted(urls, reverse=turn % 2 == 1):
                    rates[name].append(await _measure_rate(urls[name], batch_size, texts=32 if quick else 128))
            ratio = median(served / direct for served, direct in zip(rates["infctl"], rates["direct"], strict=True))
            medians = {f"{name}_texts_per_s": round(median(values), 1) for name, values in rates.items()}
            results[f"batch_{batch_size}"] = {**medians, "met": ratio >= TARGET, "rounds": rates}
            ratios[f"batch_{batch_size}"] = round(ratio, 3)
            print(f"batches of {batch_size}: {ratio:.3f} x", file=sys.stderr)
    return make_report(results, ["infctl", "sglang"], ratios)


async def _measure_rate(url: str, batch_size: int, *, texts: int) -> float:
    """Return texts per second."""
    starts = iter(range(0, texts, batch_size))

    async def send(http: aiohttp.ClientSession) -> None:
        for start in starts:
            body = {"input": [f"{number}. {TEXT}" for number in range(start, start + batch_size)]}
            async with http.post(f"{url}/v1/embeddings", json=body, raise_for_status=True) as response:
                await response.read()

    async with aiohttp.ClientSession() as http:
        began = time.perf_counter()
        await asyncio.gather(*(send(http) for _ in range(CLIENTS)))
        return texts / (time.perf_counter() - began)
