"""Tracks this node's members of launches that other nodes own, from plans and from the state file.

Invariants: nothing starts before the store has been listed; a member is ended when its launch is deleted from the
store, but never because the store is unreachable (R5).
"""

import asyncio

from infctl.domain.causes import Cause
from infctl.domain.group import member_events as ev
from infctl.domain.model import Limits
from infctl.store.codec import decode
from infctl.store.records.cluster import FaultNotice, LaunchPlan, LaunchRecord
from infctl_daemon.node.context import NodeContext
from infctl_daemon.node.gpu_port import GpuPort
from infctl_daemon.node.groups.member_executor import leave_after, node_rank
from infctl_daemon.node.groups.member_loop import MemberLoop


class MemberRegistry:
    """`context` is the node's context with the members' state files in place of the groups'."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self.loops: dict[str, MemberLoop] = {}
        self._plans: dict[str, LaunchPlan] = {}
        self._faults: dict[str, dict[str, ev.FaultSeen]] = {}  # ended launches by group
        self._unreadable: set[str] = set()
        self._is_listed = self._stopping = False

    def watch_gpus(self, gpus: GpuPort) -> None:
        """Set the GPU watch that admits new members."""
        self._context.gpus = gpus

    def adopt_limits(self, limits: Limits) -> None:
        self._context.limits = limits

    def adopt_previous(self) -> None:
        """Adopt the previous run's members, even without the store."""
        for group in self._context.state.groups():
            if self._context.state.read(group).unfinished:
                self._ensure_loop(group)

    def begin(self) -> None:
        """Reconcile members with their plans, once the store has been listed."""
        self._is_listed = True
        for group in self.loops:
            if group not in self._plans and group not in self._unreadable:
                self._close_launch(group, self._recorded_launch(group), "its plan is no longer in the store")
        for plan in list(self._plans.values()):
            self._post_plan(plan)
            self._report_unannounced_end(plan)

    def _report_unannounced_end(self, plan: LaunchPlan) -> None:
        """The previous daemon may have died between killing its ranks and writing the notice."""
        recorded = self._context.state.read(plan.group)
        has_ended_here = recorded.launch == plan.launch and not recorded.unfinished
        if has_ended_here and plan.launch not in self._faults.get(plan.group, {}):
            evidence = "its ranks on this host ended before the daemon restarted"
            self._post(plan.group, ev.PartFound(plan.launch, Cause.DAEMON_RESTARTED, evidence))

    @property
    def running(self) -> set[str]:
        """The groups that have a member here."""
        return {
            group
            for group, loop in self.loops.items()
            if loop.processes_left or self._context.state.read(group).unfinished
        }

    def _recorded_launch(self, group: str) -> str:
        return self._context.state.read(group).launch

    def _has_owner_key(self, plan: LaunchPlan) -> bool:
        return plan.owner in self._context.cluster.parts.get(plan.launch, {})

    def _ensure_loop(self, group: str) -> MemberLoop:
        if group not in self.loops:
            loop = MemberLoop(self._context, group, self._plan_of)
            self.loops[group] = loop
            loop.begin()
        return self.loops[group]

    def _plan_of(self, launch: str) -> LaunchPlan | None:
        return next((plan for plan in self._plans.values() if plan.launch == launch), None)

    def changed(self, parts: tuple[str, ...], value: bytes | None) -> None:
        """Handle a written or deleted key. Raises BadRecord."""
        match parts:
            case ("groups", group, "launches", launch, "plan"):
                if value is None:
                    self._on_launch_deleted(group, launch)
                else:
                    self._unreadable.add(group)  # an undecodable plan must not end a running member
                    self._on_plan(decode(LaunchPlan, value))
                    self._unreadable.discard(group)
            case ("groups", group, "launches", launch):
                if value is None:
                    self._on_launch_deleted(group, launch)
                elif (record := decode(LaunchRecord, value)).ended_at:
                    self._on_fault(group, launch, record.ended_why)
            case ("faults", group, launch) if value is not None:
                self._on_fault(group, launch, decode(FaultNotice, value).reason)
            case ("faults", group, launch):
                self._forget_fault(group, launch)
            case ("groups", group, "ranks", launch, node):
                plan = self._plans.get(group)
                if self._is_listed and plan is not None and (plan.launch, plan.owner) == (launch, node):
                    event = ev.OwnerAway(launch) if value is None else ev.OwnerBack(launch)
                    self._post(group, event)

    def _on_plan(self, plan: LaunchPlan) -> None:
        if node_rank(plan, self._context.node) == 0:
            return
        self._plans[plan.group] = plan
        if self._is_listed:
            self._post_plan(plan)

    def _post_plan(self, plan: LaunchPlan) -> None:
        if self._stopping:
            return
        loop = self._ensure_loop(plan.group)
        if (fault := self._faults.get(plan.group, {}).get(plan.launch)) is not None:
            loop.post(fault)
            if self._recorded_launch(plan.group) != plan.launch:
                return  # it ended before it started here
        loop.post(ev.PlanSeen(plan.launch, plan.spec.restart.load_deadline, leave_after(plan.spec)))
        if not self._has_owner_key(plan):
            # if our member is already running, the owner's key must have existed
            loop.post(ev.OwnerAway(plan.launch, lost=self._recorded_launch(plan.group) == plan.launch))

    def _on_fault(self, group: str, launch: str, reason: str) -> None:
        fault = ev.FaultSeen(launch, reason)
        self._faults.setdefault(group, {})[launch] = fault
        self._post(group, fault)

    def _forget_fault(self, group: str, launch: str) -> None:
        """Forget an expired notice, unless its launch still has a plan."""
        faults = self._faults.get(group, {})
        plan = self._plans.get(group)
        if plan is None or plan.launch != launch:
            faults.pop(launch, None)
        if not faults:
            self._faults.pop(group, None)

    def _on_launch_deleted(self, group: str, launch: str) -> None:
        self._unreadable.discard(group)
        if group in self._plans and self._plans[group].launch == launch:
            del self._plans[group]
            self._forget_fault(group, launch)
        self._close_launch(group, launch, "its record is gone from the store")

    def _close_launch(self, group: str, launch: str, why: str) -> None:
        self._post(group, ev.LaunchClosed(launch, why))

    def _post(self, group: str, event: ev.MemberEvent) -> None:
        if group in self.loops:
            self.loops[group].post(event)

    async def stop(self, deadline: float) -> list[str]:
        """End all members and start no more. Return the groups that still have processes at the deadline."""
        self._stopping = True
        for loop in self.loops.values():
            loop.stop()
        gone = await asyncio.gather(*(loop.wait_gone(deadline) for loop in self.loops.values()))
        return [name for name, is_gone in zip(self.loops, gone, strict=True) if not is_gone]

    async def close(self) -> None:
        for loop in self.loops.values():
            await loop.close()
