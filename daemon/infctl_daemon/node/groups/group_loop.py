"""One group's actor: feeds queued events to the group state machine and hands the effects to the executor.

Each step is recorded before its effects start, so replaying the recording must give the same effects (R10).
"""

import asyncio
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import msgspec

from infctl.domain.causes import Cause, find_hint, is_external, traits, was_killed
from infctl.domain.group import events as ev
from infctl.domain.group.events import GroupEvent
from infctl.domain.group.machine import Group, Phase, step
from infctl.domain.group.restart import MAX_SERVED_RETRY, RestartPolicy, what_clears
from infctl.store.codec import encode
from infctl.store.launch_forecast import LaunchTime
from infctl.store.records.cluster import FaultNotice, GroupSpec, GroupStatus
from infctl.store.stamp import now_text
from infctl_daemon.node.context import NodeContext
from infctl_daemon.node.groups.base_executor import STUCK
from infctl_daemon.node.groups.conditions import ConditionTracker
from infctl_daemon.node.groups.executor import GroupExecutor
from infctl_daemon.node.groups.poison_lookup import report_poison
from infctl_daemon.runtime.log import Logger
from infctl_daemon.runtime.tasks import TaskSet, cancel_and_wait

SLOW_STEP_SECONDS = 0.05
HELD_RETRY_SECONDS = 15.0  # between looks at what holds up a retry; each one writes the status
_NO_LAUNCH = (Phase.IDLE, Phase.BACKOFF, Phase.FAILED)
_STARTING = (Phase.ENDING, Phase.BACKOFF, Phase.CLAIMING, Phase.SPAWNING, Phase.LOADING)


def restart_policy(spec: GroupSpec) -> RestartPolicy:
    restart = spec.restart
    return RestartPolicy(
        first_delay=restart.first_delay,
        max_delay=restart.max_delay,
        attempts=restart.attempts,
        interval=restart.interval,
        load_deadline=restart.load_deadline,
        canary_deadline=restart.canary_deadline,
        kill_deadline=spec.drain.kill_grace,
        count_in_a_row=True,
        retry_failed=restart.retry_failed,
        max_retry=max(MAX_SERVED_RETRY, restart.first_delay),
    )


def recorded_policy(spec: dict[str, Any] | None) -> RestartPolicy:
    """Return the restart policy of the specification in the state file."""
    try:
        return restart_policy(msgspec.convert(spec, GroupSpec))
    except msgspec.ValidationError:
        return RestartPolicy()


def _explain_state(state: Group, retry_at: str) -> tuple[str, str, str]:
    """Return the reason, message and hint that explain why the group is not ready or gets no new requests."""
    if state.phase in (Phase.ENDING, Phase.BACKOFF):
        return state.end_reason, state.end_evidence, find_hint(state.end_reason, state.end_evidence)
    if state.phase is Phase.FAILED:
        way_back = what_clears(state.name)
        if retry_at:
            way_back = f"the next try is at {retry_at}, or at once with `infctl restart group/{state.name}`"
        hints = "; ".join(filter(None, (find_hint(state.end_reason, state.end_evidence), way_back)))
        return state.end_reason, f"{state.end_evidence}; {state.gave_up}", hints
    if state.phase is Phase.READY and state.device:
        return str(Cause.DEVICE), state.device, traits(Cause.DEVICE).hint
    if state.phase is Phase.READY and state.doubt:
        return state.doubt, state.doubt_why, ""
    return "", "", ""


class GroupLoop:
    """Created when a specification names this node, or when the state file has a launch of the group."""

    def __init__(self, context: NodeContext, name: str, restart: RestartPolicy) -> None:
        self._context = context
        self.name = name
        stored = context.state.read(name)
        self.state = Group(name, restart, generation=stored.generation)
        self._has_only_claim = stored.stage == "claimed"  # from the previous run; we have seen no spec either
        self.executor = GroupExecutor(context, name, self.post, self._is_next_launch_due)
        self.executor.on_status_change = self.publish_status
        self._conditions = ConditionTracker()
        self._queue: asyncio.Queue[GroupEvent] = asyncio.Queue()
        self._is_replica = bool((stored.spec or {}).get("template_hash"))  # by its last spec
        self._is_stopped_replica = False
        self._spawned_at: float | None = None  # until the launch is ready
        self._launch_seconds: float | None = None  # while it is ready
        self._published_seconds: float | None = None
        self.restarts = 0  # since this daemon started
        self._failed_starts = 0  # in a row, all with this error:
        self._start_error = ""
        self._deleted_launch = ""  # the last one of an earlier group with this name
        self._notice: FaultNotice | None = None  # the latest one, if someone else wrote it
        self._adoption_done = asyncio.Event()
        self.hold_reason = ""  # why the latest specification is not applied
        self.since = now_text()  # when the current phase began
        self._changed = asyncio.Event()
        self.listeners: set[Callable[[], None]] = set()
        self._lookups = TaskSet()
        self._task: asyncio.Task[None] | None = None

    def begin(self) -> None:
        self._context.recorder.initial("group", self.name, self.state)
        self._task = asyncio.get_running_loop().create_task(self._run(), name=f"group:{self.name}")

    def adopt_policy(self, restart: RestartPolicy) -> None:
        """Change the restart policy. It is part of the machine's state, so the recording restarts."""
        if restart != self.state.policy:
            self.state = replace(self.state, policy=restart)
            self._context.recorder.initial("group", self.name, self.state)

    def post(self, event: GroupEvent) -> None:
        """Queue an event; never waits."""
        self._queue.put_nowait(event)

    async def _run(self) -> None:
        first_event = await self.executor.adopt_previous()
        if first_event is not None:
            self._handle(first_event)
        self._adoption_done.set()
        while True:
            self._handle(await self._queue.get())
            self._queue.task_done()

    def _handle(self, event: GroupEvent) -> None:
        if event == ev.TimerFired("retry", "") and self.state.phase is Phase.FAILED and self._is_start_held():
            self.executor.start(ev.SetTimer("retry", "", HELD_RETRY_SECONDS))
            self.publish_status()
            return
        try:
            self._step(event)
        except Exception:
            self._log.exception("a step failed", what=repr(event))

    def _is_start_held(self) -> bool:
        """Check for what also holds up a first launch: an operator may have cordoned a host to repair it."""
        cluster = self._context.cluster
        spec_entry = cluster.specs.get(self.name)
        return bool(self.hold_reason or (spec_entry and cluster.find_cordon(spec_entry[0])))

    def _is_next_launch_due(self) -> bool:
        """A planned restart applies the specification again only after the old launch has ended."""
        if self.state.wanted:
            return True
        is_stopped_for_good = self.state.end_reason == Cause.DAEMON_STOPPED or self._is_start_held()
        return self.name in self._context.cluster.specs and not is_stopped_for_good

    async def caught_up(self) -> None:
        """Wait until adoption has finished and all queued events have been handled."""
        await self._adoption_done.wait()
        await self._queue.join()

    def _step(self, event: GroupEvent) -> None:
        now = time.monotonic()
        before = self.state
        self.state, effects = step(before, event, now)
        self._context.recorder.step("group", self.name, now, event, effects)
        self.executor.standby.follow(self.state, self.executor.launch)
        for effect in effects:
            self.executor.start(effect)
        self._count_restarts(before, event)
        if self.state.phase is not before.phase:
            self.since = now_text()
            self._time_launch(event, now)
            self._review_verdicts()
            self._count_failed_starts()
        if self.state is not before:
            self._context.counters.record_step(before, event, self.state, now)
            self._log.debug("step", what=type(event).__name__, phase=self.state.phase)
            self.publish_status()
            self._changed.set()
            self._notify_listeners()
        if (seconds := time.monotonic() - now) > SLOW_STEP_SECONDS:
            self._log.warning("a step was slow", took_ms=round(seconds * 1000, 1))

    def _review_verdicts(self) -> None:
        """Look for what is to blame when a launch ends. A group that is stopped or restarted begins afresh."""
        state = self.state
        launch = self.executor.launch
        if state.phase is Phase.IDLE:
            self.executor.forget_verdicts()
        if state.phase is not Phase.ENDING:
            return
        if launch is not None:
            is_budget_spent = len(state.failures) >= state.policy.attempts
            self.executor.first_use.note_end(launch, state.end_reason, is_budget_spent=is_budget_spent)
        if state.ready_at is not None:
            self._lookups.cancel()
            self._lookups.start(report_poison(self._context, lambda: self.state, self.post))

    def _count_failed_starts(self) -> None:
        state = self.state
        launch = self.executor.launch
        launch = launch if launch and launch.name == state.launch else None
        is_new_spec = state.phase is Phase.CLAIMING and state.wanted != state.running
        if state.phase in (Phase.IDLE, Phase.READY) or is_new_spec:
            self._failed_starts = 0
            self._start_error = ""
        has_failed = state.phase is Phase.ENDING and state.ready_at is None
        if has_failed and not is_external(state.end_reason, launch.precedence if launch else 0):
            error = (launch.exception if launch else "") or state.end_reason
            self._failed_starts = self._failed_starts + 1 if error == self._start_error else 1
            self._start_error = error

    def _count_restarts(self, before: Group, event: GroupEvent) -> None:
        has_launched = before.launch not in ("", self._deleted_launch)
        if isinstance(event, ev.LaunchClaimed) and self.state is not before and has_launched:
            self.restarts += 1
        elif isinstance(event, ev.SpecDeleted) and event.reason == Cause.DELETED:
            self.restarts = 0
            self._deleted_launch = before.launch

    def _time_launch(self, event: GroupEvent, now: float) -> None:
        self._launch_seconds = None
        if isinstance(event, ev.Spawned):
            self._spawned_at = now
        if self.state.phase is Phase.READY and self._spawned_at is not None:
            self._launch_seconds = now - self._spawned_at
            self._spawned_at = None

    def _publish_launch_time(self) -> None:
        """Store how long the pool's next launch should take: as long as this one, less what a standby saves."""
        launch = self.executor.launch
        standby = self.executor.standby
        seconds = self._launch_seconds
        if launch is None or seconds is None or launch.loads_early:
            return
        if "standby" in launch.start_seconds:
            seconds -= launch.start_seconds["standby"]
        elif standby.is_waiting:
            seconds -= standby.seconds_to_gate
        elif standby.is_coming:
            return
        pool = self._context.cluster.pools.get(launch.spec.pool)
        if pool is not None and pool.launch_wait and seconds != self._published_seconds:
            self._published_seconds = seconds
            launch_time = LaunchTime(seconds=round(max(0.0, seconds), 3))
            self._context.status.set(self._context.keys.pool_launch_time(pool.name), encode(launch_time))

    def _notify_listeners(self) -> None:
        for notify in tuple(self.listeners):
            notify()

    def hosts_changed(self, launch: str) -> None:
        """Handle a change in this launch's rank keys."""
        self.executor.hosts_changed(launch)
        self._notify_listeners()

    @property
    def _log(self) -> Logger:
        return self._context.log_of(self.name, self.state.launch, self.state.generation)

    def on_fault_notice(self, notice: FaultNotice) -> None:
        """Handle a new or corrected fault notice. The status repeats one from another host, which knows the cause."""
        self.post(ev.FaultSeen(notice.launch, notice.reason, was_killed(notice.reason, notice.precedence)))
        self._notice = notice if notice.by != f"node/{self._context.node}" else None
        self.publish_status()

    def hold(self, why: str) -> None:
        """Show in the status why the latest specification is not applied."""
        self.hold_reason = why
        self.publish_status()

    def drop_status(self) -> None:
        """Delete a removed replica's status. Its last write may have come after the controller's own delete."""
        if self._is_stopped_replica:
            keys = self._context.keys
            self._context.status.delete(keys.group_status(self.name), unless=keys.group_spec(self.name))

    def _drop_records(self) -> None:
        """A replica that was removed while its node was away has ended after the controller cleaned up."""
        keys = self._context.keys
        self.drop_status()
        self._context.status.delete(keys.group_launch(self.name, ""), unless=keys.group_spec(self.name))

    def publish_status(self) -> None:
        """Write the group's status if it changed. Once a new owner's daemon is up, leave that to it."""
        cluster = self._context.cluster
        if self.state.phase in _STARTING:
            self._context.starting_groups.add(self.name)
        else:
            self._context.starting_groups.discard(self.name)
        owner = cluster.owners.get(self.name, self._context.node)
        has_new_owner = owner != self._context.node and owner in cluster.nodes
        if not cluster.listed or self.name not in cluster.watched or has_new_owner:
            return
        self._publish_launch_time()
        state = self.state
        launch = self.executor.launch
        launch = launch if launch and launch.name == state.launch else None
        tree = launch.tree if launch else None
        processes = len(tree.living) if tree else 0
        if (notice := self._notice) is not None and notice.launch == state.launch:
            state = replace(state, end_reason=notice.reason, end_evidence=notice.evidence)
        retry_at = self.executor.retry_at if state.phase is Phase.FAILED and state.policy.retry_failed else ""
        reason, message, hint = _explain_state(state, retry_at)
        if stuck := self.executor.stuck:
            reason = STUCK
        spec_entry = cluster.specs.get(self.name)
        self._has_only_claim &= spec_entry is None
        if self._has_only_claim and not stuck:  # nobody would delete the status of a group that is gone
            keys = self._context.keys
            self._context.status.delete(keys.group_status(self.name), unless=keys.group_spec(self.name))
            return
        if spec_entry is not None:
            self._is_replica = bool(spec_entry[0].template_hash)
        was_stopped = self._is_stopped_replica
        self._is_stopped_replica = self._is_replica and state.phase in _NO_LAUNCH and not processes
        if spec_entry is None and self._is_stopped_replica:
            if not was_stopped:
                self._drop_records()
            return
        running_hash = ""
        if launch and state.phase not in _NO_LAUNCH:
            running_hash = launch.settings_hash
        status = GroupStatus(
            group=self.name,
            node=self._context.node,
            phase=str(state.phase),
            generation=state.generation,
            launch=state.launch,
            pid=tree.main.pid if tree and tree.living else 0,
            processes=processes,
            restarts=self.restarts,
            failed_starts=self._failed_starts,
            start_error=self._start_error,
            reason=reason,
            message=stuck or self.hold_reason or message or self.executor.waiting_for or self._describe_old_address(),
            hint=hint,
            conditions=self._conditions.update(state, processes, self.executor.findings(state.launch)),
            kill_at=self.executor.kill_at(state.launch),
            retry_at=retry_at,
            is_retry_promising=bool(retry_at) and state.ready_at is not None and not self._is_start_held(),
            kv_use=launch.kv_use if launch else "",
            kv_store_tokens=launch.kv_store_tokens if launch else 0,
            standby=self.executor.standby.status,
            start_seconds=launch.start_seconds if launch else {},
            spec_revision=spec_entry[1] if spec_entry else 0,
            launch_hash=running_hash,
        )
        stamped = msgspec.structs.replace(status, updated_at=now_text())
        self._context.status.set(self._context.keys.group_status(self.name), encode(stamped), compare=encode(status))

    def _describe_old_address(self) -> str:
        """An adopted launch may still be reachable there, so it is not ended."""
        launch = self.executor.launch
        address = self._context.address
        if self.state.phase is not Phase.READY or launch is None or launch.address == address:
            return ""
        return f"it still listens on {launch.address}; `infctl restart group/{self.name}` moves it to {address}"

    @property
    def begun(self) -> bool:
        """Whether a launch is running, starting or about to be restarted."""
        return self.state.phase not in (Phase.IDLE, Phase.FAILED) or self._context.state.read(self.name).unfinished

    @property
    def processes_left(self) -> bool:
        launch = self.executor.launch
        return bool(launch and launch.tree and launch.tree.living) or not self.state.gone

    async def wait_idle(self, timeout: float, *, gone_is_enough: bool = False) -> bool:
        """Wait until the group is idle or, with `gone_is_enough`, has no processes. Return False on timeout."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout
        while True:
            idle = self.state.phase in (Phase.IDLE, Phase.FAILED) and self._queue.empty()
            if idle or (gone_is_enough and not self.processes_left):
                return True
            if loop.time() >= deadline:
                return False
            self._changed.clear()
            try:
                await asyncio.wait_for(self._changed.wait(), min(0.5, max(0.01, deadline - loop.time())))
            except TimeoutError:
                continue

    async def close(self) -> None:
        """Stop the actor. Engine processes keep running."""
        if self._task is not None:
            await cancel_and_wait(self._task, *self._lookups)
        await self.executor.close()
