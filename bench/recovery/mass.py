"""Kills a worker with 1,000 streams, and measures their recovery and its effect on other streams.

Two groups survive, each with streams of its own (`bystanders`). The curve is built from the gateway's `stream.resumed`
events, which give each replay's resume time, prefill time and token count.
"""

import asyncio
import json
import os
import signal
import sys
import tempfile
import time
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from bench.harness.long_timeouts import tolerant_cluster
from bench.harness.report import spread
from bench.recovery.arrivals import Arrivals, pause
from bench.recovery.curve import Replay, curve
from infctl.store.codec import decode
from infctl.store.records.cluster import EventRecord
from tests.support.clusters.cluster import Cluster

STEP = 0.5  # seconds per token
PREFILL_RATE = 40_000  # tokens per second per engine
PROMPT = 500
BYSTANDERS = 20
POOL = "{apiVersion: infctl/v1, kind: Pool, metadata: {name: tiny}, spec: {model: tiny, canary: {tokens: 1}}}\n"
GROUP = """\
---
apiVersion: infctl/v1
kind: Group
metadata: {{name: {name}}}
spec:
  {{pool: tiny, node: n1, engine: sim, modelPath: {model}, maxRunning: {running}, maxQueued: {running},
    restart: {{firstDelaySeconds: 60}}, engineArgs: [--sim-decode-seconds={step}, --sim-prefill-rate={rate},
    --sim-first-token-seconds=0.005, --max-total-tokens=1000000000]}}
"""


async def run(streams: int) -> dict[str, Any]:
    with tempfile.TemporaryDirectory(prefix="infctl-bench-") as folder:
        async with tolerant_cluster(Path(folder)) as cluster:
            await _serve(cluster, streams)
            figures = await _measure_kill(cluster, streams)
    sys.stderr.write(f"crowd.{streams}: {json.dumps(figures)}\n")
    return {f"crowd.{streams}": figures}


async def _serve(cluster: Cluster, streams: int) -> None:
    specs = cluster.folder / "specs.yaml"
    model = cluster.folder / "model"
    running = 2 * streams + 64
    groups = (GROUP.format(name=n, model=model, running=running, step=STEP, rate=PREFILL_RATE) for n in "abc")
    specs.write_text(POOL + "".join(groups))
    code, _, stderr = await cluster.cli("apply", "-f", str(specs))
    assert code == 0, stderr
    await cluster.ready("a", "b", "c", timeout=60)


async def _measure_kill(cluster: Cluster, streams: int) -> dict[str, Any]:
    port = urlsplit(cluster.url).port or 0
    body = {"model": "tiny", "max_tokens": 2000, "temperature": 0, "ignore_eos": True, "stream": True}
    counts = {"a": streams, "b": BYSTANDERS, "c": BYSTANDERS}
    clients = await asyncio.gather(
        *(
            Arrivals.open(port, body, {"x-infctl-group": group}, streams=count, frames=8, prompt=PROMPT)
            for group, count in counts.items()
        )
    )
    try:
        victim = (await cluster.tree("a"))[0].pid
        fault_at = time.monotonic()
        fault_ms = time.time() * 1000.0
        os.kill(victim, signal.SIGKILL)
        streams_by_group = dict(
            zip(counts, await asyncio.gather(*(client.after_fault(fault_at, 90.0) for client in clients)), strict=True)
        )
    finally:
        for client in clients:
            await client.close()
    await asyncio.sleep(1.0)  # wait for the last events
    events = [event.fields for event in await _events(cluster) if event.kind == "stream.resumed"]
    replays = []
    for fields in events:
        resumed_at = (fields["at_ms"] - fault_ms) / 1000.0
        if resumed_at < 0:
            continue  # migrated before this fault
        replays.append(Replay(resumed_at - fields["prefill_ms"] / 1000.0, resumed_at, fields["replayed_tokens"]))
    pauses = {
        group: [pause(stream["times"], fault_at) for stream in group_streams]
        for group, group_streams in streams_by_group.items()
    }
    gaps_ms = [gap * 1000.0 for gap in pauses.pop("a") if gap is not None]
    bystander_gaps_ms = [gap * 1000.0 for group_streams in pauses.values() for gap in group_streams if gap is not None]
    return {
        "streams": streams,
        "went_on": len(gaps_ms),
        "cut": sum(stream["cut"] for group_streams in streams_by_group.values() for stream in group_streams),
        "gap_ms": spread(gaps_ms),
        "bystanders_pause_ms": spread(bystander_gaps_ms),
        "prefilled_tokens": sum(replay.tokens for replay in replays),
        "most_in_prefill": max((point.prefill_tokens for point in curve(replays, 200)), default=0),
        "curve": curve(replays),
    }


async def _events(cluster: Cluster) -> list[EventRecord]:
    return [decode(EventRecord, kv.value) for kv in (await cluster.store.range(cluster.keys.events)).kvs]
