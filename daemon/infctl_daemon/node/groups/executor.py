"""Executes one group's effects, each as a task with a deadline, and posts the results as events."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from infctl.domain.causes import Cause, Evidence, Precedence, classify, guess_exit_code, precedence, was_killed
from infctl.domain.errors import NotReady, Rejected, StartFailed
from infctl.domain.group import events as ev
from infctl.domain.group.events import GroupEffect, GroupEvent
from infctl.domain.group.health import HealthCondition
from infctl.store.records.cluster import FaultNotice
from infctl.store.stamp import now_ms, text_of
from infctl_daemon.node.context import NodeContext
from infctl_daemon.node.groups.base_executor import STUCK, BaseExecutor, classify_start_failure
from infctl_daemon.node.launch import download, exit_record, gate, hosts, kv_store, lifecycle
from infctl_daemon.node.launch.adopt import AdoptionFailed, adopt
from infctl_daemon.node.launch.engine_info import learn_settings
from infctl_daemon.node.launch.exits import exit_of, output_tail
from infctl_daemon.node.launch.first_use import FirstUse
from infctl_daemon.node.launch.health import HealthWatch
from infctl_daemon.node.launch.load_deadline import extend_on_progress
from infctl_daemon.node.launch.prepare import learn_special_tokens
from infctl_daemon.node.launch.registrar import Registrar, fault_fields
from infctl_daemon.node.launch.standby import Standby
from infctl_daemon.node.launch.state import Launch, digest
from infctl_daemon.node.launch.unseen_ranks import has_all_ranks
from infctl_daemon.proc.exit_records import log_path
from infctl_daemon.proc.state_file import GroupState
from infctl_daemon.proc.tree import WatchedProcess
from infctl_daemon.runtime import crash
from infctl_daemon.runtime.local_errors import is_local_error

READY_POLL = 0.2
SETTINGS_TIMEOUT = 60.0
SPECIAL_TOKENS_WAIT = 30.0  # seconds after the engine has loaded, which includes the same tokenizer
WARMUP_MARGIN = 3.0  # warm-up and probes give up this many seconds before the load deadline would end the launch
VERDICT_SECONDS = 3600.0  # of serving; so a verdict that was right costs at most one more load an hour
# Each posts its result as its last step, so that a retry is not dropped as a duplicate.
_STORE_EFFECTS = (ev.ClaimLaunch, ev.ClaimGeneration, ev.PublishEndpoint, ev.WriteFault)


class GroupExecutor(BaseExecutor[GroupEffect, GroupEvent]):
    def __init__(
        self,
        context: NodeContext,
        group: str,
        post: Callable[[GroupEvent], None],
        is_next_launch_due: Callable[[], bool],
    ) -> None:
        super().__init__(context, group, post, is_next_launch_due)
        self._registrar = Registrar(context, group)
        self._health: HealthWatch | None = None
        self.first_use = FirstUse(context, self._warn)
        self.standby = Standby(context, group, self._registrar.resolve_pool, lambda: self.on_status_change())
        self.on_status_change: Callable[[], None] = lambda: None
        self.waiting_for = ""  # what a launch that is not ready yet is doing or waiting for
        self.retry_at = ""  # when the latest retry timer fires
        self.draining = False  # overrides the endpoint's health state
        self.health_state = "ready"  # the endpoint's health state

    def start(self, effect: GroupEffect) -> None:
        """Start one effect. Never waits or raises."""
        context = self._context
        match effect:
            case ev.SetTimer(name, launch, delay):
                if name == "relaunch" and (self.standby.is_waiting or self.standby.is_loading):
                    delay = 0.0  # the standby's own start has kept the launches apart
                if name == "retry":
                    self.retry_at = text_of(now_ms() + delay * 1000.0)
                self._set_timer(name, delay, ev.TimerFired(name, launch))
            case ev.Announce(kind, launch, message, fault):
                notice = self._registrar.notices.of(launch)
                context.events.emit(
                    kind,
                    f"group/{self._group}",
                    reason=notice.reason if notice else "",
                    fault_id=fault or (notice.fault_id if notice else ""),
                    message=message,
                    launch=launch,
                    generation=self._generation_of(launch),
                )
                self._log(launch).info(kind, message=message, **(fault_fields(notice) if notice else {}))
            case ev.ClaimLaunch(above):
                self._spawn(effect, self._claim_launch(above))
            case ev.ClaimGeneration(launch, above):
                self._spawn(effect, self._claim_generation(launch, above))
            case ev.SpawnLaunch(launch):
                self._spawn(effect, self._spawn_launch(launch))
            case ev.AwaitLoad(launch):
                self._spawn(effect, self._await_load(launch))
            case ev.RunCanary(launch):
                self._spawn(effect, self._run_canary(launch))
            case ev.PublishEndpoint(launch, generation, state):
                self._spawn(effect, self._publish(launch, generation, state))
            case ev.WriteFault(launch, reason, evidence, fault):
                notice = self._registrar.notice(launch, self.launch, reason, evidence, fault)
                self._spawn(effect, self._write_fault(notice))
            case ev.KillLaunch(launch, why):
                self._end_watches()
                self._kill_now(launch)
                self._spawn(effect, self._end(launch, 0.0, why))
            case ev.StopLaunch(launch, deadline):
                self._end_watches()
                self._spawn(effect, self._end(launch, deadline))

    def _spawn(self, effect: GroupEffect, work: Coroutine[Any, Any, None]) -> None:
        launch = getattr(effect, "launch", "")
        name = f"{self._group}:{type(effect).__name__} {launch} {getattr(effect, 'generation', 0)}"
        if isinstance(effect, _STORE_EFFECTS) and self._tasks.is_running(name):
            work.close()  # the running one's result triggers the next attempt
            return
        self._tasks.start(self._guard(effect, work), name)

    def _on_failure(self, effect: GroupEffect, failure: Exception) -> None:
        name = type(effect).__name__
        launch = getattr(effect, "launch", "")
        if isinstance(effect, (*_STORE_EFFECTS, ev.RunCanary)):
            self._log(launch).debug("no response from etcd", effect=name, why=str(failure))
            self.standby.note_store_failure()
            self._post(ev.StoreFailed(name, launch))
        elif isinstance(effect, (ev.SpawnLaunch, ev.AwaitLoad)):
            self._post(ev.SpawnFailed(launch, str(failure), classify_start_failure(failure)))
        elif isinstance(effect, (ev.KillLaunch, ev.StopLaunch)):
            asyncio.get_running_loop().call_later(1.0, self.start, ev.KillLaunch(launch, "retried"))

    async def _claim_launch(self, above: int) -> None:
        event, launch = await self._registrar.claim_launch(above, self.standby)
        self._show_wait(event.why if isinstance(event, ev.ClaimDeferred) else "")
        if launch is not None:
            self.launch = launch
        self._post(event)

    async def _claim_generation(self, name: str, above: int) -> None:
        self._post(await self._registrar.claim_generation(name, self._find_launch(name), above))

    def _require_launch(self, name: str) -> Launch:
        if self.launch is None or self.launch.name != name:
            raise StartFailed(f"launch {name} not found on this node")
        return self.launch

    async def _spawn_launch(self, name: str) -> None:
        launch = self._require_launch(name)
        self._show_wait(hosts.lock_wait_message(self._context, launch))
        timer = ev.SetTimer("load", name, launch.spec.restart.load_deadline)
        try:
            if await self.standby.promote(launch, self._take_over):
                launch = self._require_launch(name)
            else:
                await download.start(
                    self._context,
                    launch,
                    lambda process: self._on_exit(launch, process),
                    lambda: self.start(timer),
                    self._show_wait,
                )
        except StartFailed as error:
            self._post(ev.SpawnFailed(name, error.message, classify_start_failure(error)))
            return
        assert launch.tree is not None
        if not launch.loads_early:
            launch.finish_stage("prepare")
        self._show_wait("")
        self._start_watches(launch)
        self._announce_to_hosts(launch, "loading")
        self._post(ev.Spawned(name, launch.tree.main.pid))

    def _take_over(self, standby: Launch) -> None:
        assert standby.tree is not None
        self.launch = standby
        standby.tree.on_exit = lambda process: self._on_exit(standby, process)

    def _announce_to_hosts(self, launch: Launch, state: str) -> None:
        """Report this host's state, and write the plan that the other hosts start from."""
        hosts.publish_state(self._context, launch, state)
        if launch.plan is not None and state != hosts.LOADED:
            self._watches.start(self._publish_plan(launch))

    async def _publish_plan(self, launch: Launch) -> None:
        if rejection := await hosts.publish_plan(self._context, launch):
            self._post(ev.ClaimRefused(launch.name, rejection))

    def _show_wait(self, why: str) -> None:
        if self.waiting_for != why:
            self.waiting_for = why
            self.on_status_change()

    def _start_watches(self, launch: Launch) -> None:
        for work in lifecycle.watches(self._context, launch, self.on_status_change):
            self._watches.start(work)
        self._watches.start(
            extend_on_progress(self._context, launch, lambda seconds: self._set_load_deadline(launch, seconds))
        )

    def _set_load_deadline(self, launch: Launch, seconds: float) -> None:
        self.start(ev.SetTimer("load", launch.name, seconds))
        self.first_use.warmup.set_time_left(self._time_left())

    async def adopt_previous(self) -> GroupEvent | None:
        """Adopt the previous run's launch, if any, and return the group's first event."""
        state = self._context.state.read(self._group)
        await self.standby.adopt()
        try:
            launch = await adopt(self._context, self._group, self._on_exit)
        except AdoptionFailed as failure:
            return self._report_lost_launch(state, failure)
        if launch is None:
            return None
        self.launch = launch
        self._start_watches(launch)
        self._announce_to_hosts(launch, hosts.LOADED if launch.checked else "loading")
        if launch.checked:
            self._watch_health(launch)
        return ev.LaunchAdopted(launch.name, launch.generation, launch.checked, launch.lease, digest(launch.spec))

    def _report_lost_launch(self, state: GroupState, failure: AdoptionFailed) -> ev.LaunchFound:
        """Prepare the notice of a launch that cannot be adopted. Its log tells a kill from a crash."""
        reason = failure.reason
        exit_precedence = Precedence.UNKNOWN
        if reason == Cause.CRASH:
            output = output_tail(log_path(self._context.state_dir, state.launch))
            code = guess_exit_code(output)
            reason = classify(Evidence(exited=True, exit_code=code, output=output))
            exit_precedence = precedence(code, output)
        self._registrar.notices.make(state.launch, 0, reason, failure.evidence, precedence=exit_precedence)
        is_kill = was_killed(reason, exit_precedence)
        return ev.LaunchFound(state.launch, state.generation, reason, failure.evidence, bool(state.served), is_kill)

    def _on_exit(self, launch: Launch, process: WatchedProcess) -> None:
        """Handle the exit of one process."""
        if (exited := exit_of(self._context, launch, process)) is not None:
            self._post(
                ev.ProcessExited(launch.name, exited.pid, exited.title, exited.status, exited.cause, exited.was_killed)
            )

    def _end_watches(self) -> None:
        self._health = None
        self._watches.cancel()

    async def _await_load(self, name: str) -> None:
        """Wait until the engine serves the right weights with every rank, then warm it up. The load timer ends it."""
        launch = self._require_launch(name)
        assert launch.engine is not None and launch.tree is not None and launch.model is not None
        special_tokens = self._watches.start(learn_special_tokens(self._context, launch))
        while not launch.ending:
            others = hosts.describe_pending(self._context, launch)
            self._show_wait(f"waiting for other hosts: {others}" if others else "")
            await self._open_gate(launch)
            if await self._is_loaded(launch):
                try:
                    await launch.engine.learn_task()
                    version = await launch.engine.weight_version()
                except NotReady, Rejected:
                    version = ""
                if version and version != launch.model.revision:
                    why = f"serves weights {version!r}, not {launch.model.revision!r}"
                    self._post(ev.SpawnFailed(name, why, Cause.WEIGHTS_WRONG))
                    return
                await launch.tree.scan(deep=True)
                if version and has_all_ranks(launch):
                    hosts.publish_state(self._context, launch, hosts.LOADED)
                    all_hosts_loaded = not hosts.describe_pending(self._context, launch)
                    if all_hosts_loaded and await learn_settings(launch, self._context.inherited_env, SETTINGS_TIMEOUT):
                        await self._finish_load(launch, special_tokens)
                        return
            await asyncio.sleep(READY_POLL)

    async def _is_loaded(self, launch: Launch) -> bool:
        """Ask the engine. The time in which the daemon cannot ask does not count against the load deadline."""
        assert launch.engine is not None
        try:
            return await launch.engine.ready_status() == 200
        except NotReady as error:
            if is_local_error(error):
                self._set_load_deadline(launch, launch.spec.restart.load_deadline)
            return False

    async def _finish_load(self, launch: Launch, special_tokens: asyncio.Task[str]) -> None:
        assert launch.tree is not None
        if not launch.token_limit:
            self._warn(launch, "launch.warning", "the engine reports no token limit; using config.json")
        launch.tree.loading = False
        await self._await_special_tokens(launch, special_tokens)
        await lifecycle.record(self._context, launch)
        launch.finish_stage("engine", launch.engine_stages)
        await self.first_use.run(launch, self._time_left, self._show_wait)
        self._show_wait("")
        self._post(ev.EngineLoaded(launch.name, launch.spec.ranks))

    async def _open_gate(self, launch: Launch) -> None:
        """Open the gate of a launch that was a standby, once it has reached it."""
        if launch.gate_port and await gate.release(self._context, launch):
            launch.gate_port = 0
            launch.finish_stage("standby")

    async def _await_special_tokens(self, launch: Launch, learning: asyncio.Task[str]) -> None:
        """Wait a short time for the engine's special tokens. A launch serves without them rather than not at all."""
        if not learning.done() and not launch.ending:
            await asyncio.wait([learning], timeout=min(SPECIAL_TOKENS_WAIT, self._time_left()))
        if learning.cancelled() or launch.ending:
            return
        problem = learning.result() if learning.done() else "it did not answer in time"
        if problem:
            message = f"cannot ask SGLang for BOS and end tokens: {problem}; using tokenizer.json and config.json"
            self._warn(launch, "launch.warning", message)

    def _time_left(self) -> float:
        return self._timers["load"].when() - asyncio.get_running_loop().time() - WARMUP_MARGIN

    def forget_verdicts(self) -> None:
        """Let the next launch try everything that earlier ones had to leave out."""
        self.first_use.reset()
        self._forget_kv_failures()

    async def _expire_verdicts(self) -> None:
        await asyncio.sleep(VERDICT_SECONDS)
        self.first_use.expire()
        self._forget_kv_failures()

    def _forget_kv_failures(self) -> None:
        self._context.kv_events_failed.discard(self._group)
        if self.launch is not None:
            self._context.kv_store_failures.pop(self.launch.settings_hash, None)

    def _warn(self, launch: Launch, kind: str, message: str) -> None:
        self._log(launch.name).warning(kind, message=message)
        self._context.events.emit(kind, f"group/{self._group}", message=message, launch=launch.name)

    async def _run_canary(self, name: str) -> None:
        launch = self._require_launch(name)
        assert launch.canary is not None
        context = self._context
        wrong_answer = None
        while not launch.ending:
            try:
                wrong_answer = await launch.canary.check(
                    context.store, context.keys, launch.spec.restart.canary_deadline, text_of(1000 * launch.started)
                )
                break
            except NotReady as error:
                if is_local_error(error):
                    self.start(ev.SetTimer("canary", name, launch.spec.restart.canary_deadline))
                await asyncio.sleep(0.5)  # the canary timer ends this
        if launch.ending:
            return
        self.first_use.note_answer(launch)
        if wrong_answer is not None:
            self._post(ev.CanaryFailed(name, wrong_answer.why))
            return
        launch.checked = True
        launch.finish_stage("checks")
        await lifecycle.record(context, launch)
        crash.point("checked")
        self._post(ev.CanaryPassed(name))
        self._watch_health(launch)

    def _watch_health(self, launch: Launch) -> None:
        """Start health checks for a launch that is now serving."""
        hosts.publish_state(self._context, launch, hosts.LOADED)
        self._health = HealthWatch(self._context, launch, self._post, lambda: self.on_status_change())
        self._watches.start(self._health.run())
        self._watches.start(self._expire_verdicts())
        self._watches.start(self.first_use.watch_hooks(launch, lambda: self._post(ev.EndpointChanged(launch.name))))
        self._watches.start(
            self.first_use.keep_rechecking(
                launch,
                is_serving=lambda: self.health_state == "ready" and not self.draining,
                publish=lambda: self._post(ev.EndpointChanged(launch.name)),
            )
        )

    def on_suspicions_changed(self, name: str) -> None:
        """Handle a gateway adding or withdrawing a suspicion about this launch."""
        if self._health and self._find_launch(name):
            self._health.on_suspicions_changed()

    def hosts_changed(self, name: str) -> None:
        """Handle a change in this launch's rank keys."""
        if self._health and self._find_launch(name):
            self._health.on_hosts_changed()

    def findings(self, name: str) -> tuple[HealthCondition, ...] | None:
        """Return the health findings of a serving launch."""
        return self._health.findings if self._health and self._find_launch(name) else None

    def find_notice(self, name: str) -> FaultNotice | None:
        """Return the fault notice of the latest ended launch, whether or not etcd has taken it."""
        return self._registrar.notices.of(name)

    def kill_at(self, name: str) -> str:
        """Return when the launch will be ended for a stall (RFC 3339), or "" if it is not stalled."""
        return self._health.kill_at if self._health and self._find_launch(name) else ""

    async def _publish(self, name: str, generation: int, state: str) -> None:
        launch = self._require_launch(name)
        self.health_state = state
        capabilities = launch.capabilities
        self._post(await self._registrar.publish(launch, generation, state, lambda: self.draining))
        if launch.capabilities != capabilities:  # the write for that change was dropped as a duplicate of this one
            self._post(ev.EndpointChanged(name))

    async def _write_fault(self, notice: FaultNotice) -> None:
        await self._registrar.write_fault(notice)
        self._post(ev.FaultWritten(notice.launch))

    async def _end(self, name: str, grace_seconds: float, why: str = "") -> None:
        exit_info = await self._end_processes(name, grace_seconds)
        launch = self._find_launch(name)
        if why == Cause.CANARY_FAILED and launch and launch.kv_identity:
            self._context.record_soon(kv_store.drop_blocks(self._context, launch))
        notice = self._registrar.notices.of(name)
        await exit_record.save(self._context, self._group, name, launch, notice, why, exit_info)
        self.stuck = self.waiting_for = ""
        hosts.withdraw(self._context, self._group, name)
        self._post(ev.LaunchGone(name))

    def _report_stuck(self, name: str, evidence: str) -> None:
        self._context.events.emit("group.stuck", f"group/{self._group}", reason=STUCK, message=evidence, launch=name)
        self.on_status_change()

    def hurry(self) -> None:
        """Turn a graceful stop into an immediate one."""
        if self.launch is not None:
            self.launch.hurry.set()

    async def close(self) -> None:
        await super().close()
        await self.standby.close()
