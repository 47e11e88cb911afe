"""Checks that the cluster becomes whole again by itself once the faults have ended."""

import asyncio

from infctl.domain.errors import StoreError
from infctl.view.state.rollout import rollout_progress
from tests.soak.cluster import SoakCluster
from tests.soak.report import Report
from tests.soak.settings import PLAIN_POOL, WAIT_SECONDS
from tests.support.doctor import wait_until_clean

POLL_SECONDS = 3.0  # doctor reads the whole cluster
_LASTING_CAUSE = f"load limit: .*pool/{PLAIN_POOL}"  # its engines would still crash without the limit

Capacity = dict[str, list[list[str]]]  # by pool, the capabilities of each ready group


async def read_capacity(cluster: SoakCluster) -> Capacity:
    ready = [endpoint for endpoint in (await cluster.read_state()).endpoints.values() if endpoint.state == "ready"]
    return {
        pool: [sorted(endpoint.capabilities) for endpoint in ready if endpoint.pool == pool] for pool in cluster.pools
    }


async def _find_damage(cluster: SoakCluster, expected: Capacity) -> list[str]:
    state = await cluster.read_state()
    capacity = await read_capacity(cluster)
    damage = [f"group/{group} is held" for group in state.holds]
    for pool in cluster.pools:
        progress = rollout_progress(state, pool)
        if not progress.over or progress.failed:
            damage.append(f"pool/{pool} is {progress.text}")
        elif capacity[pool] != expected[pool]:
            missing = [sorted(set(expected[pool][0]) - set(names)) for names in capacity[pool]]
            damage.append(f"pool/{pool} has {len(missing)} of {len(expected[pool])} groups, which lack {missing}")
    return damage + [f"group/{group} has a disruption permit" for group in await cluster.list_permits()]


async def _run_doctor(cluster: SoakCluster) -> list[str]:
    try:
        await wait_until_clean(cluster, allow=[_LASTING_CAUSE], timeout=0)
    except AssertionError as error:
        return str(error).splitlines()[1:]
    return []


async def check_recovery(cluster: SoakCluster, report: Report, expected: Capacity) -> None:
    start = report.now()
    logged: list[str] = []

    async def find_damage() -> list[str]:
        try:
            return await _find_damage(cluster, expected) or await _run_doctor(cluster)
        except StoreError as error:  # etcd may have only just returned
            return [error.message]

    while damage := await find_damage():
        if report.now() > start + WAIT_SECONDS:
            findings = dict.fromkeys(damage + await _run_doctor(cluster))
            report.add_problem(f"{WAIT_SECONDS:g} s after the last fault: {'; '.join(findings)}")
            return
        if damage != logged:
            report.log(f"not yet whole: {'; '.join(damage)}")
            logged = damage
        await asyncio.sleep(POLL_SECONDS)
    report.log(f"the cluster is whole after {report.now() - start:.0f} s")
