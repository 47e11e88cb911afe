"""Intents work when the operator's clock and the daemon's disagree, and still expire."""

import pytest

from infctl.store.codec import encode
from infctl.store.records.intents import Intent, IntentStatus
from infctl.store.stamp import now_ms
from tests.simulation.system import clocks
from tests.support.clients.stream_client import until
from tests.support.clusters.cluster import running

pytestmark = [pytest.mark.faults, pytest.mark.simulated]


async def test_intents_are_timed_by_etcd(tmp_path):
    async with running(tmp_path, ("a",), tp=1) as cluster:
        (before,) = await cluster.ready("a")
        timer = (await cluster.store.grant(600)).id
        await cluster.store.revoke(timer)
        stale = Intent(
            intent="istale", kind="restart", target="group/a", generation=before.generation, timer=timer,
            not_after_ms=now_ms() + 3_600_000.0,
        )  # fmt: skip
        await cluster.store.put(cluster.keys.intent("istale"), encode(stale))
        key = cluster.keys.intent_status("istale", "n1")
        assert (
            await until(lambda: cluster.read_record(key, IntentStatus), 30, "the daemon answers")
        ).state == "expired"

        clocks.offsets["test"] = -900  # the operator's host
        code, out, err = await cluster.cli("drain", "group/a", "--yes", "--allow-below-min")
        assert code == 0, out + err
        assert await cluster.endpoint("a") is None
