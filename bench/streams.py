"""Measures one gateway's memory and CPU per stream with thousands of open streams.

`python -m bench.run streams [--streams N] [--every TOKENS] [--prompt TOKENS]`

Each stream gets one token per second, so that a small machine can sustain the load. `--every` sets the tokens per frame
(SGLang's `--stream-interval`). A stream needs two file descriptors in the gateway; if the limit is too low, some
requests ask for two choices and so share a client connection. `cpu` is the share of one core during steady streaming.
"""

from __future__ import annotations

import asyncio
import json
import resource
import sys
import tempfile
from pathlib import Path
from typing import Any

import psutil

from bench.bulk_clients import BulkClients
from bench.long_timeouts import tolerant_cluster
from bench.report import make_report
from tests.support.clusters.cluster import Cluster

SPARE = 150  # file descriptors that a gateway needs besides those of its streams
SECONDS = 20.0
SPECS = """\
{{apiVersion: infctl/v1, kind: Pool, metadata: {{name: tiny}}, spec: {{model: tiny, canary: {{tokens: 1}}}}}}
---
apiVersion: infctl/v1
kind: Group
metadata: {{name: a}}
spec:
  {{pool: tiny, node: n1, engine: sim, modelPath: {model}, maxRunning: {running}, maxQueued: {streams}, engineArgs: [
    --sim-decode-seconds=1, --stream-interval={every}, --sim-first-token-seconds=0.01, --sim-prefill-rate=1e7,
    --max-total-tokens=1000000000, --chunked-prefill-size=1000000]}}
"""


async def run(args: list[str], *, quick: bool) -> dict[str, Any]:
    most = int(_given(args, "--streams", "200" if quick else "10000"))
    every = _given(args, "--every", "1")
    prompt = _given(args, "--prompt", "64")
    results: dict[str, Any] = {}
    with tempfile.TemporaryDirectory(prefix="infctl-bench-") as folder:
        async with tolerant_cluster(Path(folder)) as cluster:
            await _serve(cluster, most, every)
            twice = max(0, 2 * most + SPARE - resource.getrlimit(resource.RLIMIT_NOFILE)[1])
            crowd = await BulkClients.start(cluster.url, prompt=prompt, twice=twice)
            try:
                results["idle"] = {"rss_mb": _rss(cluster)}
                for streams in (most // 10, most // 2, most):
                    seconds = 2.0 if quick else SECONDS
                    found = await _at(cluster, crowd, streams, streams - twice, results["idle"]["rss_mb"], seconds)
                    results[f"streams.{streams}"] = found
                    sys.stderr.write(f"{streams}: {json.dumps(found)}\n")
            finally:
                await crowd.close()
    return make_report(results, ["infctl"])


async def _serve(cluster: Cluster, streams: int, every: str) -> None:
    """Start the group with a one-token canary; at this token rate the default of eight would time out."""
    specs = cluster.folder / "specs.yaml"
    model = cluster.folder / "model"
    specs.write_text(SPECS.format(model=model, running=streams * 5 // 4, streams=streams, every=every))
    code, _, why = await cluster.cli("apply", "-f", str(specs))
    assert code == 0, why
    await cluster.ready("a", timeout=60)


async def _at(
    cluster: Cluster, crowd: BulkClients, streams: int, connections: int, idle: float, seconds: float
) -> dict[str, Any]:
    gateway = psutil.Process(cluster.processes["gateway"].pid)
    opened = await crowd.ask(f"open {connections}")
    before = await crowd.ask("look")
    began = gateway.cpu_times()
    await asyncio.sleep(seconds)
    after = await crowd.ask("look")
    ended = gateway.cpu_times()
    spent = ended.user + ended.system - began.user - began.system
    tokens = after["tokens"] - before["tokens"]
    status: Any = await cluster.get(cluster.admin + "/v1/status")
    rss = _rss(cluster)
    return {
        "open": status["streams"],
        "lost": opened["lost"],
        "why_lost": opened["last_words"][-200:],
        "rss_mb": rss,
        "kb_per_stream": round((rss - idle) * 1000 / streams, 1),
        "tokens_per_s": round(tokens / (after["at"] - before["at"])),
        "cpu": round(spent / (after["at"] - before["at"]), 2),
        "us_per_token": round(spent * 1e6 / max(1, tokens), 1),
    }


def _rss(cluster: Cluster) -> float:
    return round(psutil.Process(cluster.processes["gateway"].pid).memory_info().rss / 1e6, 1)


def _given(args: list[str], name: str, otherwise: str) -> str:
    return args[args.index(name) + 1] if name in args else otherwise
