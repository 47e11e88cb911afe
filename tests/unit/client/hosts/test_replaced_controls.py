"""Tokens and logins outlast the control hosts that they were made with."""

import dataclasses
import os
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from infctl.adapters.etcd.admin import EtcdAdmin
from infctl.cli.options import ClusterFlags
from infctl.client.connect import open_cluster
from infctl.client.diagnose import cluster_status
from infctl.client.hosts import api
from infctl.client.hosts.state import ClusterInfo, HostState, Reply
from infctl.client.hosts.tokens import Token, parse_token
from infctl.client.hosts.units import write_context
from infctl.config.context import load_contexts, logins_home, save_context
from infctl.domain.errors import NodeUnreachable, UsageError
from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.records.access import CONTROL, HostReport, Identity
from tests.support.store.memory_store import MemoryStore

TOKEN = Token("worker", "", ["127.0.0.1"], bytes(32), "secret", ["llm.test"])
OLD = ClusterInfo(
    name="prod", controls=["127.0.0.1"], certificate_seconds=60, snapshot_seconds=60, gateway_names=["llm.test"]
)
NEW = replace(OLD, controls=["127.0.0.2", "127.0.0.3"])


def test_control_replaces_the_addresses_of_a_token():
    assert parse_token(TOKEN.text, "GPU-9.test") == replace(TOKEN, controls=["gpu-9.test"])
    with pytest.raises(UsageError, match="--control"):
        parse_token(TOKEN.text, "https://gpu-9.test")
    with pytest.raises(UsageError, match="not a whole token"):
        parse_token(replace(TOKEN, gateway_names=["a/b"]).text)


class Laptop:
    """Has a login from the time of OLD. `servers` stands in for the control hosts."""

    def __init__(self):
        self.folder = logins_home() / "prod"
        self.servers = {}
        self.calls = 0
        state = HostState(name="amy", kind="operator", secret="", cluster=OLD, contexts_file=str(load_contexts().path))
        state.save(self.folder)
        (self.folder / "ca.pem").touch()
        write_context(state, "prod", self.folder, make_current=True)

    async def call(self, controls, ca, path):
        self.calls += 1
        for address in controls:
            if address in self.servers:
                return Reply(cluster=self.servers[address])
        raise NodeUnreachable("no control host answers")

    def resolve_days_later(self):
        os.utime(self.folder / "cluster.json", (0, 0))
        return ClusterFlags().resolve().endpoints


@pytest.fixture
def laptop(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    laptop = Laptop()
    monkeypatch.setattr(api, "call", laptop.call)
    return laptop


@pytest.mark.parametrize("server", ["127.0.0.1", "llm.test"])
async def test_a_login_follows_the_control_hosts(laptop, server):
    laptop.servers = {server: NEW}
    assert laptop.resolve_days_later() == NEW.endpoints
    newer = replace(NEW, controls=["127.0.0.4"])
    laptop.servers = {"127.0.0.3": newer}
    assert laptop.resolve_days_later() == newer.endpoints


def test_an_outage_delays_only_one_command(laptop):
    assert laptop.resolve_days_later() == OLD.endpoints
    assert ClusterFlags().resolve().endpoints == OLD.endpoints
    assert laptop.calls == 1


def test_a_host_from_before_a_restore_is_not_followed(laptop):
    laptop.servers = {"llm.test": replace(NEW, restored_at=1.0)}
    laptop.resolve_days_later()
    laptop.servers = {"llm.test": OLD}
    assert laptop.resolve_days_later() == NEW.endpoints


def test_edited_endpoints_stay(laptop):
    save_context(dataclasses.replace(load_contexts().contexts["prod"], endpoints=("localhost:1",)), make_current=True)
    laptop.servers = {"llm.test": NEW}
    assert laptop.resolve_days_later() == ("localhost:1",)


@pytest.mark.parametrize("command", ["cluster status", "get nodes"])
async def test_a_login_learns_of_new_control_hosts_with_its_next_command(laptop, monkeypatch, command):
    store = MemoryStore()
    keys = Keys("prod")
    for address in ("127.0.0.1", *NEW.controls):
        host = Identity(name=f"gpu-{address[-1]}", kind=CONTROL, digest="", address=address, report=HostReport())
        await store.put(keys.identities + host.subject, encode(host))
    target = dataclasses.replace(ClusterFlags().resolve(), tls=None)
    if command == "cluster status":
        monkeypatch.setattr(cluster_status, "EtcdStore", lambda *_, **__: store)
        monkeypatch.setattr(EtcdAdmin, "members", AsyncMock(return_value=()))
        await cluster_status.read_status(target)
    else:
        monkeypatch.setattr("infctl.client.connect.ClusterStore", lambda *_, **__: store)
        async with open_cluster(target):
            pass
    assert ClusterFlags().resolve().endpoints == (*OLD.endpoints, *NEW.endpoints)
