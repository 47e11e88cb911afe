"""Incident exports and SLO reports describe a real fault, even after its gateway has exited."""

import asyncio
import json
import re
import tarfile
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio

from infctl.store.records.cluster import FaultNotice
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import Cluster, running

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(240)]

STREAMS = 5
PROMPT = "The secret of the house"
POLICY = """\
{apiVersion: infctl/v1, kind: Policy, metadata: {name: default}, spec: {slo: {requestRto: {withinSeconds: 0.001}}}}
"""


@dataclass(frozen=True)
class FaultedCluster:
    """A cluster in which a group with streams has lost a rank."""

    cluster: Cluster
    notice: FaultNotice
    clients: list[Seen]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def faulted(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[FaultedCluster]:
    async with running(tmp_path_factory.mktemp("cluster"), sim=("--sim-decode-seconds", "0.02")) as cluster:
        clients = [Seen() for _ in range(STREAMS)]
        rank = await cluster.rank("a", 1)
        requests = [
            asyncio.create_task(watch(cluster.url, body(PROMPT, tokens=400), client, group="a")) for client in clients
        ]
        await until(lambda: all(len(client.ids) >= 30 for client in clients), 30, "all have 30 tokens")
        rank.kill()
        await asyncio.gather(*requests)
        (notice,) = await until(cluster.faults, 30, "its daemon has told of it")
        yield FaultedCluster(cluster, notice, clients)


async def test_fault_bundle_is_complete_and_redacted(faulted: FaultedCluster, tmp_path: Path) -> None:
    fault = faulted.notice.fault_id
    path = tmp_path / "it.tar.gz"
    streams = {f"stream/{client.stream}" for client in faulted.clients}

    async def all_resumed() -> bool:
        _, out, _ = await faulted.cluster.cli("events", "--fault", fault, "-o", "json")
        events = [event["status"] for event in json.loads(out)["items"]]
        return {event["subject"] for event in events if event["type"] == "stream.resumed"} == streams

    await until(all_resumed, 30, "each stream that moved is among the fault's events", every=0.5)
    code, out, err = await faulted.cluster.cli("incident", "export", f"fault/{fault}", "-f", str(path))
    assert (code, err) == (0, "") and str(path) in out
    with tarfile.open(path) as tar:
        files = {m.name.removeprefix(f"fault-{fault}/"): tar.extractfile(m).read().decode() for m in tar}  # type: ignore[union-attr]
    assert json.loads(files["about.json"])["missing"] == []
    assert "5 affected, 5 resumed" in files["explanation.txt"]
    assert files[f"{faulted.notice.launch}.log"].strip(), "the end of what its engine printed"
    contents = "".join(files.values())
    assert "secret of the house" not in contents and faulted.clients[0].text[:20] not in contents
    assert not re.search("k[0-9a-f]{48}", contents), "the engine's key"


async def slo(cluster: Cluster) -> tuple[int, dict[str, Any]]:
    code, out, err = await cluster.cli("slo", "-o", "json")
    assert code in (0, 1), err
    return code, {objective["metadata"]["name"]: objective["status"] for objective in json.loads(out)["items"]}


async def test_spent_budget_names_the_fault_after_gateway_exit(faulted: FaultedCluster, tmp_path: Path) -> None:
    cluster = faulted.cluster

    async def all_counted() -> bool:
        return bool((await slo(cluster))[1]["recoveryGoodput"]["total"] >= STREAMS)

    await until(all_counted, 30, "its gateway has told of every stream", every=0.5)
    _, objectives = await slo(cluster)
    assert objectives["serviceRto"]["total"] >= 1 and objectives["tokenRpo"]["total"] >= STREAMS * 30
    (tmp_path / "policy.yaml").write_text(POLICY)
    assert (await cluster.cli("apply", "-f", str(tmp_path / "policy.yaml")))[0] == 0
    cluster.processes["gateway"].kill()  # and what it knew goes with it
    code, strict = await slo(cluster)
    assert code == 1 and not strict["requestRto"]["kept"] and strict["tokenRpo"]["kept"]
    spent = {impact["fault"]: (impact["group"], impact["bad"]) for impact in strict["requestRto"]["spentBy"]}
    assert spent[faulted.notice.fault_id] == ("a", STREAMS)
    code, out, err = await cluster.cli("slo")
    assert code == 1 and f"infctl explain fault/{faulted.notice.fault_id}" in out and "SPENT" in out
    assert "covers the last" in err
