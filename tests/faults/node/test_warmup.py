"""Warm-up spares clients the first-use compiles and never keeps a group from serving."""

import asyncio
import os
import re
import signal
import string
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import pytest
import pytest_asyncio

from infctl_daemon.engine.warmup import PROMPT
from infctl_daemon.proc.state_file import StateFile
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import Cluster, running
from tests.support.doctor import wait_for_finding, wait_until_clean

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module")]

ON = {"warmup": True}
SLOW_WARMUP = {
    "tp": 1,
    "sim": ["--sim-first-use-seconds", "0.4", "--sim-decode-seconds", "0.01"],
    "health": ON,
    "restart": {"firstDelaySeconds": 0.1},
}
FIRST_USES = (
    {"temperature": 0.9},
    {"temperature": 0.9, "seed": 7},
    {"repetition_penalty": 1.05},
    {"logprobs": True},
    {"response_format": {"type": "json_object"}},
)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    async with running(tmp_path_factory.mktemp("warmup"), ()) as cluster:
        yield cluster


async def warnings(cluster: Cluster, group: str) -> list[str]:
    return [e.kind for e in await cluster.events() if e.kind.startswith("warmup.") and e.subject == f"group/{group}"]


async def restarts(cluster: Cluster, group: str) -> int:
    await cluster.tree(group)  # waits until the status has caught up with the endpoint
    return (await cluster.status(group)).restarts


def count_first_uses(cluster: Cluster, launch: str) -> int:
    """Count the pauses that the simulated engine has logged."""
    return Path(cluster.folder, "node", "logs", f"{launch}.log").read_text().count("first use")


async def test_warm_up_covers_first_uses(cluster: Cluster) -> None:
    pauses = ["--sim-first-use-seconds", "1.2"]
    await cluster.apply_groups(["a"], tp=1, sim=pauses, health=ON, restart={"canaryDeadlineSeconds": 5})

    async def is_shown() -> bool:
        kv = await cluster.store.get(cluster.keys.group_status("a"))
        return kv is not None and "warming up: " in (await cluster.status("a")).message

    await until(is_shown, 60, "the status shows the warm-up")
    (endpoint,) = await cluster.ready("a")
    assert count_first_uses(cluster, endpoint.launch) == len(FIRST_USES)
    async with aiohttp.ClientSession(cluster.url) as http:
        for fields in FIRST_USES:
            chat = {"model": "tiny", "messages": [{"role": "user", "content": "hi"}], "max_tokens": 2, "temperature": 0}
            async with http.post("/v1/chat/completions", json=chat | fields) as response:
                assert response.status == 200
    assert count_first_uses(cluster, endpoint.launch) == len(FIRST_USES)
    assert (await cluster.status("a")).restarts == 0 and not await warnings(cluster, "a")


@pytest.mark.simulated
async def test_warm_up_can_be_disabled(tmp_path: Path) -> None:
    pauses = ["--sim-first-use-seconds", "600"]
    async with running(tmp_path, ["off"], tp=1, sim=pauses, health={"warmup": False}, enginePlugin=False) as cluster:
        (endpoint,) = await cluster.ready("off")
        assert count_first_uses(cluster, endpoint.launch) == 0


async def test_crashing_warm_up_is_skipped_next_launch(cluster: Cluster) -> None:
    restart = {"firstDelaySeconds": 0.1}
    await cluster.apply_groups(["b"], tp=1, sim=["--sim-poison-token", str(PROMPT[0])], health=ON, restart=restart)
    await cluster.ready("b")
    assert await restarts(cluster, "b") == 1
    assert "warmup.skipped" in await until(lambda: warnings(cluster, "b"), 20, "a warning")


async def kill_in_warm_up(cluster: Cluster, group: str, kills: int, number: int = signal.SIGKILL) -> None:
    killed = set()

    def find_warming_launch():
        state = StateFile(cluster.folder / "node").read(group)
        is_new = state.processes and state.launch not in killed
        return is_new and count_first_uses(cluster, state.launch) and state

    for _ in range(kills):
        state = await until(find_warming_launch, 60, "the next launch warms up")
        killed.add(state.launch)
        os.kill(state.processes[0].pid, number)


async def wait_for_grammar(cluster: Cluster, group: str) -> None:
    async def is_listed() -> bool:
        return "grammar" in (await cluster.ready(group))[0].capabilities

    await until(is_listed, 90, f"{group} can continue a grammar")
    await cluster.gateway_caught_up()


@pytest.mark.simulated
@pytest.mark.parametrize("kills", [1, 2])
async def test_group_killed_in_its_first_warm_up_continues_a_grammar(tmp_path: Path, kills: int) -> None:
    async with running(tmp_path, ()) as cluster:
        await asyncio.gather(cluster.apply_groups(["a"], **SLOW_WARMUP), kill_in_warm_up(cluster, "a", kills))
        (survivor,) = await cluster.ready("a")
        assert bool(await cluster.events("warmup.skipped")) == (kills == 2)
        await wait_for_finding(cluster, "group/a", "process-exited", may_be_over=True)
        await wait_for_grammar(cluster, "a")
        await cluster.apply_groups(["b"], **SLOW_WARMUP)
        await cluster.ready("b")
        rank = await cluster.rank("b", 0)
        seen = Seen()
        request = body(tokens=200, regex="[a-z]{900}", ignore_eos=False)
        stream = asyncio.create_task(watch(cluster.url, request, seen, group="b"))
        await until(lambda: seen.ids, 30, "the stream has begun")
        rank.kill()
        await stream
        assert seen.error is None and len(seen.ids) == 200 and re.fullmatch("[a-z]+", seen.text)

        async def has_ended_on_survivor() -> bool:
            return (await cluster.stream(seen.stream)).launch == survivor.launch

        await until(has_ended_on_survivor, 20, "the stream's record names the other group")
        await wait_until_clean(cluster)


@pytest.mark.simulated
@pytest.mark.parametrize("way_back", ["restart", "peer"])
async def test_warm_up_that_crashed_is_tried_again(tmp_path: Path, way_back: str) -> None:
    async with running(tmp_path, ()) as cluster:
        crashes = kill_in_warm_up(cluster, "a", 1, signal.SIGALRM)  # like SIGSEGV, but without a core file
        await asyncio.gather(cluster.apply_groups(["a"], **SLOW_WARMUP), crashes)
        await cluster.ready("a")
        await asyncio.sleep(7)  # past the first recheck, which must not risk the serving engine
        await wait_for_finding(cluster, "group/a", "failed during warm-up")
        if way_back == "restart":
            code, _, err = await cluster.cli("restart", "group/a", "--now", "--yes", "-m", "repaired")
            assert code == 0, err
        else:
            await cluster.apply_groups(["b"], **SLOW_WARMUP)
        await wait_for_grammar(cluster, "a")
        await wait_until_clean(cluster)


@pytest.mark.simulated
async def test_advancing_warm_up_outlasts_load_deadline(cluster: Cluster) -> None:
    pauses = ["--sim-first-use-seconds", "4"]
    await cluster.apply_groups(["d"], tp=1, sim=pauses, health=ON, restart={"loadDeadlineSeconds": 15})
    (endpoint,) = await cluster.ready("d")
    assert count_first_uses(cluster, endpoint.launch) == len(FIRST_USES)
    assert await warnings(cluster, "d") == []


@pytest.mark.simulated
async def test_warm_up_gives_way_before_the_load_deadline(cluster: Cluster) -> None:
    pauses = ["--sim-first-use-seconds", "16"]
    await cluster.apply_groups(["c"], tp=1, sim=pauses, health=ON, restart={"loadDeadlineSeconds": 15})
    await cluster.ready("c")
    assert await restarts(cluster, "c") == 0
    assert await until(lambda: warnings(cluster, "c"), 20, "a warning") == ["warmup.incomplete"]


@pytest.mark.simulated
async def test_long_compile_in_the_capability_check_costs_no_load(tmp_path: Path) -> None:
    pauses = ["--sim-first-use-seconds", "200"]  # longer than the timeouts of the check and the canary together
    async with running(tmp_path, (), patience=300) as cluster:
        await cluster.apply_groups(["a"], tp=1, sim=pauses, health={"warmup": False})
        (endpoint,) = await cluster.ready("a", timeout=700)
        assert not endpoint.plugin_problem
        for _ in range(10):  # no probe is left that could stall a client
            async with asyncio.timeout(5):
                assert len((await watch(cluster.url, body(tokens=2))).ids) == 2
            await asyncio.sleep(3)
        assert await restarts(cluster, "a") == 0


@pytest.mark.simulated
async def test_compile_that_logs_progress_may_outlast_the_load_deadline(tmp_path: Path) -> None:
    spec = {"health": {"warmup": False}, "restart": {"loadDeadlineSeconds": 70}}
    async with running(tmp_path, ()) as cluster:
        await cluster.apply_groups(["a"], tp=1, sim=["--sim-first-use-seconds", "200"], **spec)
        await asyncio.sleep(10)
        launch = (await cluster.status("a")).launch
        (log,) = [path for path in (tmp_path / "node").rglob("*.log") if launch in str(path)]
        for kernel in string.ascii_lowercase:
            with log.open("a") as file:
                file.write(f"compiling kernel {kernel}\n")
            await asyncio.sleep(20)
        await cluster.ready("a")
        assert await restarts(cluster, "a") == 0


@pytest.mark.simulated
async def test_deadlock_in_the_capability_check_costs_one_load(tmp_path: Path) -> None:
    async with running(tmp_path, ()) as cluster:
        await cluster.apply_groups(["a"], tp=1, sim=["--sim-first-use-seconds", "86400"], health={"warmup": False})
        await cluster.ready("a", timeout=400)  # hangSeconds, the canary's timeout and a start
        assert await restarts(cluster, "a") == 1


@pytest.mark.simulated
async def test_relaunch_warms_up_for_what_the_pool_served(tmp_path: Path) -> None:
    def list_first_uses(launch: str) -> set[str]:
        return set(re.findall(r"first use of (\w+)", Path(tmp_path, "node", "logs", f"{launch}.log").read_text()))

    pauses = ["--sim-first-use-seconds", "0.01"]
    health = {"warmup": False, "warmupServed": True}
    async with running(tmp_path, ["a"], tp=1, sim=pauses, health=health, restart={"firstDelaySeconds": 0.1}) as cluster:
        (first,) = await cluster.ready("a")
        probed = list_first_uses(first.launch)
        chat = {"model": "tiny", "messages": [{"role": "user", "content": "hi"}], "max_tokens": 2, "seed": 7}
        async with aiohttp.request("POST", f"{cluster.url}/v1/chat/completions", json=chat) as response:
            assert response.status == 200
        (await cluster.rank("a", 0)).kill()
        (relaunched,) = await cluster.ready("a", above=first.generation)
        await cluster.apply_groups(["b"], tp=1, sim=pauses, health=health)
        await cluster.apply_groups(["off"], tp=1, sim=pauses, health={"warmup": False})
        peer, without_warmup = await cluster.ready("b", "off")
        assert list_first_uses(without_warmup.launch) == probed
        for endpoint in (relaunched, peer):
            assert list_first_uses(endpoint.launch) - probed == {"sampled", "seeded"}
