"""Follows a pool until it has rolled out or reached its size, using watches."""

import asyncio
from collections.abc import Callable

from infctl.client.state.watch import following
from infctl.domain.errors import DeadlineExceeded, InfctlError
from infctl.ports.store import Store
from infctl.store.keys import Keys
from infctl.store.records.cluster import PoolSpec
from infctl.store.spec_hash import template_hash
from infctl.view.humanize import duration
from infctl.view.state.pool_problems import controller_problems
from infctl.view.state.rollout import Progress, rollout_progress, scale_progress
from infctl.view.state.snapshot import Snapshot


async def follow_pool(
    store: Store,
    keys: Keys,
    pool: PoolSpec,
    timeout: float,
    on_progress: Callable[[str], None],
    *,
    scaling: bool = False,
) -> Progress:
    """Wait until the templates of `pool` run, or with `scaling` its counts; report each new line of progress.

    Raises DeadlineExceeded after `timeout` seconds, or InfctlError if that failed or someone has changed the goal.
    """
    address = f"pool/{pool.name}"
    judge = scale_progress if scaling else rollout_progress
    deadline = asyncio.get_running_loop().time() + timeout
    reported: list[str] = []
    async with following(store, keys, ("pools", "nodes")) as live:
        while True:
            _check_goal(live.snapshot, pool, scaling)
            progress = judge(live.snapshot, pool.name)
            lines = [
                f"controller: {problem.text} ({problem.command})" for problem in controller_problems(live.snapshot)
            ]
            if live.outage:
                lines.append(f"etcd is unreachable: {live.outage}")
            if not progress.over:
                suffix = f" ({progress.hint})" if progress.hint else ""
                lines.append(f"{address} {progress.text}{suffix}")
            if progress.evidence:
                lines.append(f"{address} evidence of one minute: {progress.evidence}")
            for line in lines:
                if line not in reported:
                    on_progress(line)
            reported = lines
            if progress.over:
                break
            try:
                async with asyncio.timeout_at(deadline):
                    await live.next_changes()
            except TimeoutError:
                break
    hint = progress.hint or f"infctl describe {address}"
    if progress.failed:
        raise InfctlError(f"{address} {progress.text}", reason="RolloutFailed", hint=hint)
    if not progress.over:
        after = f" after {duration(timeout)}" if timeout else ""
        raise DeadlineExceeded(f"{address} has not finished{after}: {progress.text}", hint=hint)
    return progress


def _check_goal(snapshot: Snapshot, wanted: PoolSpec, scaling: bool) -> None:
    def goal(pool: PoolSpec) -> object:
        return {name: (r.replicas, r.autoscale) for name, r in pool.roles.items()} if scaling else template_hash(pool)

    address = f"pool/{wanted.name}"
    if wanted.name not in snapshot.pools:
        raise InfctlError(f"{address} was deleted", reason="Gone")
    if goal(snapshot.pools[wanted.name]) != goal(wanted):
        raise InfctlError(
            f"someone has changed the {'replicas' if scaling else 'template'} of {address} meanwhile",
            reason="Superseded",
            hint=f"infctl events --audit --for {address}",
        )
