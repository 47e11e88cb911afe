"""The request store's client through the routine upsets of a Valkey deployment."""

import asyncio
import contextlib
import signal
import socket

import pytest

from infctl.domain.errors import RequestStoreUnavailable
from infctl.ports.store import Get, Put
from infctl.store.keys import Keys
from tests.support.clients.stream_client import until
from tests.support.store.valkey import PASSWORD, running_valkey

pytestmark = [pytest.mark.faults, pytest.mark.timeout(300)]
KEYS = [Keys().stream(f"s{number}") for number in range(20)]
SENTINEL = pytest.param("sentinel", marks=pytest.mark.long)
CLUSTER = pytest.param("cluster", marks=pytest.mark.long)
MODES = ["single", SENTINEL, CLUSTER]


@pytest.fixture
async def valkey(tmp_path, mode):
    async with running_valkey(tmp_path, mode) as valkey:
        yield valkey


@pytest.fixture
def long_timeout(monkeypatch):
    """A busy machine can stop the test's own event loop for longer than the client waits for a connection."""
    monkeypatch.setattr("infctl.adapters.valkey.connection.TIMEOUT", 60)


@pytest.fixture
async def store(valkey):
    store = valkey.connect()
    await asyncio.gather(*(write(store) for _ in range(8)))  # fills the connection pool
    yield store
    await store.close()


async def write(store):
    lease = await store.grant(600)
    return await store.txn([], [Put(key, key.encode(), lease.id) for key in KEYS])


async def try_write(store):
    with contextlib.suppress(RequestStoreUnavailable):
        return await write(store)


async def assert_readable(store, **options):
    reads = (await store.txn([], [Get(key) for key in KEYS], **options)).gets
    assert [kv.value.decode() for (kv,) in reads] == KEYS


@pytest.mark.parametrize("mode", MODES)
async def test_closed_idle_connections_fail_nothing(valkey, store):
    for server in valkey.servers:
        server.client.client_kill_filter(_type="normal", skipme=True)
    await asyncio.sleep(0.2)
    await asyncio.gather(*(write(store) for _ in range(8)))


@pytest.mark.parametrize("mode", ["single", CLUSTER])
async def test_lost_scripts_need_no_script_command(valkey, store):
    for server in valkey.servers:
        server.client.script_flush()
        server.client.execute_command("ACL", "SETUSER", "default", "-script")
    await write(store)
    await assert_readable(store)


@pytest.mark.parametrize("mode", ["single", CLUSTER])
async def test_late_reply_reaches_no_other_call(long_timeout, valkey, store):
    for _ in range(5):  # more calls than the client has connections
        for server in valkey.servers:
            server.process.send_signal(signal.SIGSTOP)
        await asyncio.gather(*(store.get(KEYS[0], timeout=0.1) for _ in range(32)), return_exceptions=True)
        for server in valkey.servers:
            server.process.send_signal(signal.SIGCONT)
        await asyncio.gather(*(assert_readable(store, timeout=60) for _ in range(32)))


@pytest.mark.parametrize("mode", [SENTINEL, CLUSTER])
async def test_restart_of_all_servers(valkey, store):
    for server in valkey.servers:
        server.kill()
    for _ in range(6):
        assert not await try_write(store)
    for server in valkey.servers:
        await server.start()
    await until(lambda: try_write(store), 60, "writes work again", every=0.2)


@pytest.mark.parametrize("mode", [SENTINEL, "cluster"])
async def test_planned_failover(valkey, store, mode):
    primary, replica, *others = valkey.servers
    if mode == "sentinel":
        others[0].client.execute_command("SENTINEL", "FAILOVER", "requests")
    else:
        replica.client.execute_command("CLUSTER", "FAILOVER")
    await until(lambda: primary.client.info()["role"] == "slave", 60, "the primary is demoted", every=0.2)
    await write(store)
    await assert_readable(store)


@pytest.mark.parametrize("mode", ["sentinel"])
async def test_silent_sentinels_are_skipped(valkey):
    """Two of five Sentinels may be down, and a lost host refuses no connection."""
    with socket.create_server(("127.0.0.1", 0)) as first, socket.create_server(("127.0.0.1", 0)) as second:
        silent = "".join(f"127.0.0.1:{listener.getsockname()[1]}," for listener in (first, second))
        store = valkey.connect(url=valkey.settings["url"].replace("://", f"://{silent}"))
        try:
            await write(store)
        finally:
            await store.close()


@pytest.mark.parametrize("mode", ["cluster"])
async def test_resharding_hides_no_key(valkey, store):
    source, _, target, _ = (server.client for server in valkey.servers)
    name = source.keys("*/streams/s*")[0]
    key = name.decode().partition("}")[2]
    slot = source.execute_command("CLUSTER", "KEYSLOT", name)
    target_id = target.execute_command("CLUSTER", "MYID")
    target.execute_command("CLUSTER", "SETSLOT", slot, "IMPORTING", source.execute_command("CLUSTER", "MYID"))
    source.execute_command("CLUSTER", "SETSLOT", slot, "MIGRATING", target_id)
    for moved in sorted(source.execute_command("CLUSTER", "GETKEYSINSLOT", slot, 100)):  # the index first
        source.migrate("127.0.0.1", valkey.servers[2].port, moved, 0, 5000, auth=PASSWORD)
        with contextlib.suppress(RequestStoreUnavailable):
            assert await store.get(key)
    for client in (target, source):
        client.execute_command("CLUSTER", "SETSLOT", slot, "NODE", target_id)
    await assert_readable(store)


@pytest.mark.parametrize("mode", MODES)
async def test_renewed_certificate_needs_no_restart(tmp_path, mode):
    async with running_valkey(tmp_path, mode, tls=True) as valkey:
        valkey.authority.issue("client", expired=True)
        files = valkey.authority.files("client")
        store = valkey.connect(cert=str(files.cert), key=str(files.key))
        try:
            assert not await try_write(store)
            valkey.authority.issue("client", cn="renewed")
            await until(lambda: try_write(store), 10, "the new certificate is used", every=0.2)
        finally:
            await store.close()


@pytest.mark.parametrize("mode", MODES)
async def test_error_tells_a_missing_password_from_an_outage(valkey):
    async with contextlib.AsyncExitStack() as stack:
        store = valkey.connect(passwordFile="")
        stack.push_async_callback(store.close)
        with pytest.raises(RequestStoreUnavailable, match="Authentication required") as refusal:
            await write(store)
        assert "INFCTL_REQUEST_STORE_PASSWORD_FILE" in refusal.value.hint
        for server in valkey.servers:
            server.kill()
        with pytest.raises(RequestStoreUnavailable) as outage:
            await write(store)
        assert "running" in outage.value.hint
