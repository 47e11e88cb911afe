"""The daemon aborts the engine requests of a frozen gateway, unless another gateway has taken them over."""

import asyncio
import contextlib
import json
import signal
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import msgspec
import pytest
import pytest_asyncio
import yaml

from infctl.ports.store import Put
from infctl.store.codec import encode
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import BIN, Cluster, running
from tests.support.clusters.engine_load import has_requests

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(240)]

SIM = ("--sim-decode-seconds", "0.02", "--sim-load-seconds", "0.1")
# the window: what a gateway leaves is on record for so long, and there must be time to take some of it over
LIMITS = {"detachGraceSeconds": 2.0, "resumeWindowSeconds": 12.0}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    folder: Path = tmp_path_factory.mktemp("cluster")
    for kind in ("Node", "Gateway"):
        limits = LIMITS | {"leaseTtlSeconds": 3.0 if kind == "Gateway" else 60.0}  # only gw2 is to lose its lease
        document = {"apiVersion": "infctl/v1", "kind": f"{kind}Config", "limits": limits}
        (folder / f"{kind}.yaml").write_text(yaml.safe_dump(document))
    async with running(folder, ("a",), tp=1, sim=SIM, daemon=["--config", str(folder / "Node.yaml")]) as cluster:
        cluster.spawn(
            "gw2",
            [
                str(BIN / "infctl-gateway"), "--name", "gw2", "--state-dir", str(folder / "gw2"),
                "--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0", "--config", str(folder / "Gateway.yaml"),
            ],
        )  # fmt: skip
        await until(lambda: "gateway.listening" in cluster.log("gw2"), 20, "the second gateway listens")
        yield cluster


async def test_orphans_are_aborted_unless_taken_over(cluster: Cluster) -> None:
    (line,) = [text for text in cluster.log("gw2").splitlines() if "gateway.listening" in text]
    frozen_url = json.loads(line)["url"]

    async def is_ready() -> bool:
        with contextlib.suppress(aiohttp.ClientError):
            async with aiohttp.ClientSession() as http, http.get(frozen_url + "/ready") as answer:
                return answer.status == 200
        return False

    await until(is_ready, 20, "the second gateway routes")
    orphan = Seen()
    taken_over = Seen()
    alive = Seen()
    clients = [
        asyncio.create_task(watch(url, body(tokens=4000), output, timeout=200))
        for url, output in ((frozen_url, orphan), (frozen_url, taken_over), (cluster.url, alive))
    ]
    process = cluster.processes["gw2"]
    try:
        await until(
            lambda: all(len(output.ids) >= 10 for output in (orphan, taken_over, alive)), 20, "all of them speak"
        )
        await until(lambda: _is_decoding(cluster, orphan.stream), 20, "the record says DECODING")
        process.send_signal(signal.SIGSTOP)

        async def has_lease_expired() -> bool:
            return await cluster.store.get(cluster.keys.gateway("gw2")) is None

        await until(has_lease_expired, 15, "its lease ran out")
        record = await cluster.stream(taken_over.stream)
        assert record is not None
        takeover = msgspec.structs.replace(record, term=2, owner="gw1")
        # a lease of its own: the old one goes with its gateway
        lease = (await cluster.store.grant(60.0)).id
        await cluster.store.txn([], [Put(cluster.keys.stream(taken_over.stream), encode(takeover), lease)])
        await until(lambda: has_requests(cluster, 3), 20, "the frozen gateway's connections hold its work")

        await until(lambda: _is_aborted(cluster, orphan.stream), 20, "the orphan was ended")
        await until(lambda: has_requests(cluster, 2), 20, "the engine has one request fewer")
        await asyncio.sleep(1.5)
        await until(lambda: has_requests(cluster, 2), 20, "what was taken over, and what has a living gateway, runs on")
        assert not await _is_aborted(cluster, taken_over.stream) and not await _is_aborted(cluster, alive.stream)
        ended = await cluster.stream(orphan.stream)
        assert ended is not None
        assert (ended.state, ended.term, ended.owner) == ("FAILED", 2, "node/n1"), "who wakes up finds a higher term"
        before = len(alive.ids)
        await until(lambda: len(alive.ids) > before, 20, "the living gateway's stream goes on")
    finally:
        process.kill()
        for client in clients:
            client.cancel()
        await asyncio.gather(*clients, return_exceptions=True)


async def _is_decoding(cluster: Cluster, stream: str) -> bool:
    record = await cluster.stream(stream)
    return record is not None and record.state == "DECODING"


async def _is_aborted(cluster: Cluster, stream: str) -> bool:
    return any(e.subject == f"stream/{stream}" for e in await cluster.events("stream.orphan-aborted"))
