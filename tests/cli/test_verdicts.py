"""An operator lists, reads and clears refused requests and load limits."""

import asyncio
import json
import time
from functools import partial

from msgspec.structs import replace

from infctl.client.names import read_verdict_names
from infctl.client.state.changes import changes
from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.records.poison import LoadLimitRecord, PoisonRecord
from infctl.view.kinds import Kind
from tests.cli.schemas import shipped
from tests.support.store.etcd import store_on

KEYS = Keys("verdicts")
LATER = "2999-01-01T00:00:00.000Z"
REFUSED = PoisonRecord(digest="d1", model="m", is_proven=True, principal="amy", launches=("a-1",), expires_at=LATER)
RECORDS = {
    KEYS.poison_requests + "d1": REFUSED,
    KEYS.poison_requests + "bystander": replace(REFUSED, is_proven=False, times_blamed=1),
    KEYS.poison_requests + "expired": replace(REFUSED, expires_at="2020-01-01T00:00:00.000Z"),
    KEYS.load_limits + "p": LoadLimitRecord(pool="p", role="unified", limit=8, crash_load=16, expires_at=LATER),
}


def test_list_and_clear(infctl, endpoint):
    async def write():
        async with store_on(endpoint) as store:
            for key, record in RECORDS.items():
                await store.put(key, encode(record))

    asyncio.run(write())
    run = partial(infctl, INFCTL_CLUSTER=KEYS.cluster)
    listing = json.loads(run("get", "verdicts", "-o", "json").stdout)
    shipped("verdicts.json").validate(listing)
    assert [item["status"]["type"] for item in listing["items"]] == ["Refused", "LoadLimit"]
    assert "from amy" in run("get", "verdicts").stdout
    assert "a-1" in run("describe", "verdict/d1").stdout
    assert set(read_verdict_names(endpoint, KEYS.verdicts, time.monotonic() + 30)) - {"expired"} == {"d1", "p"}
    report = run("doctor").stdout
    assert "is refused" in report and "lower maxRunning to 8" in report

    assert "--yes" in run("delete", "verdict/d1").stderr
    for name in ("d1", "p"):
        assert run("delete", f"verdict/{name}", "--yes", "-m", "patched").stdout == f"verdict/{name} deleted\n"
    assert "not found" in run("delete", "verdict/d1", "--yes").stderr
    assert "verdict/" not in run("doctor").stdout
    assert run("events", "--audit").stdout.count("patched") == 2


async def test_watch(endpoint):
    keys = Keys("watched-verdicts")
    async with store_on(endpoint) as store, asyncio.timeout(60):
        batches = changes(store, keys, {Kind.VERDICT: []})
        assert not (await anext(batches)).changes
        await store.put(keys.poison_requests + "d1", encode(REFUSED))
        assert [change.type for change in (await anext(batches)).changes] == ["ADDED"]
        await batches.aclose()
