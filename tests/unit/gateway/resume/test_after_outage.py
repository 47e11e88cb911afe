"""Right after a store outage, the record of a stream that began during it may still be on its way."""

import asyncio
from unittest.mock import patch

import pytest

from infctl.domain.errors import StoreUnavailable
from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl_daemon.gateway.errors import ClientError
from tests.support.clusters.in_process import in_process
from tests.unit.gateway.stored_requests import ANN, ID, STREAM


async def test_resume_waits_for_the_owners_write():
    async with in_process() as gateway:
        with pytest.raises(ClientError, match="no such stream"):
            await gateway.takeover.owner_of(ID, ANN)
        lease = await gateway.store.grant(60)
        with patch.object(gateway.store, "txn", side_effect=StoreUnavailable("down")):
            gateway.journal.put(Keys().gateway("gw"), b"{}", lambda: lease.id)
            await gateway.journal.drain(0.5)
        lookup = asyncio.create_task(gateway.takeover.owner_of(ID, ANN))
        await asyncio.sleep(0.1)
        await gateway.store.put(Keys().stream(ID), encode(STREAM))
        with pytest.raises(ClientError, match="no lease yet"):  # it was found, and the takeover begins
            await lookup
