"""Executes one group's drain, as decided by the drain state machine.

Invariants: only effects from `step` are executed; every failure becomes an event; a disruption permit is released
even if it comes after the drain has finished, or a previous run took it.
"""

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any

from infctl.domain.causes import Cause
from infctl.domain.errors import NotReady, StoreError
from infctl.domain.group import events as gev
from infctl.domain.group.machine import ALIVE, Phase
from infctl.domain.model import EndpointState
from infctl.domain.operations import drain as machine
from infctl.domain.operations import drain_events as ev
from infctl.domain.operations.disruption import REPLACE_FIRST, DisruptionBlock
from infctl.domain.operations.drain import Drain, DrainSchedule, Result, Stage
from infctl.domain.operations.drain_progress import progress
from infctl.store.codec import BadRecord
from infctl.store.permits import find_blocks
from infctl.store.records.intents import DrainProgress
from infctl.store.stamp import now_ms, now_text, text_of
from infctl_daemon.node.context import NodeContext
from infctl_daemon.node.groups.group_loop import GroupLoop
from infctl_daemon.node.intents import drain_outcome
from infctl_daemon.node.intents.disruption_budget import DisruptionBudget
from infctl_daemon.node.intents.drain_view import ClusterDrainView
from infctl_daemon.node.launch import hosts
from infctl_daemon.runtime.tasks import TaskSet

# in these phases the launch has no endpoint yet
_NEVER_SERVED = frozenset({Phase.SPAWNING, Phase.LOADING, Phase.CANARY})
LIST_STREAMS_TIMEOUT = 1.0


@dataclass(frozen=True, slots=True)
class DrainRequest:
    """A drain of one group. `began` is on the loop's clock; `resumed`: a previous run started it.

    `replace_first`: the group keeps serving while the controller starts its replacement.
    `old_launch`: the launch that a restart ends, if that is known.
    `is_faulty`: it runs a template that is being reverted, so its conversations should not stay.
    `beside`: the other launches that the same command stops. None stops while a rule blocks one of them.
    """

    intent: str
    began: float
    schedule: DrainSchedule
    restart: bool = False
    at_once: bool = False
    below_min: bool = False
    resumed: bool = False
    replace_first: bool = False
    old_launch: str | None = None
    is_faulty: bool = False
    beside: frozenset[str] = frozenset()


class GroupDrain:
    """Calls `on_change` after every step, and `release_group` when the group may start again."""

    def __init__(
        self,
        context: NodeContext,
        loop: GroupLoop,
        request: DrainRequest,
        view: ClusterDrainView,
        budget: DisruptionBudget,
        on_change: Callable[[], None],
        release_group: Callable[[str], None],
    ) -> None:
        self._context = context
        self._loop = loop
        self._request = request
        self.intent = request.intent
        self._view = view
        self._budget = budget
        self._on_change = on_change
        self._release_group = release_group
        self._tasks = TaskSet()
        self._timers: dict[str, asyncio.TimerHandle] = {}
        self.finished = asyncio.Event()
        self._streams: list[str] = []
        spec_entry = context.cluster.specs.get(loop.name)
        self._pool = spec_entry[0].pool if spec_entry else ""
        relaunch_seconds = (
            spec_entry[0].restart.longest_load + spec_entry[0].restart.canary_deadline if spec_entry else 960.0
        )
        self.state = Drain(
            loop.name,
            request.began,
            request.schedule,
            restart=request.restart,
            at_once=request.at_once,
            relaunch=relaunch_seconds,
            permitted=request.resumed,  # the previous run may have taken a permit
        )
        self.moved = 0
        self.cut = 0

    async def run(self) -> Drain:
        """Run the drain and return its final state. Cancellation leaves everything as it is."""
        name = self.state.group
        counters = self._context.counters
        counters.draining += 1
        self._view.enter()
        self._view.on_gateways.add(self._on_gateways_changed)
        self._view.on_rules.add(self._on_rules_changed)
        try:
            await self._loop.caught_up()
            group = self._loop.state
            launch = group.launch if group.phase in ALIVE or group.phase is Phase.ENDING else ""
            if self._request.resumed and self._request.old_launch not in (None, launch):
                launch = ""  # it has ended, so the restart only waits for its successor
            must_ask = self._is_serving or bool(self._request.beside)
            self._context.recorder.initial("drain", name, self.state)
            self._loop.listeners.add(self._on_group_changed)
            self.feed(ev.Began(launch, must_ask, group.phase is Phase.ENDING))
            self._on_gateways_changed()
            streams = self.state.streams
            await self.finished.wait()
            if self._streams:
                stays = self.state.gave_up or self.state.result is Result.UNDRAINED
                pool = self._context.cluster.pools.get(self._pool)
                self.moved, self.cut = await drain_outcome.count(
                    self._context,
                    self.state.launch,
                    self._streams,
                    stays=stays,
                    may_wait=bool(pool and pool.launch_wait),
                )
            seconds = asyncio.get_running_loop().time() - self._request.began
            counters.record_drain(str(self.state.result), seconds, streams, self.moved, self.cut)
            return self.state
        finally:
            counters.draining -= 1
            self._loop.listeners.discard(self._on_group_changed)
            self._view.on_gateways.discard(self._on_gateways_changed)
            self._view.on_rules.discard(self._on_rules_changed)
            self._view.leave()
            for timer in self._timers.values():
                timer.cancel()
            if not self.finished.is_set():
                self._tasks.cancel()

    def feed(self, event: ev.DrainEvent) -> None:
        """Step the state machine and start its effects."""
        now = asyncio.get_running_loop().time()
        self.state, effects = machine.step(self.state, event, now)
        self._context.recorder.step("drain", self.state.group, now, event, effects)
        for effect in effects:
            self._execute(effect)
        self._on_change()

    def undrain(self, by: str) -> None:
        self.feed(ev.UndrainAsked(by))

    @property
    def _is_serving(self) -> bool:
        return self._loop.state.phase not in _NEVER_SERVED

    @property
    def hosts_left(self) -> list[str]:
        """The other hosts where processes of the stopped launch are still exiting."""
        return hosts.find_remaining(self._context, self.state.launch) if self.state.stage is Stage.STOPPING else []

    @property
    def relaunch_state(self) -> str:
        """What a restarted group is doing now, or what keeps it from starting."""
        if self.state.stage is not Stage.RELAUNCHING:
            return ""
        group = self._loop.state
        if group.phase is Phase.BACKOFF:
            return f"{group.end_reason}: {group.end_evidence}"
        return self._loop.hold_reason or self._loop.executor.waiting_for

    # inputs
    def _on_gateways_changed(self) -> None:
        if not self._view.synced or not self.state.launch:
            return
        offset = asyncio.get_running_loop().time() - now_ms() / 1000.0
        loads = []
        for name, record in sorted(self._view.gateways.items()):
            load = record.launches.get(self.state.launch)
            revision = record.endpoints_revision or record.snapshot_revision
            if load is None or not (load.streams or load.conversations):
                loads.append(ev.GatewayLoad(name, revision))
            else:
                oldest = load.oldest_at_ms / 1000.0 + offset if load.streams else 0.0
                counts = load.streams, load.tokens, oldest, load.move_seconds, load.conversations
                loads.append(ev.GatewayLoad(name, revision, *counts))
        if tuple(loads) != self.state.gateways:
            self.feed(ev.GatewaysTold(tuple(loads)))

    def _on_rules_changed(self) -> None:
        self.feed(ev.RulesChanged())

    def _on_group_changed(self) -> None:
        group = self._loop.state
        if self.state.stage is Stage.RELAUNCHING:
            if group.phase is Phase.READY:
                self.feed(ev.GroupReady(group.launch))
            elif group.phase is Phase.FAILED:
                self.feed(ev.GroupFailed(group.end_evidence or group.end_reason))
        elif group.launch != self.state.launch or (group.phase not in ALIVE and group.phase is not Phase.ENDING):
            if self.hosts_left:
                return  # wait until the other hosts stop their members or lose their leases
            self.feed(ev.LaunchEnded(f"{group.end_reason}: {group.end_evidence}"))

    # effects
    def _execute(self, effect: ev.DrainEffect) -> None:
        executor = self._loop.executor
        match effect:
            case ev.HoldGroup():
                self._loop.post(gev.GroupHeld(str(Cause.OPERATOR if self._request.restart else Cause.DRAINED)))
            case ev.AskPermission():
                self._spawn("AskPermission", self._request_permit())
            case ev.GiveBackPermission():
                self._spawn("", self._budget.release_permit(self.state.group, self._pool, self._request.intent))
            case ev.Withdraw(launch):
                executor.draining = True
                self._spawn("Withdraw", self._withdraw(launch))
            case ev.Return(launch):
                executor.draining = False
                self._spawn("Return", self._restore_endpoint(launch))
            case ev.CountEngine():
                self._spawn("", self._count_requests())
            case ev.HandOver(launch):
                self._spawn("HandOver", self._hand_over(launch))
            case ev.StopLaunch(launch, grace):
                self._spawn("", self._stop(launch, grace))
            case ev.Relaunch():
                executor.draining = False
                self._release_group(self.state.group)
            case ev.SetTimer(name, delay):
                if name in self._timers:
                    self._timers[name].cancel()
                loop = asyncio.get_running_loop()
                self._timers[name] = loop.call_later(delay, self.feed, ev.TimerFired(name))
            case ev.Finish():
                executor.draining = False
                self.finished.set()

    def _spawn(self, effect_name: str, work: Coroutine[Any, Any, None]) -> None:
        self._tasks.start(self._guard(effect_name, work), f"drain {self.state.group}")

    async def _guard(self, effect_name: str, work: Coroutine[Any, Any, None]) -> None:
        try:
            await work
        except (StoreError, BadRecord) as error:
            self._context.log.debug(
                "no response from etcd", group=self.state.group, effect=effect_name, why=error.message
            )
            self.feed(ev.StoreFailed(effect_name))
        except Exception:
            self._context.log.exception("a drain effect failed", group=self.state.group, effect=effect_name)
            self.feed(ev.StoreFailed(effect_name))

    async def _request_permit(self) -> None:
        if self._loop.state.phase is Phase.PUBLISHING:
            # After a lost lease its endpoint is about to return. Until then it would pass for a group that does not
            # serve, and be stopped without regard for minReady.
            self.feed(ev.StoreFailed("AskPermission"))
            return
        block = await self._acquire()
        self.feed(ev.Permitted(self._is_serving) if block is None else ev.Blocked(block.rule, block.why))

    async def _acquire(self) -> DisruptionBlock | None:
        """Take the group's permit, or return why it must wait. Raises StoreError or BadRecord."""
        context = self._context
        group = self.state.group
        request = self._request
        pool = context.cluster.pools.get(self._pool)
        may_wait = request.replace_first and asyncio.get_running_loop().time() < self.state.replace_by
        can_be_replaced = pool is not None and self._is_serving
        if may_wait and can_be_replaced and await self._budget.awaits_replacement(group, self._pool, request.intent):
            return REPLACE_FIRST
        if request.beside:
            launches = request.beside | {self.state.launch}
            if blocks := await find_blocks(context.store, context.keys, launches, below_min=request.below_min):
                return blocks.get(group) or blocks[min(blocks)]
        if pool is None:  # a deleted pool has no disruption budget
            return None
        return await self._budget.acquire(group, pool, request.intent, below_min=request.below_min)

    async def _withdraw(self, launch: str) -> None:
        executor = self._loop.executor
        seconds = 0.0
        if not self._request.is_faulty and executor.health_state != EndpointState.UNFIT:
            seconds = self.state.limit_conversations(asyncio.get_running_loop().time())
        if executor.launch is not None:
            executor.launch.conversation_seconds = seconds
        transactions = self._context.transactions
        revision = await transactions.restate(self.state.group, launch, "draining", conversation_seconds=seconds)
        # gateways may still route to a launch without an endpoint, so retry until it is back
        self.feed(ev.Withdrawn(revision) if revision else ev.StoreFailed("Withdraw"))

    async def _hand_over(self, launch: str) -> None:
        """Tell gateways, through the endpoint, to migrate the streams, and note the streams to report their outcome."""
        streams = await drain_outcome.streams_on(self._context, launch)
        if self.state.stage not in machine.BEFORE_STOP:
            return
        if not await self._context.transactions.restate(self.state.group, launch, "draining", now_text()):
            self.feed(ev.StoreFailed("HandOver"))
            return
        self._streams = sorted({*self._streams, *streams})
        self._context.log.info("migrating streams", launch=launch, streams=len(streams))

    async def _restore_endpoint(self, launch: str) -> None:
        await self._context.transactions.restate(self.state.group, launch, self._loop.executor.health_state)
        self.feed(ev.Returned())

    async def _count_requests(self) -> None:
        launch = self._loop.executor.launch
        engine = launch.engine if launch is not None and launch.name == self.state.launch else None
        try:
            if engine is None:
                raise NotReady("no engine")
            requests, stamps = await engine.in_flight()
        except NotReady:
            self.feed(ev.EngineCounted(None))
            return
        self.feed(ev.EngineCounted(requests, stamps))

    async def _stop(self, launch: str, grace: float) -> None:
        """Stop the launch. List its streams first, because they migrate once the notice is written."""
        loop = asyncio.get_running_loop()
        began = loop.time()
        if self.state.cut or self._request.at_once:
            try:
                async with asyncio.timeout(LIST_STREAMS_TIMEOUT):
                    streams = await drain_outcome.streams_on(self._context, launch)
                    self._streams = sorted({*self._streams, *streams})
            except (StoreError, TimeoutError) as error:
                self._context.log.warning("streams could not be listed before a stop", launch=launch, why=str(error))
                self.cut = self.state.cut
        grace_left = 0.0 if not grace else max(0.1, grace - (loop.time() - began))
        reason = str(Cause.OPERATOR if self._request.restart else Cause.DRAINED)
        self._loop.post(gev.LaunchDrained(launch, reason, grace_left))


def progress_of(drain: GroupDrain, context: NodeContext) -> DrainProgress:
    """Return the drain's progress, with wall-clock times."""
    report = progress(drain.state)
    offset_ms = now_ms() - asyncio.get_running_loop().time() * 1000.0

    def wall_ms(at: float) -> float:
        # rounded to 100 ms, so that a timestamp is stable between reports
        return round((at * 1000.0 + offset_ms) / 100.0) * 100.0

    waits_for = report.waits_for
    if nodes := drain.hosts_left:
        waits_for += ", also on " + ", ".join(f"node/{node}" for node in nodes)
    if drain.relaunch_state:
        waits_for += f" ({drain.relaunch_state})"
    return DrainProgress(
        group=drain.state.group,
        stage=str(report.stage),
        streams=report.streams,
        tokens=report.tokens,
        oldest_at_ms=wall_ms(report.oldest_at) if report.oldest_at else 0.0,
        waits_for=waits_for,
        next=report.next,
        next_at=text_of(wall_ms(report.next_at)) if report.next_at else "",
        outcome=str(drain.state.result or ""),
        message=drain.state.why,
        moved=drain.moved,
        cut=drain.cut,
    )
