"""A control host's files hold no request data, and restoring one brings back nothing that is revoked."""

import asyncio
import hashlib
import os
import shutil
import time
from contextlib import aclosing, asynccontextmanager
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from infctl.adapters.etcd import EtcdStore
from infctl.client.hosts import registry, revocations, snapshots
from infctl.client.hosts.state import ClusterInfo, HostState, Request
from infctl.client.hosts.tokens import create_token
from infctl.client.ops import identities
from infctl.client.ops.auth_certs import create_ca
from infctl.client.ops.cluster_keys import ClusterKeys
from infctl.domain.errors import ConfigError, StartFailed
from infctl.ports.store import Delete
from infctl.store.keys import Keys
from infctl.store.records.access import Identity
from tests.support.store.etcd import BINARIES, live_etcd

pytestmark = pytest.mark.faults

KEYS = Keys()
CLUSTER = ClusterInfo(name="default", controls=["127.0.0.1"], certificate_seconds=60, snapshot_seconds=60)
STATE = HostState(name="gpu-1", kind="control", secret="", address="127.0.0.1", cluster=CLUSTER)
PROMPT = b"my diagnosis is "
AMY = Identity(name="amy", kind="admin", digest="a" * 64)


class Host:
    """A control host's folders, with a real etcd that has no TLS."""

    def __init__(self, folder, binary, monkeypatch):
        self.folder = folder
        self.binary = binary
        self.monkeypatch = monkeypatch
        self.snapshots = folder / "snapshots"
        self.etc = folder / "etc"
        create_ca(self.etc, datetime.now(UTC))
        paths = {"SNAPSHOTS": self.snapshots, "SECRETS": self.snapshots / "infctl", "FOLDER": self.etc}
        for name, path in {**paths, "DATA": folder / "etcd/data", "PROGRAMS": binary.path.parent}.items():
            monkeypatch.setattr(snapshots, name, path)
        self.act_as(self.etc)

    def act_as(self, folder):
        self.monkeypatch.setattr(revocations, "FOLDER", folder)

    @asynccontextmanager
    async def running(self, name="etcd"):
        async with live_etcd(self.binary, self.folder / name) as etcd:
            self.monkeypatch.setattr(registry, "EtcdStore", lambda *_, **__: EtcdStore(etcd.endpoints))
            async with aclosing(registry.Registry("default", [])) as connected:
                yield connected

    @asynccontextmanager
    async def restored(self, snapshot):
        shutil.rmtree(self.folder / "restored", ignore_errors=True)
        await snapshots._run_tool("restore", snapshot, f"--data-dir={self.folder}/restored/data")
        async with self.running("restored") as connected:
            yield connected

    def find_prompts(self, *folders):
        files = [path for folder in folders for path in folder.rglob("*") if path.is_file()]
        return [path.name for path in files if PROMPT in path.read_bytes()]


@pytest.fixture
def host(request, tmp_path, monkeypatch):
    return Host(tmp_path, getattr(request, "param", BINARIES[-1]), monkeypatch)


async def fill(store):
    """Return what must survive. It takes three levels of pages, and request data is in free pages and old revisions."""
    await store.put(KEYS.response("freed"), PROMPT * 9000)
    await store.txn([], [Delete(KEYS.response("freed"))])
    await store.compact(await store.put(KEYS.ca_digest, b"ca"), physical=True)
    kept = {KEYS.pool_spec(f"p{number}"): os.urandom(number * 30) for number in range(200)}
    for number, (key, value) in enumerate(kept.items()):
        await store.put(key, value)
        prefixes = (KEYS.prompts, KEYS.tokens, KEYS.response(""), KEYS.blocks("amy", "0"), KEYS.root + "tool-data/")
        await store.put(f"{prefixes[number % 5]}{number % 7}", PROMPT * (1 + number))
    await store.txn([], [Delete(KEYS.prompts, prefix=True)])
    return kept | {KEYS.ca_digest: b"ca"}


async def read_all(store):
    return {kv.key: kv.value for kv in (await store.range("/")).kvs}


@pytest.mark.parametrize("host", BINARIES, ids=lambda binary: binary.version_text, indirect=True)
async def test_no_file_keeps_a_prompt_and_each_restores(host):
    old_snapshot = host.snapshots / "scheduled-20200101T000000Z-1.db"
    set_aside = host.folder / "etcd/data.old-1"
    async with host.running() as live:
        kept = await fill(live.store)
        snapshot = await snapshots.take(STATE, snapshots.MANUAL)
        assert not host.find_prompts(host.snapshots)
        with old_snapshot.open("wb") as file:  # as 0.5.0 wrote it
            await live.store.download(file, timeout=60)
    shutil.copy(old_snapshot, host.snapshots / ".scheduled.part")
    os.utime(old_snapshot, (0, 1000))
    snapshots.DATA.rename(set_aside)
    assert {old_snapshot.name, "db"} < set(host.find_prompts(host.snapshots, set_aside))

    await snapshots.remove_request_data(STATE)
    assert not host.find_prompts(host.snapshots, set_aside)
    assert not snapshots.list_request_data()
    assert old_snapshot.stat().st_mtime == 1000
    for path in (snapshot, old_snapshot, set_aside / "snapshot.db"):
        assert path.stat().st_mode & 0o777 == 0o600
        async with host.restored(path) as restored:
            assert await read_all(restored.store) == kept
            await restored.store.txn([], [Delete(KEYS.pools, prefix=True)])  # etcd can also take our trees apart
            await restored.store.compact(await restored.store.put(KEYS.ca_digest, b"new"), physical=True)
            assert await read_all(restored.store) == {KEYS.ca_digest: b"new"}


async def test_a_failure_leaves_no_copy_and_destroys_nothing(host, monkeypatch):
    async with host.running() as live:
        await fill(live.store)
        whole = (await snapshots.take(STATE, snapshots.MANUAL)).rename(host.folder / "whole").read_bytes()
        with monkeypatch.context() as patch, pytest.raises(StartFailed):
            patch.setattr(snapshots, "PROGRAMS", host.folder)
            await snapshots.take(STATE, snapshots.SCHEDULED)
    assert [path.name for path in host.snapshots.iterdir()] == ["infctl"]

    database = host.folder / "etcd/data.old-1/member/snap/db"
    database.parent.mkdir(parents=True)
    database.write_bytes(whole[: len(whole) // 2])
    with pytest.raises(ConfigError, match="member may hold prompts"):
        await snapshots.remove_request_data(STATE)
    assert [path.name for path in database.parents[2].iterdir()] == ["member"]


async def remove_person(live, subject):
    removal = asyncio.create_task(identities.remove(live.store, KEYS, subject, reason=""))
    async with asyncio.timeout(30):
        while not removal.done():
            await live.reconcile()
    await removal


async def list_access(live):
    return {key.removeprefix(KEYS.root) for key in await live.export_access()}


@pytest.fixture
async def revoked(host):
    """A snapshot, after which two keys, a token and amy were revoked. Amy has joined again with the same secret."""
    async with host.running() as live:
        await live.store.put(KEYS.ca_digest, b"ca")
        for name in "abc":
            await ClusterKeys(live.store, KEYS).add({"name": name, "sha256": name * 64})
        ca = (host.etc / "ca.pem").read_text()
        token = await create_token(live.store, KEYS, "admin", [], ca, gateway_names=[], name="amy")
        await live.register(AMY)
        await live.register(replace(AMY, name="bob"))
        before = (await snapshots.take(STATE, snapshots.MANUAL)).rename(host.folder / "before.db")
        for name in "ac":  # a change neither hides a key from its revocation nor counts as one
            await ClusterKeys(live.store, KEYS).change(name, {"concurrent": 2})
        for name in "ab":
            await ClusterKeys(live.store, KEYS).revoke(name * 12)
        await remove_person(live, "user/amy")
        await live.register(AMY, token.secret)
        await revocations.enforce(live, snapshots.SECRETS)
        await live.reconcile()
        remaining = {"access/ca", "access/keys/" + "c" * 12, "identities/user/bob"}
        assert await list_access(live) == {*remaining, "identities/user/amy"}
    return SimpleNamespace(snapshot=before, remaining=remaining)


async def test_what_the_backup_knows_to_be_revoked_is_never_valid(host, revoked):
    (host.etc / "revocations").unlink()  # as on a new host
    revocations.import_from(snapshots.SECRETS)
    await snapshots._copy_for_restore(revoked.snapshot, host.folder / "copy.db", KEYS)
    async with host.restored(host.folder / "copy.db") as restored:
        assert await list_access(restored) == revoked.remaining
        assert await restored.auth.users() == set(replace(AMY, name="bob").etcd_users)


async def sync_worker(host, live):
    """Do what the agents of a worker and of this host do."""
    worker = host.folder / "worker"

    async def call(**fields):
        host.act_as(host.etc)
        reply = await revocations.answer(live, Request(name="gpu-2", kind="worker", secret="", **fields))
        host.act_as(worker)
        return reply

    host.act_as(worker)
    if (received := await call(revocations_digest=revocations.read_digest())) is not None:
        await revocations.exchange(received, lambda entries: call(revocations=entries))
    host.act_as(host.etc)
    await revocations.enforce(live, snapshots.SECRETS)
    await live.reconcile()
    return received


async def test_a_worker_repeats_revocations_but_makes_none(host, revoked, monkeypatch):
    monkeypatch.setattr(revocations, "MAX_ENTRIES", 5)
    async with host.restored(revoked.snapshot) as restored:
        entries = (host.etc / "revocations").read_text()
        (host.etc / "revocations").unlink()
        bob = await restored.store.get(KEYS.identities + "user/bob")
        forged = f"{int(time.time()) + 9}-{revocations.fingerprint(KEYS, bob.key, bob.value)}-{entries[-33:-1]}"
        (host.folder / "worker").mkdir()
        (host.folder / "worker/revocations").write_text(f"{entries}{forged}\n")
        await sync_worker(host, restored)
        assert await list_access(restored) == revoked.remaining
        assert (host.etc / "revocations").read_text() == entries

        (host.folder / "worker/revocations").write_text(entries)
        for number in range(3):
            digest = hashlib.sha256(bytes(number)).hexdigest()
            await ClusterKeys(restored.store, KEYS).add({"name": "more", "sha256": digest})
            await ClusterKeys(restored.store, KEYS).revoke(digest[:12])
        assert [await sync_worker(host, restored) is None for _ in range(3)] == [True, False, True]
        assert len((await restored.store.range(KEYS.revocations)).kvs) == 5
        for folder in (host.etc, host.folder / "worker", snapshots.SECRETS):
            assert len((folder / "revocations").read_text().splitlines()) == 5
