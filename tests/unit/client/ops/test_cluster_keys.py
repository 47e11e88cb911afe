"""Importing, changing and revoking API keys, in a cluster and under `infctl serve`."""

import asyncio

import pytest

from infctl.client.local.plan import Layout
from infctl.client.ops.cluster_keys import ClusterKeys, id_of
from infctl.client.serve.api_keys import ServerKeys
from infctl.config.security.api_keys import load_keys
from infctl.config.security.api_keys_edit import new_key, parse_changes
from infctl.domain.errors import Conflict, NotFound
from infctl.store.keys import Keys
from infctl_daemon.gateway.auth.api_keys import ApiKeyStore
from infctl_daemon.runtime import log
from tests.support.store.memory_store import MemoryStore
from tests.support.store.racing_store import RacingStore

KEYS = Keys()
AMY = new_key("amy", secret="sk-amy", settings=["concurrent=2", "models=[a]"], expires="2030-01-01").fields


@pytest.fixture
def layout(tmp_path):
    return Layout(tmp_path)


@pytest.fixture
async def server(layout):
    server = ServerKeys(MemoryStore(), KEYS, layout)
    await server.start({}, pytest.fail)
    return server


@pytest.fixture(params=["cluster", "serve"])
def api_keys(request, server):
    return server if request.param == "serve" else ClusterKeys(MemoryStore(), KEYS)


def gateway_of(layout):
    return ApiKeyStore(layout.api_keys, log.get("test"))


async def test_a_change_keeps_the_secret_and_other_limits(api_keys):
    successor = new_key("amy").fields
    bob = new_key("bob").fields
    for entry in (AMY, successor, bob):
        await api_keys.add(entry)
    changes = parse_changes(["concurrent=8"], ["expires"])
    assert await api_keys.change("amy", changes) == {
        id_of(AMY): 'concurrent 2 -> 8, expires "2030-01-01" -> unset',
        id_of(successor): "concurrent unset -> 8",
    }
    assert set((await api_keys.change("amy", changes)).values()) == {""}
    await api_keys.change(id_of(successor), parse_changes(["weight=2"], []))
    assert await api_keys.read() == {
        id_of(AMY): {"name": "amy", "sha256": AMY["sha256"], "concurrent": 8, "models": ["a"]},
        id_of(successor): successor | {"concurrent": 8, "weight": 2},
        id_of(bob): bob,
    }
    with pytest.raises(NotFound):
        await api_keys.change("eve", changes)


async def test_an_import_neither_replaces_a_key_nor_undoes_a_revocation(api_keys):
    await api_keys.add(AMY)
    await api_keys.add(AMY)
    with pytest.raises(Conflict, match=r"already key \w+ of amy"):
        await api_keys.add(new_key("bob", secret="sk-amy").fields)
    assert await api_keys.read() == {id_of(AMY): AMY}
    await api_keys.revoke(id_of(AMY))
    with pytest.raises(Conflict, match="revoked"):
        await api_keys.add(new_key("bob", secret="sk-amy").fields)
    assert await api_keys.read() == {}


async def test_a_change_loses_against_a_revocation():
    store = RacingStore()
    api_keys = ClusterKeys(store, KEYS)
    await api_keys.add(AMY)
    store.before_next_write = lambda: ClusterKeys(store, KEYS).revoke(id_of(AMY))
    with pytest.raises(Conflict):
        await api_keys.change("amy", {"concurrent": 8})
    assert await api_keys.read() == {}


async def test_a_server_stays_closed_without_its_last_key(server, layout):
    assert gateway_of(layout).allows_anonymous and gateway_of(layout).opens_operator_routes
    await server.add(AMY)
    assert not gateway_of(layout).allows_anonymous and not gateway_of(layout).opens_operator_routes
    await server.revoke(id_of(AMY))
    assert not gateway_of(layout).allows_anonymous
    await server.start({}, pytest.fail)
    assert not gateway_of(layout).allows_anonymous
    layout.key_required.unlink()
    await server.start({}, pytest.fail)
    assert gateway_of(layout).allows_anonymous


async def test_the_key_of_a_flag_lasts_as_long_as_the_flag(server, layout):
    await server.start({"client": "one", "admin": "root"}, pytest.fail)
    await server.change("client", {"concurrent": 3})
    await server.start({"client": "one"}, pytest.fail)
    assert gateway_of(layout).of("one").limits.concurrent == 3 and gateway_of(layout).of("root") is None

    await server.start({"client": "two"}, pytest.fail)
    assert gateway_of(layout).of("one") is None
    await server.revoke(gateway_of(layout).of("two").id)
    assert not gateway_of(layout).allows_anonymous
    warnings = []
    await server.start({"client": "two"}, warnings.append)
    assert gateway_of(layout).of("two") is None and not gateway_of(layout).allows_anonymous
    assert "--api-key has been revoked" in warnings[0]

    await server.start({}, pytest.fail)
    assert gateway_of(layout).allows_anonymous


async def test_a_flag_does_not_take_over_a_stored_key(server, layout):
    await server.add(AMY)
    warnings = []
    await server.start({"admin": "sk-amy"}, warnings.append)
    assert await server.read() == {id_of(AMY): AMY} and "already the key of amy" in warnings[0]


async def test_two_commands_do_not_lose_each_others_change(server, layout):
    async def change(field):
        store = RacingStore()
        store.before_next_write = lambda: asyncio.sleep(0.01)
        command = ServerKeys(store, KEYS, layout)
        async with command.lock():
            await command.change("amy", {field: 7})

    await server.add(AMY)
    await asyncio.gather(change("concurrent"), change("tokensPerMinute"))
    (key,) = load_keys(layout.api_keys).keys
    assert (key.concurrent, key.tokens_per_minute) == (7, 7)


async def test_viewers_learn_nothing_of_a_weak_secret():
    store = MemoryStore()
    api_keys = ClusterKeys(store, KEYS)
    await api_keys.add(AMY)
    await api_keys.change(id_of(AMY), parse_changes(["concurrent=8"], []))
    await api_keys.revoke(id_of(AMY))
    events = [kv.value.decode() for kv in (await store.range(KEYS.events)).kvs]
    assert len(events) == 3 and all("key/amy" in event and id_of(AMY) not in event for event in events)
