"""A failed group serves again by itself once the cause has gone."""

import asyncio
import os
import signal
from contextlib import suppress
from pathlib import Path

import pytest

from infctl.store.records.cluster import GroupStatus, NodeSpec, Restart
from infctl.store.records.poison import PoisonRecord
from infctl.store.stamp import ms_of, now_ms
from infctl_daemon.engine.sim.model import write_model
from infctl_daemon.proc.exit_records import MAX_RECORDS
from tests.support.clients.stream_client import body, until, watch
from tests.support.clusters.cluster import running
from tests.support.clusters.loopback_hosts import hosts_cluster
from tests.support.clusters.noded import Noded, killed, node_cluster
from tests.support.clusters.serve import Home, serving
from tests.support.clusters.templated import templated
from tests.support.doctor import wait_for_finding, wait_until_clean

pytestmark = [pytest.mark.faults, pytest.mark.simulated, pytest.mark.asyncio]


async def cut_power(daemon: Noded) -> None:
    daemon.signal(signal.SIGKILL)
    await daemon.ended()
    for group in daemon.state.groups():
        for process in daemon.known(group).processes:
            with suppress(ProcessLookupError):
                os.kill(process.pid, signal.SIGKILL)


def seconds_to_retry(status: GroupStatus) -> float:
    return (ms_of(status.retry_at) - now_ms()) / 1000


@pytest.mark.parametrize("nodes", [2, 4])
async def test_pool_starts_when_its_model_is_mounted_late(tmp_path: Path, nodes: int) -> None:
    async with templated(tmp_path, nodes, replicas=2) as cluster:
        before = await cluster.groups()
        for daemon in cluster.daemons.values():
            await cut_power(daemon)
        unmounted = (tmp_path / "model").rename(tmp_path / "unmounted")
        for daemon in cluster.daemons.values():
            daemon.start()

        async def has_given_up() -> bool:
            keys = map(cluster.keys.group_status, await cluster.groups())
            statuses = [await cluster.read_record(key, GroupStatus) for key in keys]
            pool = await cluster.pool_status()
            return pool.state == "failed" and all(status and status.phase == "failed" for status in statuses)

        await until(has_given_up, 90, "every group has failed")
        await wait_for_finding(cluster, "^BAD", "pool/tiny", "model-missing", "tried again")
        unmounted.rename(tmp_path / "model")
        assert await cluster.settled(timeout=120) == before
        assert len((await watch(cluster.url, body(tokens=4))).ids) == 4
        await wait_until_clean(cluster)


@pytest.mark.parametrize("nodes", [1, 4])
async def test_first_deployment_starts_soon_after_a_repair(tmp_path: Path, nodes: int) -> None:
    broken = tmp_path / "broken"
    broken.touch()
    async with templated(tmp_path, nodes) as cluster:
        await cluster.apply_pool(1, cluster.template("--sim-fail-start-if", str(broken)))
        await asyncio.sleep(400)  # it has tried all the hosts that it will
        assert len(await cluster.events("rollout.failed")) == 1
        broken.unlink()
        repaired_at = now_ms()
        await cluster.settled(timeout=400)
        assert now_ms() - repaired_at < 40_000
        assert len((await watch(cluster.url, body(tokens=4))).ids) == 4


async def test_pool_stays_failed_while_its_group_is_tried_again(tmp_path: Path) -> None:
    broken = tmp_path / "broken"
    async with templated(tmp_path, nodes=1) as cluster:
        await cluster.apply_pool(1, cluster.template("--sim-fail-start-if", str(broken)))
        (name,) = await cluster.settled()
        broken.touch()
        (await cluster.rank(name, 0)).send_signal(signal.SIGSEGV)
        await until(lambda: cluster.events("rollout.failed"), 60, "the pool has failed")
        await asyncio.sleep(30)
        assert len(await cluster.events("group.failed")) > 3
        assert len(await cluster.events("rollout.failed")) == 1
        broken.unlink()
        await cluster.settled()


async def test_log_of_the_crash_outlasts_the_failed_starts_after_it(tmp_path: Path) -> None:
    broken = tmp_path / "broken"
    async with running(tmp_path, "a", tp=1, sim=("--sim-fail-start-if", str(broken))) as cluster:
        (crashed,) = await cluster.ready("a")
        broken.touch()
        (await cluster.rank("a", 0)).send_signal(signal.SIGSEGV)

        async def has_kept_failing() -> bool:
            return (await cluster.status("a")).failed_starts > MAX_RECORDS

        await until(has_kept_failing, 200, "the starts have failed", every=0.5)
        code, log, errors = await cluster.cli("logs", "group/a", "--launch", crashed.launch)
        assert code == 0 and log, errors


async def test_group_across_hosts_remembers_that_it_has_served(tmp_path: Path) -> None:
    async with hosts_cluster(tmp_path, ("a", "b")) as cluster:
        await cluster.apply(cluster.spread(over=("a", "b")))
        first = await cluster.ready("g")
        await cut_power(cluster.noded)
        unmounted = cluster.model_path.rename(tmp_path / "unmounted")
        cluster.noded.start()
        await cluster.apply(cluster.spec("new", node="a"))
        status = await cluster.status("g", phase="failed")
        assert seconds_to_retry(status) < 10
        assert status.retry_at in status.hint
        assert seconds_to_retry(await cluster.status("new", phase="failed")) > 20
        unmounted.rename(cluster.model_path)
        await cluster.ready("g", not_launch=first.launch)
        assert not (await cluster.status("g", phase="ready")).retry_at


async def test_poison_verdict_revives_a_group_that_is_not_retried(tmp_path: Path) -> None:
    async with node_cluster(tmp_path) as cluster:
        await cluster.apply(cluster.spec(tp=1, restart=Restart(first_delay=0.1, attempts=0, retry_failed=False)))
        launch = (await cluster.ready()).launch
        await cluster.status(phase="ready")
        key = f"{cluster.keys.poison_requests}d"
        await cluster.put(key, PoisonRecord(digest="d", model="tiny", launches=(launch,)))  # a mere suspect
        await killed(cluster.noded.pid("a", "main"))
        assert not (await cluster.status(phase="failed")).retry_at
        await cluster.put(key, PoisonRecord(digest="d", model="tiny", launches=(launch,), is_proven=True))
        await cluster.ready(not_launch=launch)


async def test_failed_group_backs_off_to_a_long_first_delay(tmp_path: Path) -> None:
    broken = tmp_path / "broken"
    restart = Restart(first_delay=60.0, attempts=0)
    async with node_cluster(tmp_path) as cluster:
        await cluster.apply(cluster.spec(tp=1, restart=restart, engine_args=["--sim-fail-start-if", str(broken)]))
        await cluster.ready()
        first = await cluster.status(phase="ready")
        broken.touch()
        await killed(cluster.noded.pid("a", "main"))
        await asyncio.sleep(190)
        assert (await cluster.status()).generation - first.generation == 4  # after 15, 30, 60 and 60 s


async def test_retry_waits_while_the_node_is_cordoned(tmp_path: Path) -> None:
    async with node_cluster(tmp_path) as cluster:
        await cluster.apply(cluster.spec(tp=1, restart=Restart(attempts=0)))
        launch = (await cluster.ready()).launch
        await cluster.status(phase="ready")
        await cluster.put(cluster.keys.node_spec("n1"), NodeSpec(cordoned=True))
        await killed(cluster.noded.pid("a", "main"))
        await asyncio.sleep(seconds_to_retry(await cluster.status(phase="failed")) + 3)
        assert (await cluster.status()).launch == launch
        await cluster.put(cluster.keys.node_spec("n1"), NodeSpec())
        await cluster.ready(not_launch=launch)


async def test_serve_outlasts_a_lost_mount(tmp_path: Path) -> None:
    home = Home(tmp_path)
    model = tmp_path / "model"
    write_model(model)
    with serving(home, str(model), "--engine", "sim"):
        (name,) = home.wait_ready()
        unmounted = model.rename(tmp_path / "unmounted")
        home.scheduler(name).kill()
        await until(lambda: home.groups()[name]["retryAt"], 90, "the group has failed")
        await until(lambda: "Next try" in home.infctl("describe", f"group/{name}"), 30, "describe says when")
        unmounted.rename(model)
        home.wait_ready(120)
