"""The `RequestStore` port on etcd and on Valkey. Sentinel and Cluster use TLS, and every Valkey has a password."""

import asyncio
import contextlib
import os
import signal
from pathlib import Path

import pytest
import pytest_asyncio

from infctl.adapters.etcd import EtcdStore
from infctl.adapters.migrating_store import MigratingStore
from infctl.domain.errors import LeaseLost, RequestStoreUnavailable, StoreFull
from infctl.domain.ids import stream_id
from infctl.ports.store import Compare, Delete, Events, Get, Put, Relist
from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import StreamRecord
from infctl_daemon.gateway.journal.writer import JournalWriter
from infctl_daemon.gateway.streams.fence import Fence
from tests.support.clients.stream_client import until
from tests.support.network.certs import Authority
from tests.support.store.etcd import BINARIES, LiveEtcd
from tests.support.store.memory_store import MemoryStore
from tests.support.store.valkey import PASSWORD, running_valkey

pytestmark = pytest.mark.asyncio(loop_scope="module")
KEYS = Keys()


@pytest_asyncio.fixture(scope="module", loop_scope="module", params=["etcd", "single", "sentinel", "cluster"])
async def store(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("store")
    async with contextlib.AsyncExitStack() as stack:
        if request.param == "etcd":
            etcd = await LiveEtcd(BINARIES[0], folder).start()
            stack.push_async_callback(etcd.close)
            store = EtcdStore(etcd.endpoints)
        else:
            servers = running_valkey(folder, request.param, tls=request.param != "single")
            store = (await stack.enter_async_context(servers)).connect()
        stack.push_async_callback(store.close)

        async def is_connected():  # on a busy machine, the first TLS handshake can outlast a sentinel's timeout
            with contextlib.suppress(RequestStoreUnavailable):
                await store.get(KEYS.idem("alice", "none"))
                return True

        await until(is_connected, 60, "the store answers")
        yield store


@pytest_asyncio.fixture(loop_scope="module")
async def lease(store):
    granted = await store.grant(120)
    yield granted.id
    await store.revoke(granted.id)


def new_request():
    return stream_id(0, os.urandom(11))


async def test_one_compare_and_swap_wins(store, lease):
    key = KEYS.idem("alice", "ab")
    compare = Compare.absent(key)
    for _ in range(2):
        swaps = (store.txn([compare], [Put(key, bytes([number]), lease)], [Get(key)]) for number in range(8))
        results = await asyncio.gather(*swaps)
        (winner,) = [number for number, result in enumerate(results) if result.succeeded]
        stored = await store.get(key)
        assert (stored.value, stored.mod_revision) == (bytes([winner]), results[winner].revision_of(key))
        assert {result.gets for result in results if not result.succeeded} == {((stored,),)}
        compare = Compare.unchanged(key, stored.mod_revision)


async def test_record_guards_all_keys_of_its_request(store, lease):
    request = new_request()
    keys = [KEYS.stream(request + "01"), KEYS.prompt(request), KEYS.segment(request + "01", 1, 0)]
    result = await store.txn([Compare.present(KEYS.stream(request + "00"))], [Put(key, b"x", lease) for key in keys])
    assert not result.succeeded
    assert (await store.txn([], [Get(key) for key in keys])).gets == ((), (), ())


@pytest.mark.parametrize("failing", range(3))
async def test_every_comparison_must_hold(store, lease, failing):
    request = new_request()
    keys = [KEYS.stream(f"{request}0{number}") for number in range(3)]
    await store.txn([], [Put(keys[failing], b"x", lease)])
    result = await store.txn([Compare.absent(key) for key in keys], [Put(KEYS.prompt(request), b"x", lease)])
    assert not result.succeeded and await store.get(KEYS.prompt(request)) is None


async def test_revision_is_not_reused(store, lease):
    key = KEYS.stream(new_request())
    first = await store.txn([], [Put(key, b"x", lease)])
    await store.txn([], [Delete(key)])
    await store.txn([], [Put(key, b"x", lease)])
    assert not (await store.txn([Compare.unchanged(key, first.revision_of(key))], [])).succeeded


async def test_prefix_is_read_in_order_and_deleted(store, lease):
    request = new_request()
    keys = [KEYS.segment(request + "00", 1, number) for number in range(300)]
    for start in range(3):
        await store.txn([], [Put(key, b"", lease) for key in keys[start::3]])
    await store.txn([], [Put(KEYS.segment(request + "01", 1, 0), b"other", lease)])
    prefix = f"{KEYS.tokens}{request}00/"
    whole, limited = (await store.txn([], [Get(prefix, prefix=True), Get(prefix, prefix=True, limit=2)])).gets
    assert [kv.key for kv in whole] == keys and limited == whole[:2]
    assert (await store.txn([], [Delete(prefix, prefix=True)])).deleted == 300
    assert [kv.value for kv in (await store.range(KEYS.request_tokens(request))).kvs] == [b"other"]


async def test_scan_yields_each_key_of_several_pages_once(store, lease):
    keys = sorted(KEYS.stream(new_request()) for _ in range(2100))
    for start in range(0, len(keys), 100):
        await store.txn([], [Put(key, b"x", lease) for key in keys[start : start + 100]])
    await store.txn([], [Put(KEYS.segment(new_request(), 1, 0), b"x", lease)])
    assert sorted([kv.key async for kv in store.scan(KEYS.streams)]) == keys


async def test_scan_during_migration_prefers_the_new_store(store, lease, tmp_path):
    old_key, shared_key = KEYS.stream(new_request()), KEYS.stream(new_request())
    old_store = MemoryStore()
    await old_store.txn([], [Put(old_key, b"old"), Put(shared_key, b"old")])
    await store.txn([], [Put(shared_key, b"new", lease)])
    both = MigratingStore(old_store, store, [KEYS.streams], tmp_path / "migrated")
    assert [(kv.key, kv.value) async for kv in both.scan(KEYS.streams)] == [(shared_key, b"new"), (old_key, b"old")]


async def test_a_start_during_an_etcd_outage_knows_that_the_migration_is_over(store, tmp_path):
    etcd = MemoryStore()
    marker = tmp_path / "migrated"
    first_run = asyncio.create_task(MigratingStore(etcd, store, [KEYS.streams], marker).run())
    await until(marker.exists, 10, "etcd is found empty")
    first_run.cancel()
    etcd.unavailable = True
    assert await MigratingStore(etcd, store, [KEYS.streams], marker).get(KEYS.stream(new_request())) is None


async def test_batch_over_partitions(store, lease):
    values = {KEYS.stream(new_request()): os.urandom(10_000) for _ in range(100)}
    result = await store.txn([], [Put(key, value, lease) for key, value in values.items()])
    listed = [(kv.key, kv.value, kv.mod_revision) for kv in (await store.range(KEYS.streams)).kvs]
    assert listed == [(key, values[key], result.revision_of(key)) for key in sorted(values)]
    failed = await store.txn([Compare.absent(min(values))], [], [Get(key) for key in values])
    assert not failed.succeeded and [kvs[0].value for kvs in failed.gets] == list(values.values())


async def test_keys_expire_singly_unless_renewed(store, lease):
    renewed, moved, expiring = (KEYS.response(f"@test/{name}") for name in "abc")
    renewed_lease = (await store.grant(3)).id
    await store.txn([], [Put(renewed, b"x", renewed_lease), Put(moved, b"x", renewed_lease)])
    await store.txn([], [Put(moved, b"x", lease), Put(expiring, b"x", (await store.grant(3)).id)])
    await store.txn([], [Put(expiring, b"y", keep_lease=True)])

    async def renew_until_expired():
        await store.keep_alive(renewed_lease, timeout=10)
        return await store.get(expiring) is None

    await until(renew_until_expired, 20, "the key expires", every=0.1)
    assert [kv.key for kv in (await store.range(KEYS.response("@test/"))).kvs] == [renewed, moved]
    await store.revoke(renewed_lease)
    assert [kv.key for kv in (await store.range(KEYS.response("@test/"))).kvs] == [moved]
    with pytest.raises(LeaseLost):
        await store.keep_alive(renewed_lease)


async def test_watch_reports_changes(store, lease):
    key = KEYS.stream(new_request())
    result = await store.txn([], [Put(key, b"x", lease)])
    async with contextlib.aclosing(store.watch(key, start_revision=result.revision)) as watch:
        changes = (item async for item in watch if isinstance(item, Events | Relist))
        await anext(changes)
        await store.txn([], [Delete(key)])
        assert (await anext(changes)).events[0].is_delete


async def test_status_has_the_size(store):
    assert (await store.status()).db_size_in_use > 0


async def test_refusals_are_typed(tmp_path):
    (tmp_path / "wrong").write_text("wrong")
    other_ca = Authority(tmp_path / "other").files().ca
    key = KEYS.prompt(new_request())
    async with running_valkey(tmp_path, tls=True) as valkey:
        for settings in ({"passwordFile": str(tmp_path / "wrong")}, {"passwordFile": ""}, {"ca": str(other_ca)}):
            store = valkey.connect(**settings)
            with pytest.raises(RequestStoreUnavailable) as refusal:
                await store.get(key)
            assert "PASSWORD_FILE" in refusal.value.hint
            await store.close()
        store = valkey.connect()
        put = Put(key, b"x", (await store.grant(60)).id)
        await store.txn([], [put])
        valkey.servers[0].client.config_set("maxmemory", 1)
        with pytest.raises(StoreFull):
            await store.txn([], [put])
        assert await store.get(key) and (await store.txn([], [Delete(key)])).deleted
        await store.close()


async def test_reader_of_the_manual_sees_no_prompts(tmp_path):
    manual = (Path(__file__).parents[2] / "docs/operate/request-store.md").read_text()
    (rule,) = [line for line in manual.splitlines() if line.startswith("ACL SETUSER")]
    request = new_request()
    async with running_valkey(tmp_path) as valkey:
        valkey.servers[0].client.execute_command(*rule.replace("PASSWORD", PASSWORD).split())
        writer = valkey.connect()
        reader = valkey.connect(user="reader")
        await writer.txn([], [Put(KEYS.stream(request), b"x", (await writer.grant(60)).id)])
        assert (await reader.range(KEYS.streams)).kvs == (await reader.range(KEYS.stream(request))).kvs != ()
        assert await reader.list_primaries()
        with pytest.raises(RequestStoreUnavailable):
            await reader.get(KEYS.prompt(request))
        await asyncio.gather(writer.close(), reader.close())


@pytest.mark.long
@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP])
@pytest.mark.parametrize("mode", ["sentinel", "cluster"])
async def test_failover(tmp_path, mode, fault):
    async with running_valkey(tmp_path, mode) as valkey:
        store = valkey.connect()
        lease = (await store.grant(120)).id

        async def write():
            with contextlib.suppress(RequestStoreUnavailable):
                await store.txn([], [Put(KEYS.stream(new_request()), b"x", lease) for _ in range(50)], timeout=3)
                return await store.status() and await store.range(KEYS.streams)

        assert await write()
        valkey.servers[0].process.send_signal(fault)
        assert not await write()
        await until(write, 60, "the new primary takes writes", every=0.2)
        await store.close()


async def test_a_dead_shard_ends_only_its_own_leases(tmp_path):
    async with running_valkey(tmp_path, "cluster") as valkey, contextlib.AsyncExitStack() as stack:
        store = valkey.connect()
        stack.push_async_callback(store.close)
        quota = (await store.status()).quota
        leases = [(await store.grant(60)).id for _ in range(40)]
        on_shard = {int(name.split(b":")[-1], 16) for name in valkey.servers[3].client.keys("*lease*")}
        valkey.servers[3].kill()
        assert (await store.status()).quota == quota
        key = next(key for key in map(KEYS.stream, iter(new_request, "")) if not store.is_shard_down(key))
        for lease in leases + [(await store.grant(60)).id for _ in range(40)]:
            await store.txn([], [Put(key, b"x", lease)])
            with pytest.raises(LeaseLost) if lease in on_shard else contextlib.nullcontext():
                await store.keep_alive(lease)


async def test_lost_takeover_fences_its_gateway(tmp_path):
    request = new_request()
    key = KEYS.stream(request)
    async with running_valkey(tmp_path) as valkey:
        store = valkey.connect()
        server = valkey.servers[0].client
        lease = (await store.grant(60)).id

        async def write_record(owner, term):
            record = StreamRecord(stream=request, owner=owner, term=term, attempt=1, state="DECODING")
            return (await store.txn([], [Put(key, encode(record), lease)])).revision_of(key)

        await write_record("first", 1)
        (name,) = server.keys(f"*{key}")
        on_replica = server.dump(name)
        fence = Fence(key, "second", 0, 2, lambda term: None, revision=await write_record("second", 2))
        server.restore(name, 0, on_replica, replace=True)
        writer = JournalWriter(store, fence_all=True)
        writer.put(KEYS.segment(request, 2, 5), b"x", lambda: lease, fence, fenced=False)
        await writer.drain(30)
        assert fence.gone and not (await store.range(KEYS.request_tokens(request))).kvs
        await store.close()
