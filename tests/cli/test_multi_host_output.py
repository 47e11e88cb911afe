"""Pages, tables and documents of multi-host groups."""

import contextlib
import io as std_io
import os
from datetime import UTC, datetime
from pathlib import Path

import msgspec
import pytest

from infctl.cli.output.page import print_page
from infctl.client.connect import ClusterTarget
from infctl.client.query.describe import describe
from infctl.client.state.read import read_snapshot
from infctl.ports.store import Delete
from infctl.store.codec import Record, encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import (
    FaultNotice,
    Generation,
    GroupSpec,
    GroupStatus,
    Host,
    LaunchPlan,
    NodeLease,
    PoolSpec,
    RankPart,
)
from infctl.view.documents.build import Doc, documents
from infctl.view.documents.columns import rows
from infctl.view.kinds import Kind
from tests.support.store.memory_store import MemoryStore

GOLDEN = Path(__file__).parent / "golden" / "describe"
NOW = datetime(2026, 1, 2, 3, 5, 30, tzinfo=UTC)
CLUSTER_TARGET = ClusterTarget(endpoints=(), cluster="golden", origin="a test")
AT = "2026-01-02T03:04:05.678Z"
KEYS = Keys("hosts")
LAUNCH = "g-abcdefgh"
SPEC = GroupSpec(name="g", pool="p", node="a", engine="sim", model_path="/m", tp=6, max_running=4, max_queued=8,
                 hosts=[Host(node=n, gpus=["0", "1"]) for n in ("a", "b", "c")])  # fmt: skip


def part(node: str, state: str = "loaded", ranks: int = 2, message: str = "") -> RankPart:
    return RankPart(launch=LAUNCH, group="g", node=node, node_rank="abc".index(node), state=state, pid=4000 + ranks,
                    ranks=ranks, wanted=2, message=message, at=AT)  # fmt: skip


def cluster() -> dict[str, Record]:
    """A launch that loads on three hosts: done on one, still on the second, the third is not heard."""
    plan = LaunchPlan(launch=LAUNCH, group="g", owner="a", spec=SPEC, served_model="llama", revision="r",
                      leader="10.0.0.1", rendezvous=12260, url="http://10.0.0.1:12000", at=AT)  # fmt: skip
    leases = {
        KEYS.node_lease(n): NodeLease(node=n, boot_id="x", incarnation="i", started_at=AT, engines_at="10.0.0.9")
        for n in ("a", "b", "d")
    }
    return {
        **leases,
        KEYS.pool_spec("p"): PoolSpec(name="p", model="llama"),
        KEYS.group_spec("g"): SPEC,
        KEYS.group_generation("g"): Generation(generation=3, launch=LAUNCH, owner="a", at=AT),
        KEYS.group_status("g"): GroupStatus(group="g", node="a", phase="loading", generation=3, launch=LAUNCH, pid=4002,
                                         processes=4, message="waits for other hosts: b is loading, c has not begun",
                                         updated_at=AT),
        KEYS.launch_plan("g", LAUNCH): plan,
        KEYS.group_rank("g", LAUNCH, "a"): part("a"),
        KEYS.group_rank("g", LAUNCH, "b"): part("b", "loading", 1),
    }  # fmt: skip


@pytest.fixture
async def store() -> MemoryStore:
    store = MemoryStore()
    for key, record in cluster().items():
        await store.put(key, encode(record))
    return store


async def page(store: MemoryStore, kind: Kind, name: str) -> str:
    description = await describe(store, KEYS, CLUSTER_TARGET, {kind: [name]}, NOW)
    out = std_io.StringIO()
    with contextlib.redirect_stdout(out):
        for page in description.pages:
            print_page(page)
    return out.getvalue()


async def group(store: MemoryStore) -> Doc:
    (document,) = documents(await read_snapshot(store, KEYS, [Kind.GROUP]), Kind.GROUP)
    return document


@pytest.mark.parametrize("width", [0, 80], ids=["pipe", "80"])
@pytest.mark.parametrize("kind", [Kind.GROUP, Kind.NODE])
async def test_pages_of_several_hosts(
    store: MemoryStore, kind: Kind, width: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("infctl.cli.io.width", lambda default=0: width)
    text = await page(store, kind, "g" if kind is Kind.GROUP else "b")
    path = GOLDEN / f"hosts-{kind.value}.{width or 'pipe'}.txt"
    if os.environ.get("INFCTL_UPDATE_GOLDEN"):
        path.write_text(text)
    assert text == path.read_text()
    assert not width or max(map(len, text.splitlines())) <= width


async def test_a_document_has_every_host_of_the_launch_that_runs(store: MemoryStore) -> None:
    newer = msgspec.structs.replace(SPEC, tp=2, hosts=[Host(node="a"), Host(node="d")])
    await store.put(KEYS.group_spec("g"), encode(newer))
    document = await group(store)
    assert [h["node"] for h in document["spec"]["hosts"]] == ["a", "d"], "wanted at the next launch"
    hosts = {h["node"]: (h["nodeRank"], h["heard"], h["state"], h["ranks"]) for h in document["status"]["hosts"]}
    assert hosts == {"a": (0, True, "loaded", 2), "b": (1, True, "loading", 1), "c": (2, False, None, None)}
    assert "Members of groups" in await page(store, Kind.NODE, "b"), "until then b has a part"
    assert "Members of groups" not in await page(store, Kind.NODE, "d")


async def test_wide_table_shows_each_hosts_state(store: MemoryStore) -> None:
    columns, cells = rows(Kind.GROUP, [await group(store)], NOW, wide=True)
    assert dict(zip([c.title for c in columns], cells[0], strict=True))["HOSTS"] == (
        "a loaded, b loading, c unreachable"
    )


async def test_node_lists_groups_with_ranks_on_it(store: MemoryStore) -> None:
    nodes = {d["metadata"]["name"]: d for d in documents(await read_snapshot(store, KEYS, [Kind.NODE]), Kind.NODE)}
    assert {n: d["status"]["groups"] for n, d in nodes.items()} == {"a": ["g"], "b": ["g"], "d": []}


async def test_stuck_member_shows_what_blocks_it(store: MemoryStore) -> None:
    await store.put(KEYS.group_rank("g", LAUNCH, "b"), encode(part("b", "stuck", 1, "pid 7 waits in nvidia_ioctl")))
    text = await page(store, Kind.GROUP, "g")
    assert "pid 7 waits in nvidia_ioctl" in text and "Processes on b survived SIGKILL" in text


async def test_host_without_a_member_record_is_awaited(store: MemoryStore) -> None:
    await store.put(KEYS.node_lease("c"), encode(NodeLease(node="c", boot_id="x", incarnation="i")))
    text = await page(store, Kind.GROUP, "g")
    assert (
        "Waiting for c: its daemon has not started its ranks, or has stopped them.\n    $ infctl describe node/c"
        in text
    )


async def test_log_hint_names_the_failed_host(store: MemoryStore) -> None:
    notice = FaultNotice(fault_id="f", group="g", launch=LAUNCH, generation=3, reason="process-exited", by="node/b",
                         at=AT, at_ms=1.0)  # fmt: skip
    status = GroupStatus(group="g", node="a", phase="backoff", generation=3, launch=LAUNCH, reason="process-exited")
    await store.put(KEYS.group_status("g"), encode(status))
    await store.put(KEYS.fault("g", LAUNCH), encode(notice))
    for node in ("a", "b"):
        await store.txn([], [Delete(KEYS.group_rank("g", LAUNCH, node))])
    text = await page(store, Kind.GROUP, "g")
    assert (
        f"infctl logs group/g --host b --launch {LAUNCH} (logs/{LAUNCH}.log under the daemon's stateDir on b)" in text
    )
    assert "Waiting for" not in text, "the parts have ended as they should"
