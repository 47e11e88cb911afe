"""Runs Dynamo with request migration enabled: its frontend, and mock workers that can be added and removed.

Dynamo's frontend cannot pin a stream to a worker. So streams are opened while there is only one worker, and the second
is added afterwards.
"""

import asyncio
import json
import subprocess
import time
from itertools import count
from pathlib import Path

import aiohttp

from bench.harness import peers
from infctl.adapters.free_port import free_ports

MIGRATIONS = 3
TIMEOUT = 60.0
SETTLE_SECONDS = 1.5  # seconds for a new worker to finish initialising
WARMUP_REQUESTS = 6  # warm-up requests, which the frontend distributes round-robin


class Dynamo:
    """A Dynamo deployment whose frontend listens on `port`."""

    def __init__(self, folder: Path, model: Path, *, prefill_ms: float, decode_ms: float) -> None:
        """Start the frontend. Workers will take a fixed time for each prefill and decode step."""
        self.port = free_ports(1)[0]
        self._place = peers.Place(folder, "", "", model)
        self._numbers = count()
        self._workers: list[subprocess.Popen[bytes]] = []
        timing = {"type": "fixed", "prefill_ms": prefill_ms, "decode_ms": decode_ms}
        self._engine = folder / "dynamo-engine.json"
        self._engine.write_text(json.dumps({"engine": {"max_num_seqs": 4096, "timing_model": timing}}))
        listen = ["--http-host", "127.0.0.1", "--http-port", str(self.port)]
        arguments = ["dynamo.frontend", *listen, "--migration-limit", str(MIGRATIONS), *peers.DYNAMO_PLANES]
        self._frontend = peers.spawn("dynamo", "frontend", arguments, self._place)

    async def wait_for_single_worker(self) -> None:
        """Wait until exactly one worker is registered."""
        if not self._workers:
            self._add()
        await self._wait_for_workers(1)

    async def add_successor(self) -> int:
        """Add and warm up a second worker; return the pid of the first, which has the streams."""
        self._add()
        await self._wait_for_workers(2)
        await asyncio.sleep(SETTLE_SECONDS)
        body = {"model": "tiny", "max_tokens": 2, "prompt": [300, 301], "ignore_eos": True}
        async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=10)) as http:
            for _ in range(WARMUP_REQUESTS):
                async with http.post(f"http://127.0.0.1:{self.port}/v1/completions", json=body) as answer:
                    await answer.read()
        return self._workers[0].pid

    def kill_victim(self) -> None:
        """Kill and reap the older worker, which is dead or frozen."""
        old = self._workers.pop(0)
        old.kill()
        old.wait(10)

    def stop(self) -> None:
        for process in (self._frontend, *self._workers):
            process.kill()
            process.wait(10)

    def _add(self) -> None:
        model = ["--model-path", str(self._place.model), "--model-name", "tiny", "--kv-bytes-per-token", "1024"]
        arguments = ["dynamo.mocker", *model, "--extra-engine-args", str(self._engine), *peers.DYNAMO_PLANES]
        self._workers.append(peers.spawn("dynamo", f"worker-{next(self._numbers)}", arguments, self._place))

    async def _wait_for_workers(self, workers: int) -> None:
        """Wait until the frontend has this many workers. Raises TimeoutError."""
        deadline = time.monotonic() + TIMEOUT
        registered = -1
        async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=5)) as http:
            while time.monotonic() < deadline:
                try:
                    async with http.get(f"http://127.0.0.1:{self.port}/health") as answer:
                        health = await answer.json(content_type=None)
                    registered = sum(instance.get("endpoint") == "generate" for instance in health.get("instances", ()))
                except aiohttp.ClientError, TimeoutError, ValueError:
                    pass
                if registered == workers:
                    return
                await asyncio.sleep(0.2)
        raise TimeoutError(f"Dynamo's frontend has {registered} workers, expected {workers}")
