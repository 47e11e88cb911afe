"""When a new gateway process is ready to take over the ports of the running one."""

import asyncio

import pytest

from infctl.store.records.cluster import Secret
from infctl_daemon.gateway import app
from tests.support.clusters.in_process import in_process
from tests.unit.gateway.endpoint_records import endpoint


async def test_warm_up_waits_for_a_routable_group(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(app, "ROUTES_WAIT", 0.0)
    monkeypatch.setattr(app, "TABLE_WAIT", 600.0)
    async with in_process() as gateway:
        gateway.table.ready.set()  # as from a snapshot, whose tokenizers load afterwards
        warm = asyncio.create_task(gateway.warm_up(routable=2))
        assert not (await asyncio.wait([warm], timeout=0.2))[0]

        record = endpoint("a")
        gateway.table.put_secret("a", Secret(launch=record.launch, api_key="k"))
        gateway.table.put_endpoint(record)
        await asyncio.wait_for(warm, 60)


async def test_warm_up_ends_without_any_group(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(app, "TABLE_WAIT", 0.05)
    async with in_process() as gateway:
        gateway.table.ready.set()
        await asyncio.wait_for(gateway.warm_up(routable=1), 60)
