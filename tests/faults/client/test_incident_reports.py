"""Incident exports and SLO reports describe a real fault, even after its gateway has exited."""

from __future__ import annotations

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

from infctl.store.records import FaultNotice
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import Cluster, running

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(240)]

STREAMS = 5
PROMPT = "The secret of the house"
POLICY = """\
{apiVersion: infctl/v1, kind: Policy, metadata: {name: default}, spec: {slo: {requestRto: {withinSeconds: 0.001}}}}
"""


@dataclass(frozen=True)
class Hurt:
    """A cluster in which a group with streams has lost a rank."""

    cluster: Cluster
    notice: FaultNotice
    seen: list[Seen]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def hurt(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Hurt]:
    async with running(tmp_path_factory.mktemp("cluster"), sim=("--sim-decode-seconds", "0.02")) as cluster:
        seen = [Seen() for _ in range(STREAMS)]
        rank = await cluster.rank("a", 1)
        asking = [asyncio.create_task(watch(cluster.url, body(PROMPT, tokens=400), one, group="a")) for one in seen]
        await until(lambda: all(len(one.ids) >= 30 for one in seen), 30, "all have 30 tokens")
        rank.kill()
        await asyncio.gather(*asking)
        (notice,) = await until(cluster.faults, 30, "its daemon has told of it")
        yield Hurt(cluster, notice, seen)


async def test_all_that_is_known_of_a_fault_fits_into_one_file_and_no_prompt_with_it(
    hurt: Hurt, tmp_path: Path
) -> None:
    fault = hurt.notice.fault_id
    path = tmp_path / "it.tar.gz"
    streams = {f"stream/{one.stream}" for one in hurt.seen}

    async def told() -> bool:
        _, out, _ = await hurt.cluster.cli("events", "--fault", fault, "-o", "json")
        events = [one["status"] for one in json.loads(out)["items"]]
        return {one["subject"] for one in events if one["type"] == "stream.resumed"} == streams

    await until(told, 30, "each stream that moved is among the fault's events", every=0.5)
    code, out, err = await hurt.cluster.cli("incident", "export", f"fault/{fault}", "-f", str(path))
    assert (code, err) == (0, "") and str(path) in out
    with tarfile.open(path) as tar:
        files = {m.name.removeprefix(f"fault-{fault}/"): tar.extractfile(m).read().decode() for m in tar}  # type: ignore[union-attr]
    assert json.loads(files["about.json"])["missing"] == []
    assert "5 affected, 5 resumed" in files["explanation.txt"]
    assert files[f"{hurt.notice.launch}.log"].strip(), "the end of what its engine printed"
    whole = "".join(files.values())
    assert "secret of the house" not in whole and hurt.seen[0].text[:20] not in whole
    assert not re.search("k[0-9a-f]{48}", whole), "the engine's key"


async def slo(cluster: Cluster) -> tuple[int, dict[str, Any]]:
    code, out, err = await cluster.cli("slo", "-o", "json")
    assert code in (0, 1), err
    return code, {one["metadata"]["name"]: one["status"] for one in json.loads(out)["items"]}


async def test_a_budget_that_is_spent_names_the_fault_after_its_gateway_has_gone(hurt: Hurt, tmp_path: Path) -> None:
    cluster = hurt.cluster

    async def told() -> bool:
        return bool((await slo(cluster))[1]["recoveryGoodput"]["total"] >= STREAMS)

    await until(told, 30, "its gateway has told of every stream", every=0.5)
    _, found = await slo(cluster)
    assert found["serviceRto"]["total"] >= 1 and found["tokenRpo"]["total"] >= STREAMS * 30
    (tmp_path / "policy.yaml").write_text(POLICY)
    assert (await cluster.cli("apply", "-f", str(tmp_path / "policy.yaml")))[0] == 0
    cluster.processes["gateway"].kill()  # and what it knew goes with it
    code, strict = await slo(cluster)
    assert code == 1 and not strict["requestRto"]["kept"] and strict["tokenRpo"]["kept"]
    spent = {one["fault"]: (one["group"], one["bad"]) for one in strict["requestRto"]["spentBy"]}
    assert spent[hurt.notice.fault_id] == ("a", STREAMS)
    code, out, err = await cluster.cli("slo")
    assert code == 1 and f"infctl explain fault/{hurt.notice.fault_id}" in out and "SPENT" in out
    assert "covers the last" in err
