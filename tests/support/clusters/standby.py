"""Waits for a group's standby launch and its processes."""

import httpx
import psutil

from infctl.store.records.cluster import StandbyStatus
from infctl_daemon.proc.state_file import StateFile
from tests.support.clients.stream_client import until
from tests.support.clusters.cluster import Cluster, _runs


async def wait_standby(
    cluster: Cluster, group: str, phase: str = "waiting", after: StandbyStatus | None = None
) -> StandbyStatus:
    async def find() -> StandbyStatus | None:
        standby = (await cluster.status(group)).standby
        return standby if standby and standby.phase == phase and standby != after else None

    await cluster.tree(group)  # until the status has caught up with the endpoint
    return await until(find, 90, f"the standby is {phase}")


async def find_next_launch(cluster: Cluster) -> psutil.Process:
    """Wait for the main process of group a's standby, which etcd does not know."""
    state = StateFile(cluster.folder / "node" / "standby")
    processes = await until(lambda: state.read("a").processes, 60, "the next launch is spawned")
    return psutil.Process(processes[0].pid)


def process_tree(standby: StandbyStatus) -> list[psutil.Process]:
    main = psutil.Process(standby.pid)
    return [main, *main.children()]


def try_gate_without_key(pid: int) -> set[int]:
    """Return the statuses that another local user gets who tries to open the gate of the standby with this pid."""
    argv = psutil.Process(pid).cmdline()
    url = f"http://127.0.0.1:{argv[argv.index('--gated-launch-port') + 1]}/gate/activate"
    attempts = ({}, {"authorization": "Bearer None"})
    return {httpx.post(url, headers=headers, trust_env=False).status_code for headers in attempts}


async def wait_gone(processes: list[psutil.Process]) -> None:
    async def are_gone() -> bool:
        return not any(_runs(process.pid) for process in processes)

    await until(are_gone, 60, "the standby's processes are gone")
