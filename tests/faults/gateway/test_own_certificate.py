"""Commands work with a gateway whose certificate has only a DNS name and comes from a CA that they do not know."""

import asyncio
import json
import subprocess
from pathlib import Path

import pytest

from infctl.store.codec import decode
from infctl.store.records.gateways import GatewayRecord
from tests.support.clients.stream_client import until
from tests.support.clusters.cluster import BIN, Cluster, running
from tests.support.clusters.drills import ALLOW_DRILLS
from tests.support.doctor import wait_for_finding
from tests.support.network.certs import HAVE_OPENSSL, Authority

pytestmark = [
    pytest.mark.faults,
    pytest.mark.timeout(400),
    pytest.mark.skipif(not HAVE_OPENSSL, reason="needs openssl"),
]


async def chat(cluster: Cluster) -> None:
    argv = [str(BIN / "infctl"), "chat", "--max-tokens", "4"]
    process = await asyncio.to_thread(subprocess.run, argv, env=cluster.env, input=b"Hi\n", capture_output=True)
    assert process.returncode == 0 and process.stdout.strip(), process.stderr


@pytest.mark.parametrize("workers", [2, pytest.param(1, marks=pytest.mark.long)])
async def test_chat_follows_a_renewal_and_doctor_sees_a_lost_key(tmp_path: Path, workers: int) -> None:
    company = Authority(tmp_path / "company")
    cert = company.issue("llm", host="DNS:llm.example.com")
    config = tmp_path / "gateway.yaml"
    config.write_text(f"workers: {workers}\ntls: {{cert: {cert}, key: {cert.with_suffix('.key')}}}\n")
    as_in_unit = ["env", f"INFCTL_HANDOVER_SOCKET={tmp_path}/gateway.sock"]
    gateway = [*as_in_unit, str(BIN / "infctl-gateway"), "--config", str(config)]
    async with running(tmp_path, ["a"], tp=1, gateway=gateway) as cluster:

        async def is_published() -> bool:
            records = [decode(GatewayRecord, kv.value) for kv in (await cluster.store.range(cluster.keys.gateways)).kvs]
            return any(record.certificate == cert.read_text().strip() for record in records)

        await until(is_published, 60, "the record has the certificate", every=0.1)
        await chat(cluster)
        company.issue("llm", host="DNS:*.example.org")
        await until(is_published, 60, "the record has the new certificate", every=0.1)
        await chat(cluster)

        config.write_text(config.read_text().replace("llm.key", "lost.key"))
        finding = await wait_for_finding(cluster, "gateway/gw1: could not start again: it cannot read .*lost.key")
        assert finding.answer == "bad"


@pytest.mark.long
async def test_drills_reach_it(tmp_path: Path) -> None:
    cert = Authority(tmp_path / "company").issue("llm", host="DNS:llm.example.com")
    gateway = [str(BIN / "infctl-gateway"), "--tls-cert", str(cert), "--tls-key", str(cert.with_suffix(".key"))]
    async with running(tmp_path, tp=1, sim=("--sim-decode-seconds", "0.02"), gateway=gateway) as cluster:
        (tmp_path / "policy.yaml").write_text(ALLOW_DRILLS)
        assert (await cluster.cli("apply", "-f", str(tmp_path / "policy.yaml"), "--yes"))[0] == 0
        for drill in ("parity", "client-leaves-midway"):  # the second has a load generator in another process
            _, out, err = await cluster.cli("drill", "run", drill, "--untimed", "--yes", "-o", "json")
            assert out, err
            assert any(answer["tokens"] for answer in json.loads(out)["status"]["answers"]), out
