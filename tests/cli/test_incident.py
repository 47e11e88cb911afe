"""`infctl incident` against the node daemon's real read-only API."""

import asyncio
import gzip
import json
import os
import subprocess
import sys
import tarfile
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from infctl.adapters.etcd import EtcdStore
from infctl.domain.gpu.findings.model import Finding, Source
from infctl.domain.gpu.types import FaultClass
from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import EventRecord, FaultNotice, NodeLease
from infctl.store.records.gpus import GpuRecord
from infctl_daemon.gpu.bundle_files import Incident
from infctl_daemon.gpu.incident import save
from tests.support.clients.readapi import Daemon, ask, serving

TOKEN = "t" * 32
AT = "2026-01-02T03:04:05.678Z"
GPU = "gpu-8a3f9d11-0000-0000-0000-000000000002"


@pytest.fixture
async def daemon(tmp_path: Path) -> AsyncIterator[Daemon]:
    (tmp_path / "token").write_text(TOKEN)
    (tmp_path / "token").chmod(0o600)
    async with serving(tmp_path, token_file=tmp_path / "token") as daemon:
        daemon.log.write_text("engine says 10.0.0.7\n")
        for n, id_ in enumerate(("n1-f7", "n1:f8")):
            finding = Finding(
                id=id_, pci="00000000:2a:00", key="xid-79", fault_class=FaultClass.REBOOT, count=3, boot_id="b",
                source=Source.KERNEL_LOG, evidence="Xid 79", first_at=1e9, last_at=1e9,
            )  # fmt: skip
            path = save(tmp_path, Incident(finding=finding, node="n1", saved_at=AT.replace("05.", f"0{5 + n}."),
                                           gpu=GpuRecord(name=GPU, pci="00000000:2a:00", model="NVIDIA H200"),
                                           launches=("a-abcdefgh",), logs={"a": daemon.log}))  # fmt: skip
            os.utime(path, (n, n))
        yield daemon


class Command:
    """`infctl incident`, in a cluster whose node n1 has a daemon and whose n2 does not answer."""

    def __init__(self, endpoint: str, folder: Path, cluster: str) -> None:
        self.folder = folder
        self.env = {k: v for k, v in os.environ.items() if not k.startswith("INFCTL_")}
        self.env |= {"INFCTL_ENDPOINTS": endpoint, "INFCTL_CLUSTER": cluster, "HOME": str(folder),
                     "INFCTL_READ_TOKEN_FILE": str(folder / "token")}  # fmt: skip

    async def __call__(self, *words: str, **env: str) -> tuple[int, bytes, str]:
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "infctl.cli.entry", "incident", *words),
            env={**self.env, **env}, cwd=self.folder, stdout=subprocess.PIPE, stderr=subprocess.PIPE,
        )  # fmt: skip
        async with asyncio.timeout(60):
            out, err = await process.communicate()
        return process.returncode or 0, out, err.decode()


async def write_leases(endpoint: str, cluster: str, **addresses: str) -> None:
    store = EtcdStore([endpoint])
    keys = Keys(cluster)
    try:
        for node, address in addresses.items():
            lease = NodeLease(node=node, boot_id="b", incarnation="i", address=address)
            await store.put(keys.node_lease(node), encode(lease))
    finally:
        await store.close()


@pytest.fixture
async def incident(endpoint: str, daemon: Daemon, tmp_path: Path) -> Command:
    cluster = f"inc-{tmp_path.name.replace('_', '-').lower()}"
    await write_leases(endpoint, cluster, n1=daemon.url)
    return Command(endpoint, tmp_path, cluster)


async def test_incidents_are_listed_newest_first(incident: Command) -> None:
    code, out, err = await incident("ls")
    assert (code, err) == (0, "")
    rows = [line.split() for line in out.decode().splitlines()]
    assert rows[0] == ["ID", "NODE", "GPU", "FINDING", "CLASS", "GROUPS", "AGE", "SIZE"]
    assert [row[:6] for row in rows[1:]] == [
        ["n1:f8", "n1", "gpu-8a3f9d11", "xid-79", "reboot", "a"],
        ["n1-f7", "n1", "gpu-8a3f9d11", "xid-79", "reboot", "a"],
    ]
    document = json.loads((await incident("ls", "-o", "json"))[1])
    assert document["kind"] == "IncidentList"
    assert document["items"][1]["metadata"] == {"name": "n1-f7", "createdAt": AT}
    assert document["items"][1]["status"]["firstAt"] == "2001-09-09T01:46:40.000Z"


async def test_show_prints_the_summary(incident: Command) -> None:
    code, out, err = await incident("show", "n1-f7")
    assert (code, err) == (0, "")
    text = out.decode()
    assert text.startswith("incident/n1-f7  xid-79: Xid 79\n")
    for word in (GPU, "NVIDIA H200", "reboot, from kernel-log", "3 times", "a-abcdefgh", "kernel.log", "group-a.log",
                 "infctl incident export n1-f7 --node n1"):  # fmt: skip
        assert word in text
    code, out, err = await incident("show", "n1-f1")
    assert (code, out) == (5, b"")
    assert "no incident n1-f1" in err


@pytest.mark.parametrize("id_", ["n1-f7", "n1:f8"])
async def test_export_is_byte_identical(incident: Command, id_: str) -> None:
    original = (incident.folder / "incidents" / f"{id_}.tar.gz").read_bytes()
    code, out, err = await incident("export", id_)
    assert (code, err) == (0, "")
    assert out.decode().startswith(f"{id_}.tar.gz  ")
    path = incident.folder / f"{id_}.tar.gz"
    assert path.read_bytes() == original
    assert path.stat().st_mode & 0o777 == 0o600
    with tarfile.open(path) as tar:
        content = tar.extractfile("group-a.log")
        assert content is not None
        assert content.read() == b"engine says <ip-1>\n"
    code, out, err = await incident("export", id_, "-f", "-")
    assert (code, out, err) == (0, original, "")
    assert gzip.decompress(out)


async def test_failed_export_leaves_no_file(incident: Command) -> None:
    code, _, err = await incident("export", "n1-f7", "-f", "no/such/x.tar.gz")
    assert code == 1
    assert "no/such/x.tar.gz: No such file" in err
    before = sorted(incident.folder.iterdir())
    assert (await incident("export", "n1-f9"))[0] == 5
    assert sorted(incident.folder.iterdir()) == before


async def test_unreachable_daemon_is_a_partial_failure(incident: Command, endpoint: str) -> None:
    await write_leases(endpoint, incident.env["INFCTL_CLUSTER"], n2="127.0.0.1:1", n3="")
    code, out, err = await incident("ls", "--no-headers")
    assert code == 7
    assert [line.split()[0] for line in out.decode().splitlines()] == ["n1:f8", "n1-f7"]
    assert "node/n2" in err
    assert "node/n3 is not serving its read API" in err
    assert (await incident("ls", "--node", "n1"))[0] == 0
    assert (await incident("export", "n1-f7", "-f", "x"))[0] == 0
    assert (await incident("ls", "--node", "n9"))[0] == 5


async def test_fault_bundle_includes_the_gpu_incident(incident: Command, endpoint: str) -> None:
    store = EtcdStore([endpoint])
    keys = Keys(incident.env["INFCTL_CLUSTER"])
    try:
        notice = FaultNotice(
            fault_id="f1", group="a", launch="a-abcdefgh", generation=1, reason="xid", by="node/n1", caused_by="n1-f7"
        )
        await store.put(keys.fault("a", notice.launch), encode(notice))
        event = EventRecord(at=AT, kind="gpu.finding", subject=f"gpu/{GPU}", actor="node/n1", fault_id="n1-f7")
        await store.put(keys.event("e1"), encode(event))
    finally:
        await store.close()
    code, out, err = await incident("export", "fault/f1")
    assert (code, out.decode().split()[0]) == (0, "fault-f1.tar.gz")
    assert "missing from the bundle: log of a-abcdefgh" in err
    with tarfile.open(incident.folder / "fault-f1.tar.gz") as tar:
        inner = tar.extractfile("fault-f1/incident-n1-f7.tar.gz")
        assert inner is not None
        assert inner.read() == (incident.folder / "incidents" / "n1-f7.tar.gz").read_bytes()


async def test_ambiguous_id_requires_a_node(incident: Command, endpoint: str, tmp_path: Path) -> None:
    (tmp_path / "b").mkdir()
    async with serving(tmp_path / "b") as other:
        other.facts.node = "n2"
        finding = Finding(id="n1-f7", pci="", key="driver-silent", fault_class=FaultClass.INFO, source=Source.NVML,
                          evidence="", first_at=0.0, last_at=0.0, boot_id="b")  # fmt: skip
        save(tmp_path / "b", Incident(finding=finding, node="lies", saved_at=AT))
        await write_leases(endpoint, incident.env["INFCTL_CLUSTER"], n2=other.url)
        code, _, err = await incident("show", "n1-f7")
        assert code == 2
        assert "several nodes have an incident n1-f7: n1, n2" in err
        code, out, _ = await incident("show", "n1-f7", "--node", "n2")
        assert (code, out.decode().splitlines()[0]) == (0, "incident/n1-f7  driver-silent")


async def test_routes_require_the_token_and_reject_other_paths(daemon: Daemon) -> None:
    for path in ("", "/n1-f7", "/n1-f7/bundle"):
        assert (await ask(f"{daemon.url}/v1/incidents{path}"))[0] == 401
    assert (await ask(f"{daemon.url}/v1/incidents", TOKEN))[0] == 200
    document: dict[str, Any] = (await ask(f"{daemon.url}/v1/incidents/n1-f7", TOKEN))[1]
    assert (document["id"], document["node"], document["finding"]["class"]) == ("n1-f7", "n1", "reboot")
    for bad_id in ("x", "..%2f..%2ftoken", "%2e%2e", "a%00b", "..%2ftoken%00", "n1-f7%0a"):
        for suffix in ("", "/bundle"):
            assert (await ask(f"{daemon.url}/v1/incidents/{bad_id}{suffix}", TOKEN))[0] == 404
    assert (await ask(f"{daemon.url}/v1/incidents/x", "wrong" * 8))[0] == 401
