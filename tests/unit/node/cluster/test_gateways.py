"""Daemons track which gateways exist without receiving every load update."""

import pytest
import structlog

from infctl.adapters.memory_store import MemoryStore
from infctl.domain.model import Limits
from infctl_daemon.node.cluster.gateways import GatewayPoller, every

PLACE = "/gateways/"


@pytest.fixture
def store():
    return MemoryStore()


async def test_who_comes_is_told_once_however_often_it_speaks(store):
    told = []
    presence = GatewayPoller(store, PLACE, structlog.get_logger(), lambda key, value, _: told.append((key, value)))
    lease = (await store.grant(60)).id
    for word in (b"1", b"2", b"3"):
        await store.put(PLACE + "gw1", word, lease=lease)
        await presence.refresh()
    assert told == [(PLACE + "gw1", b"1")]


async def test_a_new_life_is_told_though_the_name_never_went(store):
    told = []
    presence = GatewayPoller(store, PLACE, structlog.get_logger(), lambda key, value, _: told.append(value))
    for word in (b"first", b"second"):
        await store.put(PLACE + "gw1", word, lease=(await store.grant(60)).id)
        await presence.refresh()
    assert told == [b"first", b"second"]


async def test_who_goes_is_told_once(store):
    told = []
    presence = GatewayPoller(store, PLACE, structlog.get_logger(), lambda key, value, _: told.append(value))
    lease = (await store.grant(60)).id
    await store.put(PLACE + "gw1", b"here", lease=lease)
    await presence.refresh()
    await store.revoke(lease)
    await presence.refresh()
    await presence.refresh()
    assert told == [b"here", None]


async def test_looks_are_short_where_little_lies_between_the_two_leases():
    assert every(Limits()) == 5.0
    assert every(Limits(lease_ttl=3.0, resume_window=4.0)) == pytest.approx(0.1)
    assert every(Limits(lease_ttl=10.0, resume_window=10.0)) > 0
