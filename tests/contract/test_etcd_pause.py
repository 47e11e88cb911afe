"""A new connection waits for an etcd that pauses for a few seconds."""

import asyncio
from pathlib import Path

import pytest

from infctl.adapters.etcd_binary import EtcdBinary
from tests.support.store.etcd import BINARIES, live_etcd, store_on


@pytest.mark.parametrize("binary", BINARIES, ids=lambda binary: binary.version_text)
async def test_a_new_connection_outlasts_the_pause(binary: EtcdBinary, tmp_path: Path) -> None:
    async with (
        live_etcd(binary, tmp_path) as etcd,
        store_on(etcd.endpoint) as reader,
        store_on(etcd.endpoint) as writer,
    ):
        etcd.freeze()
        try:
            reading = asyncio.create_task(reader.get("k", timeout=45))
            writing = asyncio.create_task(writer.put("k", b"", timeout=45))
            await asyncio.sleep(3.0)
        finally:
            etcd.thaw()
        assert await writing > 0
        await reading
