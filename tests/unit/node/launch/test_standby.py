"""A spec can change between the standby's last check and a crash, too briefly for a test with processes."""

from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from infctl_daemon.node.launch.standby import Standby


@dataclass
class Context:
    state_dir: Path
    state: object = None
    launch_lock: object = None
    is_standby: bool = False


@pytest.mark.parametrize(("name", "settings_hash"), [("a-2", "old"), ("a-1", "new")])
async def test_a_standby_that_does_not_match_the_claim_is_ended(tmp_path, name, settings_hash):
    standby = Standby(Context(tmp_path), "a", None, None)
    standby.launch = SimpleNamespace(name="a-1", settings_hash="old")
    standby._end = AsyncMock()
    taken = []
    claim = SimpleNamespace(name=name, settings_hash=settings_hash, ending=False)
    assert not await standby.promote(claim, taken.append)
    assert not taken and standby._end.await_count == 1
