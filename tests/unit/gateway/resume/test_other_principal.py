"""A client can neither take over, cancel nor continue the request of another principal."""

import pytest

from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.records.streams import ResponseRecord
from infctl_daemon.gateway.auth.principal import Principal
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.resume.remote_cancel import RemoteCanceller
from tests.support.clusters.in_process import in_process
from tests.unit.gateway.stored_requests import ANN, ID, STREAM

BOB = Principal("bob")


async def test_takeover_checks_the_principal():
    async with in_process() as gateway:
        await gateway.store.put(Keys().stream(ID), encode(STREAM))
        with pytest.raises(ClientError, match="no such stream"):
            await gateway.takeover.owner_of(ID, BOB)
        with pytest.raises(ClientError, match="no lease yet"):  # the takeover's first step
            await gateway.takeover.owner_of(ID, ANN)


async def test_remote_cancel_checks_the_principal():
    async with in_process() as gateway:
        await gateway.store.put(Keys().stream(ID), encode(STREAM))
        canceller = RemoteCanceller(gateway.context, gateway.engines, gateway.store, gateway.request_store)
        with pytest.raises(ClientError, match="no such stream"):
            await canceller.cancel(ID, BOB)
        assert (await gateway.store.get(Keys().stream(ID))).value == encode(STREAM)
        assert (await canceller.cancel(ID, ANN))["state"] == "CANCELLED"


async def test_previous_response_checks_the_principal():
    async with in_process() as gateway:
        await gateway.response_store.put(ID, ResponseRecord(principal="ann", input=[], response={}))
        with pytest.raises(ClientError, match="not found"):
            await gateway.responses.find_history(f"resp_{ID}", BOB)
        assert await gateway.responses.find_history(f"resp_{ID}", ANN)
