"""A gateway in front of scripted engines, shared by the tests of a file. Override `shared` to configure it."""

import pytest_asyncio

from tests.support.fakes.scripted_engines import staged


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared(tmp_path_factory):
    async with staged(tmp_path_factory.mktemp("stage")) as stage:
        yield stage


@pytest_asyncio.fixture(loop_scope="module")
async def stage(shared):
    yield shared
    await shared.clear()
