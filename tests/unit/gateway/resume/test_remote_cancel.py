"""A cancel races with the writes of an owner that has lost its registration."""

from contextlib import nullcontext
from unittest.mock import AsyncMock

import pytest

from infctl.domain.errors import StoreUnavailable
from infctl.store.codec import decode, encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import StreamRecord
from infctl_daemon.gateway.auth.principal import ANYONE
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.resume import remote_cancel
from infctl_daemon.gateway.resume.remote_cancel import RemoteCanceller
from tests.support.clusters.in_process import in_process

ID = "r" + "2" * 26
KEY = Keys().stream(ID)


def make_record(state):
    return encode(StreamRecord(stream=ID, owner="unregistered", term=1, attempt=1, state=state))


@pytest.mark.parametrize(("written", "expected"), [("DECODING", "CANCELLED"), ("FAILED", "FAILED")])
async def test_a_late_write_of_the_owner_is_no_conflict(monkeypatch, written, expected):
    async with in_process() as gateway:
        store = gateway.request_store
        await gateway.store.put(KEY, make_record("DECODING"))

        async def read_before_the_owner_writes(key):
            entry = await get(key)
            if key == KEY:
                monkeypatch.setattr(store, "get", get)
                await gateway.store.put(KEY, make_record(written))
            return entry

        get = store.get
        monkeypatch.setattr(store, "get", read_before_the_owner_writes)
        canceller = RemoteCanceller(gateway.context, gateway.engines, gateway.store, store)
        assert (await canceller.cancel(ID, ANYONE))["state"] == expected
        assert decode(StreamRecord, (await store.get(KEY)).value).state == expected


async def test_a_confirmed_cancel_succeeds_although_the_store_then_fails(monkeypatch):
    reads = [[decode(StreamRecord, make_record("DECODING"))], StoreUnavailable("it is down")]
    monkeypatch.setattr(remote_cancel, "read_streams", AsyncMock(side_effect=reads))
    monkeypatch.setattr(RemoteCanceller, "_wait_for_executors", AsyncMock())
    async with in_process() as gateway:
        await gateway.store.put(Keys().gateway("unregistered"), b"{}")
        canceller = RemoteCanceller(gateway.context, gateway.engines, gateway.store, gateway.request_store)
        assert (await canceller.cancel(ID, ANYONE))["state"] == "CANCELLED"


@pytest.mark.parametrize("pauses", [0, 1])
async def test_a_timeout_counts_only_if_the_gateway_was_running(monkeypatch, pauses):
    async with in_process() as gateway:

        async def time_out_once(*_):
            monkeypatch.undo()
            gateway.context.pauses += pauses
            raise TimeoutError

        monkeypatch.setattr(remote_cancel, "read_streams", time_out_once)
        await gateway.store.put(KEY, make_record("DECODING"))
        canceller = RemoteCanceller(gateway.context, gateway.engines, gateway.store, gateway.request_store)
        with nullcontext() if pauses else pytest.raises(ClientError, match="did not confirm"):
            assert (await canceller.cancel(ID, ANYONE))["state"] == "CANCELLED"
