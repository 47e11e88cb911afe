"""Measures the time and memory of CLI commands with 20,000 running streams in etcd.

The streams are only records, of realistic size. `cpu_ms` barely depends on machine load; `rss_mb` is the peak resident
size. The commands' output goes to a file.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from bench.report import make_report, spread
from infctl.adapters.etcd import EtcdStore
from infctl.adapters.etcd_server import EmbeddedEtcd
from infctl.ports.store import Put
from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.records import StreamRecord
from infctl.store.stamp import now_text

STREAMS = 20_000
AT_ONCE = 100
COMMANDS = {
    "get-groups": ("get", "groups"),
    "get-streams": ("get", "streams"),
    "get-streams-json": ("get", "streams", "-o", "json"),
    "streams-ls-group": ("streams", "ls", "--group", "g07"),
}


async def run(args: list[str], *, quick: bool) -> dict[str, Any]:
    with tempfile.TemporaryDirectory(prefix="infctl-bench-") as folder:
        root = Path(folder)
        etcd = EmbeddedEtcd(root / "etcd", unsafe_no_fsync=True)
        running = await etcd.start()
        try:
            await fill(running.endpoint)
            results = {name: measure(root, running.endpoint, words, 1 if quick else 15)
                       for name, words in COMMANDS.items()}  # fmt: skip
        finally:
            await etcd.stop()
    return make_report(results, ["infctl"])


async def fill(endpoint: str) -> None:
    keys = Keys()
    at = now_text()
    store = EtcdStore([endpoint])
    try:
        for first in range(0, STREAMS, AT_ONCE):
            made = [record(number, at) for number in range(first, first + AT_ONCE)]
            await store.txn((), [Put(keys.stream(r.stream), encode(r)) for r in made])
    finally:
        await store.close()


def record(number: int, at: str) -> StreamRecord:
    """Build a stream record as a gateway writes it at the first token."""
    stream = f"r{number:026d}".translate(str.maketrans("0189", "abcd"))
    group = f"g{number % 40:02}"
    return StreamRecord(
        stream=stream,
        owner=f"gw{number % 4}",
        owner_url="http://10.0.0.1:8080",
        owner_peer="http://10.0.0.1:43210",
        term=1,
        attempt=1,
        state="DECODING",
        model="llama",
        contract="continuable",
        contract_reason="endpoint-not-deterministic",
        rid=f"{stream}-000100011234",
        group=group,
        launch=f"{group}-abcdefgh",
        revision="4f2a" * 16,
        tokenizer_digest="9b1c" * 16,
        prompt_tokens=900 + number % 100,
        committed=1,
        principal=f"team-{number % 7}",
        incarnation=4660,
        journal="interval",
        chain=[(1, 1)],
        started_at=at,
        updated_at=at,
        deadline_at=at,
    )


def measure(root: Path, endpoint: str, words: tuple[str, ...], rounds: int) -> dict[str, Any]:
    times = []
    cpu = []
    sizes = []
    env = {**os.environ, "INFCTL_ENDPOINTS": endpoint, "HOME": str(root), "XDG_CONFIG_HOME": str(root)}
    for _ in range(rounds):
        with open(root / "out", "wb") as out:
            began = time.monotonic()
            process = subprocess.Popen([sys.executable, "-m", "infctl.cli.entry", *words], stdout=out, env=env)
            _, status, used = os.wait4(process.pid, 0)
            times.append((time.monotonic() - began) * 1000.0)
        process.returncode = os.waitstatus_to_exitcode(status)
        if process.returncode:
            raise RuntimeError(f"infctl {' '.join(words)} exited with {process.returncode}")
        cpu.append((used.ru_utime + used.ru_stime) * 1000.0)
        sizes.append(used.ru_maxrss / 1024.0)
    return {"wall_ms": spread(times), "cpu_ms": spread(cpu), "rss_mb": round(max(sizes), 1)}
