"""Logs, status and `--once` output for a group that spans two hosts."""

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.clients.readapi import address, ask
from tests.support.clusters.loopback_hosts import Hosts, hosts_cluster
from tests.support.clusters.noded import killed, until

pytestmark = [pytest.mark.faults, pytest.mark.simulated, pytest.mark.timeout(240)]


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Hosts]:
    async with hosts_cluster(tmp_path, ("a", "b")) as cluster:
        yield cluster


async def run(*argv: str, **env: str) -> tuple[int, str, str]:
    clean = {k: v for k, v in os.environ.items() if not k.startswith("INFCTL_")}
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", *argv, env={**clean, **env}, stdout=subprocess.PIPE, stderr=subprocess.PIPE
    )
    out, err = await asyncio.wait_for(process.communicate(), 60)
    return process.returncode or 0, out.decode(), err.decode()


async def infctl(cluster: Hosts, *arguments: str) -> tuple[int, str, str]:
    return await run("infctl.cli.entry", *arguments, INFCTL_ENDPOINTS=cluster.etcd.endpoint)


async def run_once(cluster: Hosts, node: str) -> tuple[int, list[str]]:
    folder = cluster.daemons[node].folder
    argv = ["--once", "--node", node, "--endpoints", cluster.etcd.endpoint]
    argv += ["--state-dir", str(folder / "state"), "--run-dir", str(folder / "run")]
    code, out, _ = await run("infctl_daemon.node.main", *argv)
    return code, out.splitlines()


async def test_logs_of_each_host(cluster: Hosts) -> None:
    await cluster.apply(cluster.spread(over=("a", "b")))
    endpoint = await cluster.ready("g", seconds=60)
    for arguments, node, label in (
        (("--host", "b"), "b", "node-rank 1"),
        ((), "a", f"generation {endpoint.generation}"),
    ):
        log = cluster.daemons[node].folder / "state" / "logs" / f"{endpoint.launch}.log"
        code, out, err = await infctl(cluster, "logs", "group/g", *arguments)
        assert (code, err) == (0, f"launch {endpoint.launch}, {label}, running; {log} on node/{node}\n")
        assert out and out == "".join(log.read_text().splitlines(keepends=True)[-200:])

    code, _, err = await infctl(cluster, "logs", "group/g", "--host", "x")
    assert code == 5 and "group/g has no ranks on node/x" in err and "its hosts are a, b" in err

    code, page, _ = await infctl(cluster, "describe", "group/g")
    assert code == 0
    assert [line.split()[:4] for line in page.splitlines() if line.startswith(("  a ", "  b "))] == [
        ["a", "0", "loaded", "1/1"], ["b", "1", "loaded", "1/1"],
    ]  # fmt: skip

    os.kill(cluster.daemons["b"].rank("g"), signal.SIGKILL)
    second = await cluster.ready("g", not_launch=endpoint.launch, seconds=60)
    code, out, err = await infctl(cluster, "logs", "group/g", "--host", "b", "--previous")
    assert code == 0 and err.startswith(f"launch {endpoint.launch}, node-rank 1, ended ")
    assert "sim::scheduler" in err and "signal 9" in err and out
    assert second.launch not in err


async def test_member_api_never_reports_serving(cluster: Hosts) -> None:
    await cluster.apply(cluster.spread(over=("a", "b")))
    endpoint = await cluster.ready("g", seconds=60)
    daemon = cluster.daemons["b"]
    api = await address(cluster.store, cluster.keys, "b")
    _, status = await ask(f"{api}/v1/status")
    assert status["groups"] == []
    (part,) = status["parts"]
    fields = {key: part[key] for key in ("group", "owner", "node_rank", "phase", "launch", "pid")}
    main = daemon.part("g")[0].pid
    assert fields == {
        "group": "g", "owner": "a", "node_rank": 1, "phase": "serving", "launch": endpoint.launch, "pid": main,
    }  # fmt: skip
    key = (daemon.folder / "run" / "keys" / f"{endpoint.launch}.yaml").read_text().split()[-1].strip("'\"")
    for launch in (endpoint.launch, "g-zzzzzzzz"):
        assert (await ask(f"{api}/v1/groups/g/launches/{launch}/serving", key))[0] == 404

    await cluster.delete("g")
    await cluster.gone("g")

    async def has_exit_record() -> bool:
        _, answer = await ask(f"{api}/v1/groups/g/launches")
        return [(r["launch"], r["state"], r["node_rank"]) for r in answer["launches"]] == [
            (endpoint.launch, "ended", 1)
        ]

    await until(has_exit_record, 20, "the member keeps how its part ended")
    assert (await ask(f"{api}/v1/groups/g/launches/{endpoint.launch}/serving", key))[0] == 404


async def test_once_lists_member_actions(cluster: Hosts) -> None:
    await cluster.apply(cluster.spread(over=("a", "b")))
    endpoint = await cluster.ready("g", seconds=60)
    daemon = cluster.daemons["b"]
    daemon.part("g")
    code, (head, line) = await run_once(cluster, "b")
    assert code == 0 and head.endswith("0 groups and 1 parts of other nodes' groups, daemon running"), head
    assert f"part of launch {endpoint.launch}, node-rank 1" in line and "nothing to do" in line

    daemon.signal(signal.SIGKILL)
    await daemon.ended()
    code, (_, line) = await run_once(cluster, "b")
    assert code == 1 and line.endswith(f"take over its part of {endpoint.launch}")

    await killed(daemon.rank("g"))
    code, (_, line) = await run_once(cluster, "b")
    assert code == 1 and f"end its part of {endpoint.launch}, write its fault notice" in line
