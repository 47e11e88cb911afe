"""Daemons track which gateways exist without receiving every load update."""

import pytest
import structlog

from infctl.domain.model import Limits
from infctl_daemon.node.cluster.gateways import GatewayPoller, poll_interval
from tests.support.store.memory_store import MemoryStore

PREFIX = "/gateways/"


@pytest.fixture
def store():
    return MemoryStore()


async def test_new_gateway_is_reported_once(store):
    changes = []
    poller = GatewayPoller(store, PREFIX, structlog.get_logger(), lambda key, value, _: changes.append((key, value)))
    lease = (await store.grant(60)).id
    for record in (b"1", b"2", b"3"):
        await store.put(PREFIX + "gw1", record, lease=lease)
        await poller.refresh()
    assert changes == [(PREFIX + "gw1", b"1")]


async def test_gateway_restart_is_reported(store):
    changes = []
    poller = GatewayPoller(store, PREFIX, structlog.get_logger(), lambda key, value, _: changes.append(value))
    for record in (b"first", b"second"):
        await store.put(PREFIX + "gw1", record, lease=(await store.grant(60)).id)
        await poller.refresh()
    assert changes == [b"first", b"second"]


async def test_lost_gateway_is_reported_once(store):
    changes = []
    poller = GatewayPoller(store, PREFIX, structlog.get_logger(), lambda key, value, _: changes.append(value))
    lease = (await store.grant(60)).id
    await store.put(PREFIX + "gw1", b"here", lease=lease)
    await poller.refresh()
    await store.revoke(lease)
    await poller.refresh()
    await poller.refresh()
    assert changes == [b"here", None]


async def test_poll_interval_fits_resume_window():
    assert poll_interval(Limits()) == 5.0
    assert poll_interval(Limits(lease_ttl=3.0, resume_window=4.0)) == pytest.approx(0.1)
    assert poll_interval(Limits(lease_ttl=10.0, resume_window=10.0)) > 0
