"""Writes an hour of a large cluster's activity as fast as etcd accepts it, and tracks the database size.

Time is simulated. After each minute, leases that would have expired are revoked, and revisions are compacted as
gateways and etcd would do it, with five minutes of history. Each stream is written three times, gateways every two
seconds, and nodes and groups every ten minutes.
"""

import contextlib
import json
import sys
import time
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from itertools import count
from pathlib import Path
from typing import Any

from msgspec import structs

from bench.cluster import big_cluster
from bench.cluster.big_cluster import Size
from bench.cluster.scale_cluster import STATUS_EVERY
from bench.harness.report import spread
from infctl.adapters.etcd import EtcdStore
from infctl.adapters.etcd_binary import QUOTA_BYTES
from infctl.adapters.etcd_server import EmbeddedEtcd
from infctl.domain.errors import Compacted
from infctl.ports.store import Put
from infctl.store.codec import Record, encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import StreamRecord
from infctl_daemon.gateway.admin.status import PUBLISH_SECONDS
from infctl_daemon.gateway.components import LEASE_ROTATION, RECORD_TTL
from infctl_daemon.gateway.journal.budget import COMPACT_ABOVE, MAX_TOTAL
from infctl_daemon.gateway.journal.writer import BATCH, MAX_BYTES

HISTORY = 5  # minutes that etcd keeps
WIDTH = 50


async def run(folder: Path, size: Size, life: float, minutes: int) -> tuple[dict[str, Any], str]:
    etcd = EmbeddedEtcd(folder, unsafe_no_fsync=True)
    running = await etcd.start()
    store = EtcdStore([running.endpoint])
    try:
        figures = await _simulate_hour(store, size, life, minutes)
    finally:
        await store.close()
        await etcd.stop()
    return figures, running.version


async def _simulate_hour(store: EtcdStore, size: Size, life: float, minutes: int) -> dict[str, Any]:
    keys = Keys()
    long_lease = (await store.grant(86_400.0)).id
    await write(store, ((key, record) for key, record in big_cluster.everything(keys, size)), long_lease)
    revisions: deque[int] = deque(maxlen=HISTORY + 1)
    minute_leases: deque[int] = deque()
    numbers = count(size.streams)
    curve = []
    compactions = []
    revocations_ms = []
    puts = 0
    began = time.monotonic()
    for minute in range(minutes):
        minute_leases.append((await store.grant(86_400.0)).id)
        puts += await write(store, minute_of(keys, size, life, minute, numbers), minute_leases[-1])
        if len(minute_leases) > RECORD_TTL / LEASE_ROTATION:
            revocations_ms.append(await _timed(store.revoke(minute_leases.popleft(), timeout=60.0)))
        status = await store.status()
        revisions.append(status.revision)
        crowded = status.db_size_in_use > COMPACT_ABOVE * MAX_TOTAL * QUOTA_BYTES
        if crowded or (minute % HISTORY == 0 and len(revisions) > HISTORY):
            compactions.append(await _timed(_compact(store, revisions[-2] if crowded else revisions[0])))
        status = await store.status()
        curve.append((minute + 1, round(status.db_size / 1e6), round(status.db_size_in_use / 1e6)))
        sys.stderr.write(f"minute {minute + 1}: {json.dumps(curve[-1])}, {time.monotonic() - began:.0f} s\n")
    return {
        "minutes": minutes,
        "took_s": round(time.monotonic() - began, 1),
        "puts": puts,
        "most_db_mb": max(point[1] for point in curve),
        "last_in_use_mb": curve[-1][2],
        "most_in_use_of_quota": round(max(point[2] for point in curve) * 1e6 / QUOTA_BYTES, 2),
        "journal_stops_at": MAX_TOTAL,
        "compaction_ms": spread(compactions),
        "lease_end_ms": spread(revocations_ms),
        "curve": curve,
    }


def minute_of(keys: Keys, size: Size, life: float, minute: int, numbers: Iterator[int]) -> Iterator[tuple[str, Record]]:
    """Yield one minute of writes in time order."""
    streams_per_second = round(size.streams * 60.0 / life) // 60
    changed = round(size.nodes / STATUS_EVERY * 60.0)
    for second in range(60):
        streams = [big_cluster.stream(keys, next(numbers), size) for _ in range(streams_per_second)]
        for state in ("PREFILLING", "DECODING", "COMPLETED"):
            for key, stream in streams:
                assert isinstance(stream, StreamRecord)
                yield key, structs.replace(stream, state=state)
        if second % PUBLISH_SECONDS == 0:
            for number in range(size.gateways):
                yield big_cluster.gateway(keys, number, size, minute * 60 + second)
    for node in range(changed):
        yield big_cluster.node_status(keys, (minute * changed + node) % size.nodes, minute)
        yield big_cluster.group_status(keys, (minute * changed + node) % size.nodes, minute)


async def write(store: EtcdStore, records: Iterable[tuple[str, Record]], lease: int) -> int:
    """Write records in batches as large as a gateway's, each key once per batch; return the number of puts."""
    batch: dict[str, Put] = {}
    size = puts = 0
    for key, record in records:
        value = encode(record)
        if key in batch or len(batch) == BATCH or size + len(value) > MAX_BYTES:
            await store.txn((), list(batch.values()))
            batch = {}
            size = 0
        batch[key] = Put(key, value, lease)
        size += len(value)
        puts += 1
    await store.txn((), list(batch.values()))
    return puts


async def _compact(store: EtcdStore, revision: int) -> None:
    with contextlib.suppress(Compacted):  # etcd's auto-compaction came first
        # wait for completion, or compaction would fall behind the simulated minutes
        await store.compact(revision, timeout=120.0, physical=True)


async def _timed(work: Any) -> float:
    """Await `work` and return its duration in milliseconds."""
    began = time.monotonic()
    await work
    return (time.monotonic() - began) * 1000.0


def draw_chart(points: Sequence[Sequence[int]]) -> list[str]:
    """Draw one line per minute: space in use (`#`) and the rest of the database file (`.`)."""
    peak_mb = max(point[1] for point in points) or 1
    lines = []
    for minute, db, used in points:
        bar = "#" * round(WIDTH * used / peak_mb)
        lines.append(
            f"{minute:4} min  {bar + '.' * (round(WIDTH * db / peak_mb) - len(bar)):{WIDTH}} {used:5} of {db} MB"
        )
    return lines
