"""The faults that are an operator's commands: drains, rollouts and scaling."""

import asyncio
from collections.abc import Sequence

from infctl.client.local.plan import POOL
from infctl.view.state.rollout import Progress, rollout_progress, scale_progress
from tests.soak.cluster import SoakCluster, wait_for
from tests.soak.report import Report
from tests.soak.schedule import ETCD_OUTAGES, Fault, Kind
from tests.soak.settings import NODES, REPLICAS, REPO, SLEEPING_POOLS
from tests.soak.timeline import Span
from tests.support.fakes.hub import CHUNK

ROLLOUT_SECONDS = 1800.0  # it may wait ten minutes for evidence, besides its launches
EXIT_STORE = 3
EXIT_DEADLINE = 4
EXIT_NOT_FOUND = 5
EXIT_REFUSED = 6
EXIT_STREAMS_CUT = 7


class Operator:
    """The method of each fault returns whether it took effect."""

    def __init__(self, cluster: SoakCluster, report: Report, drain_seconds: float) -> None:
        self._cluster = cluster
        self._report = report
        self._drain_flags = ("--yes", "--deadline", f"{drain_seconds:g}s")

    async def _run_command(self, *arguments: str, allowed: Sequence[int] = ()) -> bool:
        """Run a command, and again if it met an outage of etcd. Return whether it succeeded."""
        while True:
            start = self._report.now()
            code, output = await self._cluster.run_cli(*arguments)
            injections = self._report.timeline.find(tuple(Kind), Span(start))
            has_met_outage = code == EXIT_STORE and any(injection.kind in ETCD_OUTAGES for injection in injections)
            if not has_met_outage and "LostRace" not in output:
                break
            await asyncio.sleep(1)
        message = f"infctl {' '.join(arguments)} exited with {code}: {output[-400:]!r}"
        drains = sum(injection.kind in (Kind.DRAIN_GROUP, Kind.DRAIN_NODE) for injection in injections)
        is_cancelled_by_other_drain = drains > 1 and "reason: Undrained" in output
        if code in allowed or is_cancelled_by_other_drain:
            self._report.log(message)
        elif code:
            self._report.add_problem(message)
        return code == 0

    async def drain(self, fault: Fault, target: str) -> bool:
        async with self._report.record(fault.kind, target):
            # The controller may be removing the same group, and other faults may leave no group to spare.
            allowed = (EXIT_NOT_FOUND, EXIT_REFUSED, EXIT_STREAMS_CUT)
            is_drained = await self._run_command("drain", target, *self._drain_flags, allowed=allowed)
            await asyncio.sleep(fault.seconds)
            # An intent expires if the group is relaunched or removed at that moment.
            if not await self._run_command("undrain", target, allowed=(EXIT_NOT_FOUND, EXIT_REFUSED)):
                await self._run_command("undrain", target, allowed=(EXIT_NOT_FOUND,))
            return is_drained

    async def drain_gateway(self, fault: Fault, gateway: str) -> bool:
        async with self._report.record(fault.kind, gateway):
            self._cluster.urls.pop(gateway, None)
            allowed = (EXIT_DEADLINE,)  # its streams may outlast the deadline
            is_drained = await self._run_command("drain", f"gateway/{gateway}", *self._drain_flags, allowed=allowed)
            await self._run_command("undrain", f"gateway/{gateway}")
            await self._cluster.add_gateway(gateway)
            return is_drained

    def _push(self, files: dict[str, bytes]) -> str:
        """Return a new commit, which the hub's main branch does not follow."""
        hub = self._cluster.hub
        main = hub.main
        commit = hub.push(self._cluster.folder / "upstream", files)
        hub.main = main
        return f"{REPO}@{commit}"

    async def deploy_slowly(self, fault: Fault) -> bool:
        """Give a sleeping pool new weights, which take about ten seconds to arrive."""
        pool = fault.choose(SLEEPING_POOLS)
        model = self._push({"model.safetensors": str(fault).encode().ljust(6 * CHUNK)})
        self._cluster.hub.flowing.clear()
        self._report.log(f"{fault.kind} for pool/{pool}")
        return await self._run_command("deploy", model, "--served-model-name", pool, "--detach")

    async def fetch_too_much(self, fault: Fault) -> bool:
        hub = self._cluster.hub
        hub.claimed_sizes["huge.safetensors"] = 10**15
        model = self._push({"huge.safetensors": b"huge"})
        code, output = await self._cluster.run_cli("models", "fetch", model, "--node", fault.choose(NODES))
        self._report.log(f"{fault.kind}: {output[-200:]!r}")
        if not code or "huge.safetensors" in hub.sent:
            self._report.add_problem("a model that is larger than the disk was downloaded")
        return "the disk has room for" in output

    async def roll_out(self, fault: Fault) -> bool:
        async def read_result() -> Progress | None:
            progress = rollout_progress(await self._cluster.read_state(), POOL)
            return progress if progress.over else None

        async with self._report.record(fault.kind, f"pool/{POOL}"):
            await self._run_command("rollout", "restart", f"pool/{POOL}", "--yes", "--detach")
            progress = await wait_for(read_result, "the rollout is over", ROLLOUT_SECONDS)
            if progress.failed:
                self._report.add_problem(f"the rollout of a good template is {progress.text}")
                await self._run_command("rollout", "resume", f"pool/{POOL}")
            return not progress.failed

    async def scale(self, fault: Fault) -> bool:
        async def has_its_size() -> bool:
            return scale_progress(await self._cluster.read_state(), POOL).over

        command = ("scale", f"pool/{POOL}", "--yes", "--detach", "--replicas")
        async with self._report.record(fault.kind, "replicas"):
            await self._run_command(*command, str(REPLICAS + fault.choose((-1, 1))))
            await wait_for(has_its_size, "the pool is scaled", ROLLOUT_SECONDS)
            await asyncio.sleep(fault.seconds)
            return await self._run_command(*command, str(REPLICAS))
