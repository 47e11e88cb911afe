"""A gateway's drain fails if the gateway stays away, but not if it lacks its lease for a moment."""

import asyncio
from types import SimpleNamespace

import pytest

from infctl.cli import progress
from infctl.domain.errors import InfctlError
from infctl.store.keys import Keys
from tests.support.store.memory_store import MemoryStore


async def test_only_the_second_absence_in_a_row_fails_the_drain(monkeypatch):
    async def follow_without_news(*_):
        yield await asyncio.Future()

    listings = [[], ["a"], [], ["a"], [], []]
    monkeypatch.setattr(progress, "REPEAT_PROGRESS_S", 0.001)
    monkeypatch.setattr(progress, "follow", follow_without_news)
    monkeypatch.setattr(progress, "group_workers", lambda _: listings.pop(0))
    written = SimpleNamespace(intent=SimpleNamespace(target="gateway/a"), executors=["a"])
    with pytest.raises(InfctlError, match="has stopped or lost its lease"):
        await progress.watch_intent(MemoryStore(), Keys(), written, 90, "drain", "")
    assert listings == []
