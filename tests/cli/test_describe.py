"""`infctl describe`: golden pages at a fixed time, in a pipe and at 80 and 120 columns."""

import contextlib
import io as std_io
import os
from datetime import UTC, datetime, timedelta, timezone
from pathlib import Path

import pytest

from infctl.cli.output.page import print_page
from infctl.client.connect import ClusterTarget
from infctl.client.query.describe import describe
from infctl.store.codec import encode
from infctl.view.kinds import Kind
from tests.cli.conftest import K, cluster
from tests.support.processes.command import Run
from tests.support.store.memory_store import MemoryStore

GOLDEN = Path(__file__).parent / "golden" / "describe"
# one minute and a bit after everything in the golden cluster, seen from two hours east
NOW = datetime(2026, 1, 2, 5, 5, 30, tzinfo=timezone(timedelta(hours=2), "EET"))
CLUSTER_TARGET = ClusterTarget(endpoints=(), cluster="golden", origin="a test")


@pytest.fixture
async def store() -> MemoryStore:
    store = MemoryStore()
    for key, record in cluster().items():
        await store.put(key, encode(record))
    return store


async def text_of(store: MemoryStore, kind: Kind, names: list[str], now: datetime = NOW) -> str:
    description = await describe(store, K, CLUSTER_TARGET, {kind: names}, now)
    out = std_io.StringIO()
    with contextlib.redirect_stdout(out):
        for page in description.pages:
            print_page(page)
            out.write("\n")
    return out.getvalue()


@pytest.mark.parametrize("width", [0, 80, 120], ids=["pipe", "80", "120"])
# test_verdicts.py and test_weights.py have the other two
@pytest.mark.parametrize("kind", [kind for kind in Kind if kind not in (Kind.VERDICT, Kind.MODEL)])
async def test_pages(store: MemoryStore, kind: Kind, width: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("infctl.cli.io.width", lambda default=0: width)
    text = await text_of(store, kind, [])
    path = GOLDEN / f"{kind.plural}.{width or 'pipe'}.txt"
    if os.environ.get("INFCTL_UPDATE_GOLDEN"):
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)
    assert text == path.read_text()
    assert not width or max(map(len, text.splitlines())) <= width


async def test_times_are_local_and_show_their_zone(store: MemoryStore) -> None:
    text = await text_of(store, Kind.GROUP, ["a"])
    assert "Events, oldest first (EET)\n  05:04:05.678  1m24s ago  launch.failed" in text
    utc = await text_of(store, Kind.GROUP, ["a"], datetime(2026, 1, 3, 3, 5, 30, tzinfo=UTC))
    assert "(UTC)\n  2026-01-02 03:04:05  1d0h ago  launch.failed" in utc


async def test_missing_name_suggests_a_similar_one(store: MemoryStore) -> None:
    description = await describe(store, K, CLUSTER_TARGET, {Kind.GROUP: ["a", "nwe"], Kind.NODE: ["n2", "x"]}, NOW)
    assert [page.address for page in description.pages] == ["group/a", "node/n2"]
    assert description.missing is not None
    assert description.missing.message == "group/nwe not found\nnode/x not found"
    assert description.missing.hint == "did you mean group/new?"


@pytest.mark.parametrize(
    ("words", "heads"),
    [
        (["group/a"], ["group/a  Ready: accepting requests"]),
        (["group", "a"], ["group/a  Ready: accepting requests"]),
        (["groups"], ["group/a  Ready: accepting requests", "group/new  Unknown: no daemon has reported its status"]),
        (["node/n2", "pool/p"], ["node/n2  NotResponding", "pool/p  Degraded: 1 of 2 groups ready, 2 needed"]),
        (["ep", "a"], ["endpoint/a  Ready: accepting new requests"]),
        (["stream/r2"], ["stream/r2  DECODING: generating tokens"]),
        (["gw/gw"], ["gateway/gw  Silent: no report for "]),
        (["event/e1"], ["event/e1  launch.failed: rank 1: signal 9"]),
    ],
)
def test_describe_command(infctl: Run, words: list[str], heads: list[str]) -> None:
    process = infctl("describe", *words)
    assert (process.returncode, process.stderr) == (0, "")
    headings = [line for line in process.stdout.splitlines() if line and line.split("/")[0] in list(Kind)]
    assert len(headings) == len(heads)
    for line, head in zip(headings, heads, strict=True):
        assert line.startswith(head)
    assert process.stdout.count("\nEvents") == process.stdout.count("\nNext\n") == len(heads)


def test_usage_error_exits_2_and_missing_name_5(infctl: Run) -> None:
    assert infctl("describe").returncode == 2
    assert infctl("describe", "grop/a").returncode == 2
    process = infctl("describe", "group/b")
    assert (process.returncode, process.stdout) == (5, "")
    process = infctl("describe", "group/b", "node/n1")
    assert (process.returncode, process.stdout.splitlines()[0]) == (5, "node/n1  Ready: 2 groups placed here")
    assert process.stderr.startswith("error: group/b not found\n")
    process = infctl("describe", "streams", INFCTL_CLUSTER="empty")
    assert (process.returncode, process.stdout, process.stderr) == (
        0,
        "",
        "no streams in cluster empty (INFCTL_ENDPOINTS)\n",
    )


def test_control_characters_in_records_are_escaped(infctl: Run, endpoint: str) -> None:
    import asyncio

    from infctl.adapters.etcd import EtcdStore
    from infctl.store.keys import Keys
    from infctl.store.records.cluster import EventRecord, StreamRecord

    keys = Keys("bad")
    stream = StreamRecord(
        stream="r1", owner="g\x1b[2J", term=1, attempt=1, state="FAILED\x07", error="x: \x1b]0;t\x07\n!"
    )
    event = EventRecord(at="\x1bnow", kind="k\x1b", subject="stream/r1", actor="\x9b", message="m\x1b[31m\r")

    async def write() -> None:
        store = EtcdStore([endpoint])
        await store.put(keys.stream("r1"), encode(stream))
        await store.put(keys.event("e1"), encode(event))
        await store.close()

    asyncio.run(write())
    for words in (["describe", "stream/r1"], ["describe", "event/e1"], ["get", "streams,events", "-o", "wide"]):
        process = infctl(*words, INFCTL_CLUSTER="bad")
        assert (process.returncode, process.stderr) == (0, "")
        assert all(c.isprintable() or c == "\n" for c in process.stdout)
