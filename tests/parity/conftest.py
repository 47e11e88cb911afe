"""One preloaded SGLang, etcd and gateway for all tests of this folder. Each test starts its own engines."""

import pytest_asyncio

from tests.parity.rig import running_rig
from tests.support.engines.real_engine import need_sglang


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def shared_rig(tmp_path_factory):
    need_sglang()
    async with running_rig(tmp_path_factory.mktemp("parity")) as rig:
        yield rig


@pytest_asyncio.fixture(loop_scope="session")
async def rig(shared_rig):
    yield shared_rig
    await shared_rig.clear()
