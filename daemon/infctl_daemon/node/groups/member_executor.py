"""Executes one member's effects, each as a task, and posts the results as events."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from infctl.domain.causes import Cause
from infctl.domain.errors import NotReady, StartFailed
from infctl.domain.group import member_events as ev
from infctl.domain.group.member_events import MemberEffect, MemberEvent
from infctl.store.records.cluster import FaultNotice, GroupSpec, LaunchPlan, PoolSpec
from infctl_daemon.engine import roles
from infctl_daemon.engine.client import EngineClient
from infctl_daemon.node.cluster.fault_notices import FaultNotices
from infctl_daemon.node.context import NodeContext
from infctl_daemon.node.groups.base_executor import STUCK, BaseExecutor, classify_start_failure
from infctl_daemon.node.launch import download, exit_record, hosts, lifecycle
from infctl_daemon.node.launch.adopt import AdoptionFailed, adopt
from infctl_daemon.node.launch.exits import exit_of
from infctl_daemon.node.launch.load_deadline import extend_on_progress
from infctl_daemon.node.launch.registrar import STORE_DEADLINE
from infctl_daemon.node.launch.state import Launch
from infctl_daemon.node.launch.stopped_ranks import wait_for_stopped_rank
from infctl_daemon.node.launch.unseen_ranks import has_all_ranks
from infctl_daemon.proc.tree import WatchedProcess
from infctl_daemon.runtime import crash

LOAD_POLL = 0.2
GPU_POLL = 0.5
PROBE_TIMEOUT = 1.0
LEAVE_MARGIN_SECONDS = 5.0  # margin over the owner's kill grace, after which the owner kills the launch and notifies us


def leave_after(spec: GroupSpec) -> float:
    """Return how many seconds a member waits for node-rank 0 to exit first."""
    return spec.drain.kill_grace + LEAVE_MARGIN_SECONDS


class MemberExecutor(BaseExecutor[MemberEffect, MemberEvent]):
    """`plan_of` returns a launch's latest plan."""

    def __init__(
        self,
        context: NodeContext,
        group: str,
        post: Callable[[MemberEvent], None],
        is_next_launch_due: Callable[[], bool],
        plan_of: Callable[[str], LaunchPlan | None],
    ) -> None:
        super().__init__(context, group, post, is_next_launch_due)
        self._plan_of = plan_of
        self._notices = FaultNotices(context.node, group)

    def start(self, effect: MemberEffect) -> None:
        """Start one effect. Never waits or raises."""
        context = self._context
        match effect:
            case ev.SetTimer(name, launch, delay):
                self._set_timer(name, delay, ev.TimerFired(name, launch))
            case ev.Announce(kind, launch, message):
                context.events.emit(
                    kind, f"group/{self._group}", message=f"node/{context.node}: {message}", launch=launch
                )
                context.log_of(self._group, launch).info(kind, message=message)
            case ev.SayPart(launch, state) if state:
                if current := self._find_launch(launch):
                    hosts.publish_state(context, current, state, self.stuck)
            case ev.SayPart(launch, _):
                hosts.withdraw(context, self._group, launch)
            case ev.SpawnPart(launch):
                self._spawn(effect, self._spawn_part(launch))
            case ev.AwaitPart(launch):
                self._spawn(effect, self._await_part(launch))
            case ev.ProbeLeader(launch):
                self._spawn(effect, self._probe(launch))
            case ev.WriteFault(launch, reason, evidence, fault):
                # the transaction fills in the generation
                current = self._find_launch(launch)
                precedence = current.precedence if current else 0
                xid = current.xid if current else None
                evidence = f"node/{context.node}: {evidence}"
                notice = self._notices.make(launch, 0, reason, evidence, fault, precedence, xid)
                self._spawn(effect, self._write_fault(notice))
            case ev.KillPart(launch, reason):
                self._watches.cancel()
                self._kill_now(launch)
                self._spawn(effect, self._end(launch, reason))

    def _spawn(self, effect: MemberEffect, work: Coroutine[Any, Any, None]) -> None:
        name = f"{self._group}:{type(effect).__name__}"
        self._tasks.start(self._guard(effect, work), name)

    def _on_failure(self, effect: MemberEffect, failure: Exception) -> None:
        launch = effect.launch
        match effect:
            case ev.WriteFault():
                self._post(ev.StoreFailed(launch))
            case ev.SpawnPart() | ev.AwaitPart():
                self._post(ev.PartRefused(launch, str(failure), classify_start_failure(failure)))
            case ev.ProbeLeader():
                self._post(ev.LeaderProbed(launch, True))  # a failure on our side is no evidence against the owner
            case ev.KillPart(_, reason):
                asyncio.get_running_loop().call_later(1.0, self.start, ev.KillPart(launch, reason))

    async def _spawn_part(self, name: str) -> None:
        context = self._context
        plan = self._plan_of(name)
        if plan is None:
            self._post(ev.PartRefused(name, "its plan is gone", Cause.SUPERSEDED))
            return
        rank = node_rank(plan, context.node)
        pool = PoolSpec(name=plan.spec.pool, model=plan.served_model, kv_store=plan.kv_store)
        launch = Launch(name, plan.spec, pool, 0, node_rank=rank, plan=plan)
        self.launch = launch  # before the first await, so that a kill finds it and prevents the start
        try:
            claimed = context.state.read(self._group).begun(name, lease=context.lease(), node_rank=rank)
            await asyncio.to_thread(context.state.write, claimed)
        except BaseException:
            launch.starting.set()
            raise
        if obstacle := hosts.lock_wait_message(context, launch):
            hosts.publish_state(context, launch, "waiting", obstacle)
        while not launch.ending and (obstacle := await self._check_gpus(launch)):
            hosts.publish_state(context, launch, "waiting", obstacle)
            await asyncio.sleep(GPU_POLL)
        timer = ev.SetTimer("load", name, plan.spec.restart.load_deadline)
        try:
            pid = await download.start(
                context, launch, lambda process: self._on_exit(launch, process), lambda: self.start(timer)
            )
        except StartFailed as error:
            self._post(ev.PartRefused(name, error.message, classify_start_failure(error)))
            return
        self._start_watches(launch)
        self._post(ev.PartSpawned(name, pid))

    async def _check_gpus(self, launch: Launch) -> str:
        """Return why this host's GPUs cannot take the member now, or ""."""
        try:
            return await self._context.gpus.refuse(launch.spec)
        except BaseException:
            launch.starting.set()
            raise

    def _start_watches(self, launch: Launch) -> None:
        loading = extend_on_progress(
            self._context, launch, lambda seconds: self.start(ev.SetTimer("load", launch.name, seconds))
        )
        for work in (*lifecycle.watches(self._context, launch), self._end_if_stopped(launch), loading):
            self._watches.start(work)

    async def _end_if_stopped(self, launch: Launch) -> None:
        evidence = await wait_for_stopped_rank(launch, self._context.limits.loads_poll)
        self._post(ev.PartRefused(launch.name, evidence, Cause.HANG))

    def _on_exit(self, launch: Launch, process: WatchedProcess) -> None:
        """Handle the exit of one process."""
        if (exited := exit_of(self._context, launch, process)) is not None:
            self._post(ev.ProcessExited(launch.name, exited.pid, exited.title, exited.status, exited.cause))

    async def adopt_previous(self) -> MemberEvent | None:
        """Adopt the previous run's member, if any, and return the first event."""
        state = self._context.state.read(self._group)
        try:
            launch = await adopt(self._context, self._group, self._on_exit)
        except AdoptionFailed as failure:
            return ev.PartFound(state.launch, failure.reason, failure.evidence)
        if launch is None:
            return None
        self.launch = launch
        self._start_watches(launch)
        return ev.PartAdopted(launch.name, launch.checked, launch.spec.restart.load_deadline, leave_after(launch.spec))

    async def _await_part(self, name: str) -> None:
        """Wait until the local ranks exist and the engine's HTTP server responds, which means they have loaded."""
        launch = self.launch
        assert launch is not None and launch.name == name and launch.engine is not None and launch.tree is not None
        while not launch.ending:
            if await launch.engine.part_loaded(PROBE_TIMEOUT):
                await launch.tree.scan(deep=True)
                rank_count = roles.count_ranks(launch.titles)
                if has_all_ranks(launch):
                    launch.tree.loading = False
                    launch.checked = True
                    launch.finish_stage("engine")
                    await lifecycle.record(self._context, launch)
                    crash.point("part-loaded")
                    self._post(ev.PartLoaded(name, rank_count))
                    return
            await asyncio.sleep(LOAD_POLL)

    async def _probe(self, name: str) -> None:
        plan = self._plan_of(name) or (self.launch.plan if self.launch else None)
        if plan is None:
            self._post(ev.LeaderProbed(name, True))
            return
        try:
            await EngineClient(self._context.http, None, plan.url, "").ready_status(PROBE_TIMEOUT)
        except NotReady as error:
            self._post(ev.LeaderProbed(name, False, error.message))
        else:
            self._post(ev.LeaderProbed(name, True))

    async def _write_fault(self, notice: FaultNotice) -> None:
        async with asyncio.timeout(STORE_DEADLINE):
            await self._context.transactions.write_fault(notice)
        crash.point("part-fault")
        self._post(ev.FaultWritten(notice.launch))

    async def _end(self, name: str, reason: str) -> None:
        exit_info = await self._end_processes(name)
        notice = self._notices.of(name)
        await exit_record.save(self._context, self._group, name, self.launch, notice, reason, exit_info)
        self.stuck = ""
        self._post(ev.PartGone(name))

    def _report_stuck(self, name: str, evidence: str) -> None:
        message = f"node/{self._context.node}: {evidence}"
        self._context.events.emit("group.stuck", f"group/{self._group}", reason=STUCK, message=message, launch=name)
        if launch := self._find_launch(name):
            hosts.publish_state(self._context, launch, STUCK, evidence)


def node_rank(plan: LaunchPlan, node: str) -> int:
    """Return the index of `node` in the plan's placement, or 0 (the owner's index) if it is not there."""
    return next((i for i, host in enumerate(plan.spec.placement) if host.node == node), 0)
