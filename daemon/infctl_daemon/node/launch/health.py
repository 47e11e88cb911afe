"""Runs the health checks of one serving launch, as the health state machine requests, and posts its verdicts.

Invariants: each layer has at most one check in flight, with a deadline; a failure of the store or of this daemon never
counts against the engine; nothing is left running when the watch ends.
"""

import asyncio
from collections.abc import Awaitable, Callable

from infctl.domain.causes import Cause
from infctl.domain.engine.settings import choose_max_running
from infctl.domain.errors import NotReady, Rejected
from infctl.domain.group import events as group_ev
from infctl.domain.group import health as machine
from infctl.domain.group import health_events as ev
from infctl.domain.group.events import GroupEvent
from infctl.domain.group.health_events import HealthEvent, Layer, Reason
from infctl.domain.group.heartbeat import choose_stopped_seconds
from infctl.domain.model import Role
from infctl.store.stamp import now_ms, text_of
from infctl_daemon.engine import roles
from infctl_daemon.engine.canary_run import WRONG_REVISION
from infctl_daemon.engine.client import SHED
from infctl_daemon.node.context import NodeContext
from infctl_daemon.node.launch import hosts
from infctl_daemon.node.launch.state import Launch
from infctl_daemon.node.launch.stopped_ranks import stopped_ranks
from infctl_daemon.runtime.local_errors import is_local_error
from infctl_daemon.runtime.tasks import TaskSet, cancel_and_wait
from infctl_daemon.runtime.ticker import last_tick


class HealthWatch:
    """`post` receives the group's events; `on_change` is called when a condition changes."""

    def __init__(
        self, context: NodeContext, launch: Launch, post: Callable[[GroupEvent], None], on_change: Callable[[], None]
    ) -> None:
        self._context = context
        self._launch = launch
        self._post = post
        self._on_change = on_change
        spec = launch.spec
        room = choose_max_running(spec.max_running, launch.running_limit)
        hang = spec.health.hang
        stopped = choose_stopped_seconds(launch.start_seconds, hang)
        policy = machine.policy_of(context.limits, exact=spec.deterministic, room=room, hang=hang, stopped=stopped)
        self.health = machine.begin(launch.name, policy)
        self.findings = machine.findings(self.health, 0.0)
        self._timers: dict[Layer, asyncio.TimerHandle] = {}
        self._checks = TaskSet()
        self._were_kills_suspended = False
        self._deadline: float | None = None
        self.kill_at = ""  # when a stalled launch will be ended, as the status shows it

    async def run(self) -> None:
        """Run checks until cancelled."""
        context = self._context
        group = self._launch.spec.name
        context.stalled[group] = False
        context.recorder.initial("health", group, self.health)
        self.feed(ev.Began())
        self.on_suspicions_changed()
        if hosts.member_nodes(self._launch):
            self.on_hosts_changed()
        try:
            await asyncio.get_running_loop().create_future()
        finally:
            context.stalled.pop(group, None)
            for timer in self._timers.values():
                timer.cancel()
            await cancel_and_wait(*self._checks)

    def on_suspicions_changed(self) -> None:
        """Handle a change in the gateways' suspicions about this launch."""
        suspicions = self._context.cluster.suspicions.get((self._launch.spec.name, self._launch.name), {})
        self.feed(
            ev.Suspected(
                tuple(
                    ev.Suspicion(gateway, suspicion.kind, suspicion.at)
                    for gateway, suspicion in sorted(suspicions.items())
                )
            )
        )

    def on_hosts_changed(self) -> None:
        """Handle a change in the launch's rank keys."""
        lost = hosts.find_lost(self._context, self._launch)
        if lost and (seconds := self._context.members_due_at - asyncio.get_running_loop().time()) > 0:
            self._checks.start(self._check_hosts_after(seconds))
        else:
            self.feed(ev.HostsSeen(lost))

    async def _check_hosts_after(self, seconds: float) -> None:
        await asyncio.sleep(seconds)
        self.on_hosts_changed()

    def feed(self, event: HealthEvent) -> None:
        """Step the state machine and execute its effects."""
        context = self._context
        group = self._launch.spec.name
        if group not in context.stalled:
            return  # the watch has ended
        now = asyncio.get_running_loop().time()
        self.health, effects = machine.step(self.health, event, now)
        context.recorder.step("health", group, now, event, effects)
        context.stalled[group] = machine.looks_bad(self.health, now)
        self._launch.rank_stopped = self.health.told is Reason.RANK_STOPPED
        for effect in effects:
            match effect:
                case ev.Ask(layer, timeout):
                    self._start_check(layer, timeout)
                case ev.Wait(layer, delay):
                    self._schedule_check(layer, delay)
                case ev.Doubt(reason, why):
                    self._post(group_ev.HealthDoubted(self._launch.name, reason, why))
                case ev.Trust():
                    self._post(group_ev.HealthTrusted(self._launch.name))
                case ev.End(Cause.CANARY_FAILED, evidence):
                    self._post(group_ev.CanaryFailed(self._launch.name, evidence))
                case ev.End(_, evidence):
                    self._post(group_ev.HangConfirmed(self._launch.name, evidence))
        if self.health.hold and not self._were_kills_suspended:
            log = context.log_of(group, self._launch.name, self._launch.generation)
            log.warning("at least half of the groups look unhealthy; suspending kills")
        self._were_kills_suspended = self.health.hold
        findings = machine.findings(self.health, now)
        deadline = machine.kill_deadline(self.health, now)
        if deadline != self._deadline:
            self.kill_at = "" if deadline is None else text_of(now_ms() + (deadline - now) * 1000.0)
        if (findings, deadline) != (self.findings, self._deadline):
            self.findings = findings
            self._deadline = deadline
            self._on_change()

    def _schedule_check(self, layer: Layer, delay: float) -> None:
        if layer in self._timers:
            self._timers[layer].cancel()
        loop = asyncio.get_running_loop()
        poll = self.health.policy.process.interval
        due = loop.time() + delay
        if delay >= poll:
            due = last_tick(due, poll)  # together with the other groups' polls
        self._timers[layer] = loop.call_at(due, self.feed, ev.Due(layer))

    def _start_check(self, layer: Layer, timeout: float) -> None:
        if layer in self._timers:
            self._timers.pop(layer).cancel()
        check = {Layer.PROCESS: self._check_process, Layer.MODEL: self._check_model, Layer.CANARY: self._check_canary}[
            layer
        ]
        self._checks.start(self._run_check(check, layer, timeout))

    async def _run_check(self, check: Callable[[float], Awaitable[HealthEvent]], layer: Layer, timeout: float) -> None:
        """Run one check and feed its result to the state machine."""
        try:
            event = await check(timeout)
        except Exception:
            log = self._context.log_of(self._launch.spec.name, self._launch.name, self._launch.generation)
            log.exception("could not run a health check", layer=layer)
            event = ev.Unasked(layer)
        self._context.counters.record_health_check(event)
        self.feed(event)

    async def _check_process(self, timeout: float) -> HealthEvent:
        engine = self._launch.engine
        hold = self._context.should_suspend_kills
        assert engine is not None
        try:
            loads = await engine.loads(timeout)
        except NotReady as error:
            if is_local_error(error):
                return ev.Unasked(Layer.PROCESS)
            return ev.Polled(None, why=error.message, hold=hold(), stopped=stopped_ranks(self._launch))
        return ev.Polled(
            loads.stamps,
            loads.running,
            loads.waiting,
            hold=hold(),
            cramped=loads.unplaced > 0,
            work=loads.work,
            stopped=stopped_ranks(self._launch),
        )

    async def _check_model(self, timeout: float) -> HealthEvent:
        launch = self._launch
        assert launch.engine is not None and launch.model is not None
        try:
            if (status := await launch.engine.ready_status(timeout)) != 200:
                return ev.ModelSeen(Reason.NOT_READY, f"/ready: status {status}")
            version = await launch.engine.weight_version(timeout)
        except NotReady:
            return ev.Unasked(Layer.MODEL)  # it may only be slow; the process layer reports a blocked event loop
        except Rejected as error:
            return ev.ModelSeen(Reason.NOT_READY, error.message)
        if version != launch.model.revision:
            return ev.ModelSeen(Reason.WRONG_WEIGHTS, f"serves weights {version!r}, not {launch.model.revision!r}")
        ranks = roles.count_ranks(launch.titles)
        expected_ranks = launch.spec.ranks_per_host
        if ranks < expected_ranks:
            return ev.ModelSeen(Reason.RANKS_MISSING, f"{ranks} ranks of {expected_ranks}")
        return ev.ModelSeen()

    async def _check_canary(self, timeout: float) -> HealthEvent:
        canary = self._launch.canary
        assert canary is not None
        try:
            wrong_answer = await canary.recheck(timeout)
        except NotReady as error:
            if is_local_error(error):
                return ev.Unasked(Layer.CANARY)
            return ev.CanarySilent(error.message)
        except Rejected as error:
            if error.reason == SHED:
                return ev.CanaryShed()
            if error.reason == WRONG_REVISION:
                return ev.CanaryAnswered(0, 1, error.message)
            return ev.CanarySilent(error.message)
        if canary.role is Role.DECODE:
            return ev.CanaryAnswered(1, 1)  # it responded; without a KV cache its output cannot be judged
        length = len(canary.expected)
        if not length:
            return ev.CanaryShed()  # no known answer yet
        if wrong_answer:
            return ev.CanaryAnswered(0, length, wrong_answer.why)
        return ev.CanaryAnswered(length, length)
