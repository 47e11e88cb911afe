"""Which hosts a daemon lists for Prometheus, and what it says of its snapshots."""

from pathlib import Path
from typing import Any

import pytest

from infctl.config.default_ports import ADMIN_PORT, NODE_PORT
from infctl.domain.errors import StoreDenied, StoreError, StoreUnavailable
from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.records.access import CONTROL, WORKER, HostReport, Identity
from infctl_daemon.node import metrics
from infctl_daemon.node.api.targets import ScrapeTargets
from tests.support.clients.readapi import ask, serving
from tests.support.store.memory_store import MemoryStore

KEYS = Keys("default")
REPORT = HostReport(snapshot_at=1000.0, snapshot_seconds=60.0)


async def store_with_hosts() -> MemoryStore:
    store = MemoryStore()
    for host in (
        Identity(name="a", kind=CONTROL, digest="d", address="10.0.0.1", report=REPORT),
        Identity(name="b", kind=WORKER, digest="d", address="fd00::2", report=HostReport()),
        Identity(name="joining", kind=WORKER, digest="d", address="10.0.0.3"),
        Identity(name="deleted", kind=WORKER, digest="d", address="10.0.0.4", report=REPORT, is_removed=True),
        Identity(name="amy", kind="admin", digest="d"),
    ):
        await store.put(KEYS.identities + host.subject, encode(host))
    await store.put(f"{KEYS.identities}node/damaged", b"{")
    return store


async def test_control_host_lists_the_hosts_that_have_joined() -> None:
    targets = ScrapeTargets(await store_with_hosts(), KEYS, "a")
    await targets.refresh()
    assert [(group["labels"]["job"], *group["targets"]) for group in targets.build_groups()] == [
        ("infctl-node", f"10.0.0.1:{NODE_PORT}"),
        ("infctl-gateway", f"10.0.0.1:{ADMIN_PORT}"),
        ("infctl-node", f"[fd00::2]:{NODE_PORT}"),
    ]
    rows = targets.build_rows()
    assert (rows[metrics.LAST_SNAPSHOT], rows[metrics.SNAPSHOT_INTERVAL]) == ({(): 1000.0}, {(): 60.0})


@pytest.mark.parametrize("node", ["b", "set-up-by-hand"])
async def test_other_hosts_give_no_list_and_no_series(node: str, tmp_path: Path) -> None:
    targets = ScrapeTargets(await store_with_hosts(), KEYS, node)
    await targets.refresh()
    assert not any(targets.build_rows().values())
    async with serving(tmp_path) as daemon:
        daemon.facts.list_targets = targets.build_groups
        assert (await ask(f"{daemon.url}/v1/targets"))[0] == 503, "an empty list would make Prometheus drop its own"


@pytest.mark.parametrize(("error", "count"), [(StoreUnavailable("down"), 3), (StoreDenied("deleted"), 0)])
async def test_list_outlasts_etcd_but_not_the_hosts_deletion(
    error: StoreError, count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = await store_with_hosts()
    targets = ScrapeTargets(store, KEYS, "a")
    await targets.refresh()

    async def fail(*_: Any) -> None:
        raise error

    monkeypatch.setattr(store, "get", fail)
    with pytest.raises(StoreError):
        await targets.refresh()
    assert len(targets.build_groups()) == len(targets.build_rows()[metrics.TARGETS]) == count
