"""Ctrl-C stops watching an operation without undoing it."""

import asyncio
import signal

from infctl.store.codec import decode, encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import Generation, LaunchRecord
from tests.cli.conftest import LAUNCH, K, cluster
from tests.cli.shell import infctl as started
from tests.cli.shell import line
from tests.support.store.etcd import store_on


async def test_bump_stays_in_effect_after_ctrl_c(endpoint: str) -> None:
    keys = Keys("bumped")
    async with store_on(endpoint) as store:
        for key in (K.group_spec("a"), K.group_status("a"), K.group_generation("a"), K.node_lease("n1")):
            await store.put(key.replace("/golden/", "/bumped/"), encode(cluster()[key]))
        await store.put(keys.group_launch("a", LAUNCH), encode(LaunchRecord(launch=LAUNCH, group="a", node="n1")))
        async with started(endpoint, "bumped", "bump", "group/a", "--yes") as process:
            assert await line(process) == "group/a bumped (generation 4)"
            async with asyncio.timeout(60):
                assert process.stderr is not None
                while b"is not yet Ready" not in await process.stderr.readline():
                    pass
                process.send_signal(signal.SIGINT)
                _, err = await process.communicate()
        assert process.returncode == 130 and b"detached; the bump stays in effect" in err
        kv = await store.get(keys.group_generation("a"))
        assert kv is not None and decode(Generation, kv.value).generation == 4
