"""An old program that turns up in an upgraded cluster keeps nothing from starting."""

import asyncio

import pytest

from infctl import __version__
from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import NodeLease
from infctl.store.releases import PREVIOUS_RELEASE, is_too_old, refuse_old_programs
from tests.compat.release import LAST_RELEASE
from tests.support.store.memory_store import MemoryStore


def test_the_previous_release_is_the_last_recorded_one():
    assert LAST_RELEASE.version in (PREVIOUS_RELEASE, __version__)


@pytest.mark.parametrize(
    ("version", "expected"), [("0.1.0", True), ("0.4.9", True), ("0.5.0", False), ("0.10.0", False), ("", False)]
)
def test_versions_are_compared_by_number(version, expected):
    assert is_too_old(version) is expected


@pytest.mark.parametrize("running", [__version__, f"{__version__}rc1", f"{__version__.rpartition('.')[0]}.99"])
async def test_an_old_host_that_returns_causes_only_a_warning(running):
    store = MemoryStore()
    lease = (await store.grant(3600)).id
    versions = {f"n{number}": running for number in range(150)} | {"spare": "0.4.0"}
    for node, version in versions.items():
        record = NodeLease(node=node, boot_id="b", incarnation="i", version=version)
        await store.put(Keys().node_lease(node), encode(record), lease=lease)
    warnings = []
    await asyncio.wait_for(refuse_old_programs(store, Keys(), warnings.append), 10)
    assert warnings == [f"infctl {__version__} cannot run beside node/spare (0.4.0); upgrade them to 0.5.0"]
