"""A daemon learns of its groups and intents without the controller, and through it from writers that do not notify."""

import signal
from pathlib import Path

import pytest

from infctl.store.codec import encode
from infctl.store.records.controller import ControllerPause
from tests.support.clients.stream_client import until
from tests.support.clusters.templated import templated

pytestmark = [pytest.mark.faults, pytest.mark.simulated]


async def test_groups_start_without_controller(tmp_path: Path) -> None:
    async with templated(tmp_path, limits={"leaseTtlSeconds": 300}) as cluster:
        keys = cluster.keys
        store = cluster.store
        leader = await cluster.leader()
        (other,) = cluster.daemons.keys() - {leader}
        await store.put(keys.controller_pause, encode(ControllerPause()))
        await store.put(keys.group_spec("old"), encode(cluster.template(name="old", pool="tiny", node=other)))
        await until(
            lambda: store.get(keys.group_status("old")), 60, "a group written without a notification is noticed"
        )

        cluster.daemons[leader].signal(signal.SIGSTOP)
        try:
            await cluster.apply_groups(["new"], tp=1, sim=[], node=other)
            await cluster.ready("old", "new", timeout=120)
            code, out, err = await cluster.cli("drain", "group/new", "--yes")
            assert code == 0, out + err
            assert await cluster.endpoint("new") is None
            assert await cluster.leader() == leader
        finally:
            cluster.daemons[leader].signal(signal.SIGCONT)
