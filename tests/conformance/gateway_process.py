"""Runs a real gateway and etcd in front of an engine of the conformance tests."""

import asyncio
import hashlib
import re
import subprocess
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import httpx

from infctl.adapters.etcd import EtcdStore
from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import EndpointRecord, Generation, PoolSpec, Secret
from tests.conformance.engines import ADMIN_KEY, API_KEY, CONTEXT, MAX_QUEUED, MAX_RUNNING, NAME, REVISION, Engine
from tests.support.clusters.lenient_timers import lenient_timers
from tests.support.store.etcd import BINARIES, LiveEtcd


@asynccontextmanager
async def gateway(engine: Engine, folder: Path, flags: Sequence[str] = (), **known: Any) -> AsyncIterator[str]:
    """The url of a gateway that routes to `engine`; its records are written as a daemon would write them, with what is
    `known` of the endpoint beside the rest."""
    etcd = await LiveEtcd(BINARIES[0], folder / "etcd").start()
    store = EtcdStore([etcd.endpoint])
    keys = Keys()
    process: subprocess.Popen[bytes] | None = None
    try:
        async with engine.client() as client:
            info = (await client.get("/model_info")).json()
        tokenizer = Path(info["tokenizer_path"]) / "tokenizer.json"
        record = EndpointRecord(
            group="g",
            pool="p",
            node="n",
            generation=1,
            launch="g-22222222",
            url=engine.url,
            model=NAME,
            revision=REVISION,
            tokenizer=str(tokenizer),
            tokenizer_digest=hashlib.sha256(tokenizer.read_bytes()).hexdigest(),
            context_length=CONTEXT,
            vocab_size=512 if engine.kind == "sglang" else 4096,
            max_running=MAX_RUNNING,
            max_queued=MAX_QUEUED,
            **known,
        )
        await store.put(keys.pool_spec("p"), encode(PoolSpec(name="p", model=NAME)))
        await store.put(keys.group_generation("g"), encode(Generation(generation=1, launch=record.launch)))
        await store.put(keys.secret("g"), encode(Secret(launch=record.launch, api_key=API_KEY, admin_key=ADMIN_KEY)))
        await store.put(keys.endpoint("g"), encode(record))
        log = folder / "gateway.log"
        command = [*lenient_timers(folder)["gateway"], "--endpoints", etcd.endpoint, "--name", "gw"]
        command += ["--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0", "--state-dir", str(folder / "state")]
        process = _spawn([*command, *flags], log)
        yield await _ready(log, process)
    finally:
        if process is not None:
            process.terminate()
            process.wait(60)
        await store.close()
        await etcd.close()


def _spawn(command: list[str], log: Path) -> subprocess.Popen[bytes]:
    with log.open("wb") as out:
        return subprocess.Popen(command, stdout=out, stderr=out, start_new_session=True)


async def _ready(log: Path, process: subprocess.Popen[bytes]) -> str:
    deadline = time.monotonic() + 60
    while time.monotonic() < deadline and process.poll() is None:
        match = re.search(r'"url": "([^"]+)"', log.read_text())
        if match:
            async with httpx.AsyncClient(timeout=30) as client:
                if (await client.get(match[1] + "/ready")).status_code == 200:
                    return match[1]
        await asyncio.sleep(0.05)
    raise AssertionError("the gateway is not ready:\n" + log.read_text()[-3000:])
