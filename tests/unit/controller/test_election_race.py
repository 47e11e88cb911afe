"""Of two daemons that find no leader, only the first to write leads."""

from contextlib import AsyncExitStack

import pytest

from infctl.store.codec import decode
from infctl.store.keys import Keys
from infctl.store.records.controller import Leader
from infctl_daemon.controller.election import Deposed, elected
from tests.support.store.racing_store import RacingStore

KEYS = Keys()


async def test_slower_candidate_loses():
    store = RacingStore()
    async with AsyncExitStack() as terms:
        store.before_next_write = lambda: terms.enter_async_context(elected(store, KEYS, "n1", 600))
        with pytest.raises(Deposed):
            await terms.enter_async_context(elected(store, KEYS, "n2", 600))
        assert decode(Leader, (await store.get(KEYS.controller_leader)).value).node == "n1"
