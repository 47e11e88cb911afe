"""A drain's report counts each stream once."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

from infctl.domain.errors import StoreUnavailable
from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import StreamRecord
from infctl_daemon.node.intents import drain_outcome


async def test_store_error_between_batches():
    record = StreamRecord(
        stream="s", owner="gw", term=1, attempt=2, state="DECODING", model="m", contract="exact", launch="new"
    )
    failures = [False, True]

    async def txn(compares, gets):
        if failures and failures.pop(0):
            raise StoreUnavailable("timeout")
        return SimpleNamespace(gets=[[SimpleNamespace(value=encode(record))] for _ in gets])

    context = SimpleNamespace(keys=Keys(), find_request_store=AsyncMock(return_value=SimpleNamespace(txn=txn)))
    assert await drain_outcome.count(context, "old", [f"s{number}" for number in range(150)]) == (150, 0)
