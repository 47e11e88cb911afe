"""Injects a drill's faults and makes sure that each is reverted.

Invariant: a fault is injected only after the keeper has confirmed that it can revert it.
"""

import asyncio
import contextlib
import time
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

import psutil

from infctl.client.drill.child_process import ChildProcess
from infctl.client.drill.doctor_watch import DoctorWatch
from infctl.client.drill.endpoints import EndpointWatcher
from infctl.client.drill.faults import TRANSFER_S, FaultContext, inject_fault
from infctl.client.drill.inventory import read_inventory
from infctl.client.drill.replicas import wait_for_replacement
from infctl.client.drill.target import DrillTarget
from infctl.domain.drill.diagnosis import is_hidden
from infctl.domain.drill.model import Drill, Fault
from infctl.domain.drill.plan import ClusterLayout, Hit, PlanRefusal, Undo, aim
from infctl.domain.errors import Conflict, InfctlError

HOLD_S = 20.0  # the keeper reverts a fault on its own this long after it is due
LEASE_SLACK_S = 12.0  # leases expire late on a busy machine
EXIT_POLL_S = 0.2  # little beside the 10 s for which a frozen rank lives at least
STREAMS_S = 10.0  # wait for streams to run on the target
RECOVERY_S = 30.0  # wait for recovery from the previous fault
NAMED_S = 15.0  # the daemons' slowest check, of a KV store, runs every 10 s; less than HOLD_S
READY_S = 60.0
UNDO_S = 40.0


class FaultInjector:
    """`hits` are the injected faults, `evidence` their effects, and `expected` the launches they should end.

    Simultaneous faults all select their targets before the first is injected.
    """

    def __init__(
        self,
        drill: Drill,
        faults: Sequence[Fault],
        target: DrillTarget,
        doctor: DoctorWatch,
        mark: Callable[[str], None],
    ) -> None:
        self._drill = drill
        self._drill_target = target
        self._faults = faults
        self._doctor = doctor
        self._mark = mark
        self._ready = asyncio.Event()
        self._keeper_events: dict[tuple[str, int], asyncio.Event] = {}
        self._held: set[int] = set()
        faults_by_time = Counter(fault.after for fault in faults)
        self._barriers = {after: asyncio.Barrier(count) for after, count in faults_by_time.items()}
        self.hits: list[Hit] = []
        self.expected: set[str] = set()
        self.evidence: list[str] = []
        self.problems: list[str] = []

    def select_target(self, fault: Fault, inventory: ClusterLayout) -> Hit:
        """Select the fault's target. Raises Conflict if there is none."""
        return self._require_target(aim(fault, inventory, self._drill.limits.groups))

    def _require_target(self, hit: Hit | PlanRefusal) -> Hit:
        if isinstance(hit, PlanRefusal):
            raise Conflict(f"drill {self._drill.name}: {hit.why}", reason="DrillRefused", hint=hit.hint)
        return hit

    async def open(self, keeper: ChildProcess) -> None:
        """Tell the keeper which local cluster it may restart. Does nothing on a live cluster."""
        cluster = self._drill_target.cluster
        if cluster is None:
            return
        settings = {
            "etcd_members": cluster.etcd.size,
            "gateways": len(cluster.gateways),
            "replicated": cluster.replicated,
        }
        settings["request_store"] = cluster.request_store
        keeper.send(folder=str(cluster.layout.root), gpus=cluster.gpus, wired=cluster.wired, **settings)
        await keeper.until(self._ready, READY_S, "cannot start the drill")

    async def inject(self, number: int, fault: Fault, keeper: ChildProcess, context: FaultContext) -> None:
        """Inject the fault at its scheduled time, and revert it after its duration."""
        await asyncio.sleep(fault.after)
        try:
            hit = await self._prepare(number, fault, keeper)
        except BaseException:
            await self._barriers[fault.after].abort()
            raise
        await self._barriers[fault.after].wait()
        self.expected.update(hit.launches)
        self._mark(f"{fault.act}: {hit.what}")
        self._doctor.expect(hit)
        evidence = await inject_fault(hit, context)
        index = len(self.hits)
        self.hits.append(hit)
        self.evidence.append(evidence)
        if number in self._held:
            if hit.launches and hit.undo is Undo.THAW:
                if await _wait_for_exit(hit, fault.lasts):
                    return
                await self.wait_until_named(hit)
                self.expected.difference_update(hit.launches)  # its daemon has waited for it
            elif hit.unlisted:
                self.evidence[index] = ""  # the cut alone proves nothing
                self.evidence[index] = await _wait_for_expiry(frozenset(hit.unlisted), context.endpoints, fault.lasts)
            elif hit.pool:
                self.evidence[index] = ""
                self.evidence[index] = await wait_for_replacement(
                    context.store, context.keys, hit.pool, hit.launches, fault.lasts
                )
            else:
                await asyncio.sleep(fault.lasts)
                await self.wait_until_named(hit)
            await self._undo(number, keeper)
            self._mark(f"taken back: {hit.what}")

    async def wait_until_named(self, hit: Hit) -> str:
        """Return the finding of `doctor` that names the fault, or "". A hidden fault is not prolonged for it."""
        return await self._doctor.wait_until_named(hit, 0.0 if is_hidden(hit.fault, self._faults) else NAMED_S)

    async def _prepare(self, number: int, fault: Fault, keeper: ChildProcess) -> Hit:
        """Select the target and register the undo action with the keeper."""
        hit = await self._select_target(fault)
        if hit.undo not in (Undo.NOTHING, Undo.BY_ITSELF):
            processes = [(process.title, process.pid, process.start) for process in hit.processes]
            undo_action = {"undo": hit.undo, "processes": processes, "lines": hit.lines}
            seconds = fault.lasts + HOLD_S + (TRANSFER_S if hit.source else 0.0)
            keeper.send(do="hold", id=number, seconds=seconds, **undo_action)
            await keeper.until(self._event("held", number), 10.0, "cannot register the fault's undo action")
            self._held.add(number)
        return hit

    async def revert_all(self, keeper: ChildProcess) -> None:
        """Revert all faults that are still active."""
        for number in sorted(self._held, reverse=True):
            try:
                await self._undo(number, keeper)
            except InfctlError as error:
                self.problems.append(error.message)

    def on_message(self, line: dict[str, Any]) -> None:
        """Handle a message from the keeper."""
        if line["kind"] == "ready":
            self._ready.set()
            return
        if line.get("problem"):
            self.problems.append(line["problem"])
        self._event(line["kind"], line["id"]).set()

    async def _select_target(self, fault: Fault) -> Hit:
        """Select a target, waiting for it to have streams if the fault should migrate them. Raises Conflict."""
        began = time.monotonic()
        while True:
            hit = aim(fault, await read_inventory(self._drill_target), self._drill.limits.groups)
            waited = time.monotonic() - began
            if isinstance(hit, PlanRefusal):
                if waited > RECOVERY_S:
                    return self._require_target(hit)
            elif not hit.moves or hit.streams >= 2 or waited > STREAMS_S:
                return hit
            await asyncio.sleep(0.1)

    async def _undo(self, number: int, keeper: ChildProcess) -> None:
        keeper.send(do="undo", id=number)
        await keeper.until(self._event("undone", number), UNDO_S, "cannot revert a fault")
        self._held.discard(number)

    def _event(self, kind: str, number: int) -> asyncio.Event:
        return self._keeper_events.setdefault((kind, number), asyncio.Event())


async def _wait_for_exit(hit: Hit, seconds: float) -> bool:
    """Return whether the frozen processes have been killed within `seconds`."""
    deadline = time.monotonic() + seconds
    while any(psutil.pid_exists(process.pid) for process in hit.processes):
        if time.monotonic() >= deadline:
            return False
        await asyncio.sleep(EXIT_POLL_S)
    return True


async def _wait_for_expiry(groups: frozenset[str], endpoints: EndpointWatcher, seconds: float) -> str:
    """Wait at least `seconds` and until the groups' endpoints expire; describe the delay, or "" on a timeout."""
    began = time.monotonic()
    took = None
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(seconds + LEASE_SLACK_S):
            await endpoints.until(lambda: not endpoints.launches.keys() & groups)
            took = time.monotonic() - began
    await asyncio.sleep(max(0.0, began + seconds - time.monotonic()))
    if took is None:
        return ""
    return f"{len(groups)} endpoint{'s' if len(groups) > 1 else ''} gone after {took:.1f} s"
