"""The dashboard on a live cluster of simulated engines: faults, actions and etcd outages."""

import asyncio
import re
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio
from textual.widgets import Button

from infctl.client.connect import ClusterTarget
from infctl.tui.dialog import Dialog
from infctl.tui.feed import ClusterFeed
from infctl.tui.lines import Lines
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import COMMAND_S, Cluster, running
from tests.support.clusters.lenient_timers import lenient_timers
from tests.tui.driver import Driver, dashboard

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module")]

SIM = ("--sim-decode-seconds", "0.02", "--sim-load-seconds", "0.1")
QUICK = {"restart": {"firstDelaySeconds": 0.2, "maxDelaySeconds": 0.3, "attempts": 1000}}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    folder = tmp_path_factory.mktemp("cluster")
    async with running(folder, tp=1, sim=SIM, **lenient_timers(folder), **QUICK) as live_cluster:
        yield live_cluster


def open_dashboard(cluster: Cluster, record: Path | None = None, **settings: object):  # type: ignore[no-untyped-def]
    place = ClusterTarget(endpoints=tuple(cluster.etcd.endpoints), cluster="default", origin="--endpoints")
    flags = ("--endpoints", ",".join(cluster.etcd.endpoints))
    return dashboard(ClusterFeed(place, record), target=place, cluster=flags, size=(150, 45), **settings)


async def start(cluster: Cluster, group: str, tokens: int = 20_000) -> tuple[Seen, asyncio.Task[Seen]]:
    seen = Seen()
    task = asyncio.create_task(watch(cluster.url, body(tokens=tokens), seen, group=group, timeout=200))
    await until(lambda: len(seen.ids) >= 3 or task.done(), 60, "the first tokens")
    return seen, task


async def act(driver: Driver, key: str) -> str:
    """Press the key, say yes in the dialog, and wait for the command's end; returns the command as it was shown."""
    await driver.press(key)
    dialog = driver.app.screen
    assert isinstance(dialog, Dialog)
    assert dialog.focused is dialog.query_one("#cancel")
    command = " ".join(dialog.query_one("#command", Lines).text.split())
    dialog.query_one("#go", Button).focus()
    await driver.press("enter")
    await driver.until(lambda: not driver.app.jobs.running, COMMAND_S, "the command's end")
    job = driver.app.jobs.all[-1]
    assert job.code == 0, "\n".join(job.lines)
    assert command == f"$ infctl {' '.join(job.arguments)}"
    await driver.press("escape")
    return " ".join(job.arguments[:2])


async def test_a_killed_rank_and_its_moved_stream_are_shown(cluster: Cluster) -> None:
    seen, task = await start(cluster, "a")
    async with open_dashboard(cluster, view="events") as driver:
        await driver.until(lambda: driver.app.last_update.age is not None, what="the first complete snapshot")
        (await cluster.rank("a", 0)).kill()
        await until(lambda: cluster.events("stream.resumed"), 60, "the stream goes on elsewhere")
        await driver.until("stream.resumed")
        assert "1 stream migrated" in await driver.press("1")
        await driver.type(f":stream/{seen.stream}")
        await driver.press("enter")
        # in the timeline that its gateway tells: its daemon's word, or the closed connection where that came first
        reasons = ("fault: process-exited", "eof: connection closed")
        await driver.until(lambda: any(reason in driver.app.text for reason in reasons), what="why it left")
        task.cancel()

        await driver.press("1")
        await driver.until(lambda: re.search(r"F \d\d:\d\d group/a process-exited", driver.app.text), what="its mark")
        await driver.press("enter")
        await driver.until(lambda: driver.rows == [seen.stream], what="its row in the history")
        await driver.press("enter")
        await driver.until("Where its time went")


async def test_nodes_are_cordoned_streams_moved_and_cancelled(cluster: Cluster) -> None:
    await cluster.healthy("a", "b")
    first, running = await start(cluster, "a")
    other, ending = await start(cluster, "b")
    async with open_dashboard(cluster, view="nodes") as driver:
        await driver.until(lambda: "^d drain" in driver.app.text and driver.rows, what="rows to act on")
        assert await act(driver, "ctrl+o") == "cordon node/n1"
        await driver.until("Cordoned")
        assert await act(driver, "ctrl+n") == "uncordon node/n1"
        await driver.until("Ready")

        await driver.press("5")
        await driver.type(f"/{first.stream[-6:]}")
        await driver.press("enter")
        await driver.until(lambda: len(driver.rows) == 1, what="its row")
        assert await act(driver, "ctrl+t") == f"migrate stream/{first.stream}"
        await driver.until("b@")
        assert not first.broken and not running.done()
        running.cancel()
        await driver.press("escape")
        await driver.type(f"/{other.stream[-6:]}")
        await driver.press("enter")
        assert await act(driver, "ctrl+x") == f"cancel stream/{other.stream}"
        assert (await ending).error is not None and other.error["code"] == "cancelled"  # type: ignore[index]


async def test_groups_are_bumped_restarted_drained_and_brought_back(cluster: Cluster) -> None:
    before = (await cluster.ready("a", "b"))[0].launch
    async with open_dashboard(cluster, view="groups") as driver:
        await driver.until(lambda: "^d drain" in driver.app.text and driver.rows, what="rows to act on")
        assert await act(driver, "ctrl+g") == "bump group/a"

        def has_new_launch() -> bool:
            endpoint = driver.app.board.snapshot.endpoints.get("a")
            return endpoint is not None and endpoint.launch != before

        await driver.until(has_new_launch, 60, "a new launch")
        assert await act(driver, "ctrl+r") == "restart group/a"
        assert await act(driver, "ctrl+d") == "drain group/a"
        await driver.until("Drained")
        assert await act(driver, "ctrl+u") == "undrain group/a"
        await driver.until(lambda: "Drained" not in driver.app.text, 60, "it is back")


async def test_etcd_outage_keeps_the_last_snapshot(cluster: Cluster, tmp_path: Path) -> None:
    recording = tmp_path / "night.jsonl"
    async with open_dashboard(cluster, recording, view="groups") as driver:
        await driver.until(lambda: "^d drain" in driver.app.text and driver.rows, what="rows to act on")
        for outage in ("frozen", "killed"):
            await asyncio.to_thread(cluster.etcd.freeze if outage == "frozen" else cluster.etcd.kill)
            try:
                await driver.until("etcd is unreachable", 60)
                assert driver.rows == ["a", "b"] and "^d drain" not in driver.app.text
                await driver.press("ctrl+d")
                assert not isinstance(driver.app.screen, Dialog)
            finally:
                if outage == "frozen":
                    cluster.etcd.thaw()
                else:
                    await cluster.etcd.start()
            await driver.until("^d drain", 60)
            assert "etcd is unreachable" not in driver.app.text
    code, out, err = await cluster.cli("dashboard", "--replay", str(recording), "--once", "--view", "groups")
    assert code == 0, err
    assert "(recording night.jsonl)" in out and "\n> a " in out

    content = recording.read_bytes()
    recording.write_bytes(content[:-20])  # its writer was killed in the middle of a line
    assert (await cluster.cli("dashboard", "--replay", str(recording), "--once"))[0] == 0
    recording.write_text("no recording\n")
    code, _, err = await cluster.cli("dashboard", "--replay", str(recording), "--once")
    assert code == 2 and "not a recording" in err
