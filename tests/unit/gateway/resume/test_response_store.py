"""Stored responses: who may read them, their bounds, and what happens when etcd is full or down."""

import asyncio
import dataclasses
import os
from contextlib import asynccontextmanager

import pytest

from infctl.domain.errors import StoreUnavailable
from infctl.store.keys import Keys
from infctl.store.records.streams import ResponseRecord
from infctl.store.roles import Role, grants
from infctl_daemon.gateway.auth.principal import Principal
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.resume import response_store
from infctl_daemon.gateway.resume.response_store import ResponseDeleted, ResponseStore
from tests.support.clients.stream_client import until
from tests.support.clusters.in_process import DEFAULTS, in_process

pytestmark = pytest.mark.asyncio

ID = "r" + "2" * 26


def record(size=0, principal="ann"):
    return ResponseRecord(
        principal=principal, input=[{"content": os.urandom(size // 2).hex()}], response={"status": "completed"}
    )


@asynccontextmanager
async def stores(**settings):
    """Yield a gateway and two running stores on its etcd."""
    async with in_process() as gateway:
        args = gateway.context, gateway.blocks, dataclasses.replace(DEFAULTS.responses, **settings)
        pair = ResponseStore(*args), ResponseStore(*args)
        tasks = [asyncio.create_task(part.run()) for store in pair for part in (store, store.lease)]
        try:
            await until(lambda: all(store.lease.id for store in pair), 30, "leases")
            yield gateway, *pair
        finally:
            for task in tasks:
                task.cancel()


async def in_etcd(gateway):
    prefix = gateway.context.keys.response("")
    return {kv.key.removeprefix(prefix) for kv in (await gateway.store.range(prefix)).kvs if "@" not in kv.key}


async def test_only_its_principal_or_an_operator_finds_a_response():
    async with in_process() as gateway:
        await gateway.response_store.put(ID, record())
        find = gateway.responses.find
        delete = gateway.responses.delete
        for call in (find, delete):
            with pytest.raises(ClientError) as refused:
                await call(f"resp_{ID}", Principal("bob"))
            assert refused.value.status == 404
        for principal in (Principal("ann"), Principal("ops", operator=True)):
            assert (await find(f"resp_{ID}", principal)).input == record().input


async def test_only_gateways_and_admins_have_the_keys_in_etcd():
    keys = Keys()
    for key in (keys.response(ID), keys.response_deleted(ID)):
        may_write = {role: grant.write for role in Role for grant in grants(keys, role) if key.startswith(grant.prefix)}
        assert may_write == {Role.GATEWAY: True, Role.ADMIN: True}


async def test_full_memory_drops_the_largest_principals_oldest():
    async with stores(max_bytes=100_000) as (_, store, _):
        await store.put("other", record(principal="bob"))
        for name in "abcdefghijkl":
            await store.put(name, record(10_000))
        await store.put("huge", record(50_000))
        assert [name for name in ("other", "a", "l", "huge") if await store.get_cached(name)] == ["other", "l"]


async def test_history_in_memory_does_not_wait_for_the_store(monkeypatch):
    async with in_process() as gateway, asyncio.timeout(30):
        for method in ("get", "txn"):
            monkeypatch.setattr(gateway.store, method, lambda *_, **__: asyncio.Event().wait())
        await gateway.response_store.put(ID, record())
        assert await gateway.responses.find_history(f"resp_{ID}", Principal("ann"))


async def test_a_response_expires_everywhere(monkeypatch):
    async with stores(retention=600) as (_, local, remote):
        await local.put("a", record())
        stored = await until(lambda: remote.get("a"), 30, "it is shared")
        monkeypatch.setattr(response_store, "now_ms", lambda: stored.expires_ms)
        assert [await local.get("a"), await remote.get("a")] == [None, None]


async def test_a_deletion_hides_a_late_write():
    async with stores() as (gateway, local, remote):
        await remote.delete("a", "ann")
        await local.put("a", record(20_000))
        await local.drain(30)
        assert [kv.key for kv in (await gateway.store.range("/")).kvs] == [Keys().response_deleted("a")]
        for store in (local, remote):
            with pytest.raises(ResponseDeleted):
                await store.get("a")


async def test_a_filling_etcd_gets_nothing_until_it_has_room():
    async with stores() as (gateway, local, remote):
        gateway.budget.total = 0
        await local.put("a", record())
        await local.drain(30)
        assert await local.get("a") and await in_etcd(gateway) == set()
        gateway.budget.total = 1 << 20
        await until(lambda: remote.get("a"), 30, "it is shared")


async def test_without_etcd_a_gateway_serves_its_own_responses(monkeypatch):
    async def down(*args, **options):
        raise StoreUnavailable("down")

    async with in_process() as gateway:
        monkeypatch.setattr(gateway.store, "txn", down)
        await gateway.response_store.put(ID, record())
        assert await gateway.responses.find(f"resp_{ID}", Principal("ann"))
        with pytest.raises(ClientError) as refused:
            await gateway.responses.find(f"resp_{ID[:-1]}3", Principal("ann"))
        assert refused.value.status == 503
