"""The journals and settings in `infctl debug bundle`. Everything that must stay out of it contains "hush"."""

import json
import os
from pathlib import Path

import pytest
import yaml

from infctl.adapters import host_files
from infctl.client.connect import ClusterTarget
from infctl.client.diagnose.support_bundle import collect
from infctl.client.hosts.tokens import Token
from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import NodeLease, NodeStatus
from tests.support.clients.readapi import ask, serving
from tests.support.store.etcd import store_on

OPERATOR = "hush-operator-0123456789"
VIEWER = "hush-viewer-0123456789"
JOIN_TOKEN = Token("worker", "", ["10.0.0.1"], bytes(32), "x" * 24).text
FILES = {
    "node.yaml": "# the old password was hush\nnode: n1\naddress: 10.0.0.1\nhub: {tokenFile: /etc/infctl/hf.token}\n",
    "gateway.yaml": "requestStore: {url: 'valkey://:hush@valkey:6379', password: hush}\n",
    "gateway.cluster.yaml": "workers: 4\n",
    "node.cluster.yaml": "labels: {hush\n",
    "gateway-keys.yaml": "keys: [{name: hush, sha256: hush}]\n",
    "keys.yaml": "keys: [{name: hush, sha256: hush}]\n",
    "cluster.json": '{"secret": "hush-of-the-host"}',
    "access.json": '{"access/settings": "hush"}',
    "ca.key": "hush",
    "api.key": "hush-first-key",
    "operator.token": OPERATOR,
    "viewer.token": VIEWER,
    "tokens": f"{OPERATOR}\nviewer {VIEWER}\n",
    "settings/valkey": "hush-for-valkey\n",
    "settings/node.yaml": "word: hush\n",
}
TRACEBACK = 'Traceback (most recent call last):\n  File "a.py", line 1, in f\n    f(x)\nKeyError: hush\nhush: more'
JOURNALS: dict[str, list[object]] = {
    "infctl-noded": [
        {"event": "launch ended", "group": "llama-0", "message": 'Receive: {"text": "hush"}'},
        {"event": "started", "argv": '["--api-key", "hush"]', "env": "HF_TOKEN=hush"},
    ],
    "infctl-gateway": [
        {"event": "worker.rests", "launch": "llama-0-abc", "why": "cannot parse hush"},
        {"event": "failed", "exception": TRACEBACK},
        {"event": "refused", "why": "sk-infctl-hush0123456789abcdef and hush-for-valkey and hush-first-key"},
        {"event": "debug", "prompt": "hush"},
        '{"event": "cut off", "why": "hush',
    ],
    "infctl-cluster": [f"sync: 10.0.0.2 refused hush-of-the-host, {OPERATOR} and {JOIN_TOKEN}"],
    "etcd": [
        {"caller": "util.go:170", "msg": "apply request took too long", "request": 'put:<value:"hush">'},
        'read-only range request "key:/infctl/default/access/keys/hush" took too long',
    ],
}


@pytest.fixture
def etc(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A host's /etc/infctl, and a journalctl that prints `JOURNALS`."""
    folder = tmp_path / "etc"
    (folder / "settings").mkdir(parents=True)
    for name, text in FILES.items():
        (folder / name).touch(0o600)
        (folder / name).write_text(text)
    for unit, entries in JOURNALS.items():
        messages = [entry if isinstance(entry, str) else json.dumps(entry) for entry in entries]
        lines = [f"2027-01-04T09:00:00.000000+0000 gpu-1 {unit}[7]: {message}\n" for message in messages]
        (tmp_path / f"--unit={unit}").write_text("".join(lines))
    (tmp_path / "journalctl").write_text(f'#!/bin/sh\ncat "{tmp_path}/$2"\n')
    (tmp_path / "journalctl").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr(host_files, "FOLDER", folder)
    return folder


@pytest.fixture
def tokens(etc: Path, tmp_path: Path) -> Path:
    """The token file of a manual setup, which has no cluster.json beside it."""
    return (etc / "tokens").copy_into(tmp_path, preserve_metadata=True)


def check_host(files: dict[str, str], node: str) -> None:
    everything = json.dumps(files)
    assert "hush" not in everything and JOIN_TOKEN[20:] not in everything
    texts = {Path(name).name: text for name, text in files.items() if name.startswith(f"hosts/{node}/")}
    assert texts.keys() == {"node.yaml", "gateway.yaml", "gateway.cluster.yaml", *(f"{unit}.log" for unit in JOURNALS)}
    assert yaml.safe_load(texts["node.yaml"]) == yaml.safe_load(FILES["node.yaml"])
    assert texts["gateway.cluster.yaml"] == "workers: 4\n"
    assert '"launch ended", "group": "llama-0"' in texts["infctl-noded.log"]
    assert all(word in texts["infctl-gateway.log"] for word in ("llama-0-abc", "a.py", "KeyError"))
    assert "10.0.0.2 refused" in texts["infctl-cluster.log"]
    assert "apply request took too long" in texts["etcd.log"]


async def test_operator_gets_every_host_that_answers(etc: Path, tokens: Path, endpoint: str, tmp_path: Path) -> None:
    keys = Keys("with-hosts")
    async with serving(tmp_path, token_file=tokens) as daemon, store_on(endpoint) as store:
        await store.put(
            keys.node_lease("n1"), encode(NodeLease(node="n1", boot_id="b", incarnation="i", address=daemon.url))
        )
        await store.put(keys.node_status("n2"), encode(NodeStatus(node="n2")))
        files = await collect(
            ClusterTarget(
                endpoints=(endpoint,), cluster=keys.cluster, read_token_file=etc / "operator.token", origin="test"
            )
        )
    check_host(files, "n1")
    check_host(files, "n1.local")  # the daemon has another boot id, so this machine is another host of that name
    missing = files["about.json"]["missing"]
    assert "journals and settings of node/n2: its daemon is down; run sudo infctl debug bundle there" in missing
    assert f"node/n1: {etc}/node.cluster.yaml: it is not valid YAML" in missing


async def test_this_host_is_read_without_etcd(etc: Path) -> None:
    files = await collect(ClusterTarget(endpoints=("127.0.0.1:1",), cluster="default", origin="test"))
    check_host(files, "n1")
    assert any("other hosts: run sudo infctl debug bundle there" in line for line in files["about.json"]["missing"])


async def test_only_an_operators_token_reads_them(tokens: Path, tmp_path: Path) -> None:
    async with serving(tmp_path, token_file=tokens) as daemon:
        statuses = [(await ask(f"{daemon.url}/v1/host-bundle", token))[0] for token in ("", VIEWER, OPERATOR)]
        assert statuses == [401, 403, 200]
    async with serving(tmp_path) as daemon:
        assert (await ask(f"{daemon.url}/v1/host-bundle", OPERATOR))[0] == 403, "any user of the host can ask this one"


def test_a_journal_that_cannot_be_read_is_named(etc: Path, tmp_path: Path) -> None:
    (tmp_path / "--unit=etcd").unlink()
    files = host_files.read_host_files()
    assert "infctl-noded" in files.journals
    assert any(line.startswith("the journal of etcd: ") for line in files.missing)
