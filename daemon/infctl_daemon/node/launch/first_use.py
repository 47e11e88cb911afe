"""Warms up a group's launches and proves their capabilities, leaving out what has crashed them (ADR 28).

Invariants: one failure is enough, because each costs a load, unless it may be an accident; a serving launch is probed
for what was left out only if something speaks against the verdict, because its clients would pay for a crash.
"""

import asyncio
import contextlib
import os
import time
from collections.abc import Callable

from msgspec.structs import replace

from infctl.domain.causes import Kind, Recovery, traits, was_killed
from infctl.domain.errors import NotReady, Rejected, StoreError
from infctl.domain.group.restart import RestartPolicy
from infctl.store.codec import BadRecord, decode
from infctl.store.records.cluster import EndpointRecord, GroupSpec
from infctl.store.spec_hash import launch_hash
from infctl_daemon.engine import capabilities
from infctl_daemon.engine.warmup import FEATURES, STEPS, Warmup
from infctl_daemon.node.context import NodeContext
from infctl_daemon.node.launch import features, lifecycle
from infctl_daemon.node.launch.spawn_request import temporary_of
from infctl_daemon.node.launch.state import Launch
from infctl_daemon.runtime.ticker import next_tick
from infctl_engine import slices
from infctl_engine.hooks import failure_marker

FAILURES_TO_BLAME = 2  # if one may be an accident
# Interrupted streams are replayed first. In the end, checks of a minute take a sixth of the time.
RECHECK_POLICY = RestartPolicy(first_delay=5.0, max_delay=300.0)


class FirstUse:
    """One group's. `warn` takes a launch, the kind of an event and its message."""

    def __init__(self, context: NodeContext, warn: Callable[[Launch, str, str], None]) -> None:
        self._context = context
        self._warn = warn
        self.warmup = Warmup()
        self._settings = ""  # the launch hash that all of the following is about
        self.reset()

    def reset(self) -> None:
        """Let the next launch try everything, as if it were the first."""
        self._safe_steps = len(STEPS)
        self._is_check_safe = True
        self._failures = 0  # in a row, between a launch's load and its canary's answer
        self._may_be_accident = False  # the spec has passed everything, or a launch was killed from outside
        self._has_recheck_crashed = False
        self._stage = ""  # that would be blamed for a failure now: "warm-up", "check" or "recheck"

    def expire(self) -> None:
        """Let the next launch try what was left out. One failure confirms the verdict, because each costs a load."""
        if self._has_verdict:
            self._safe_steps = len(STEPS)
            self._is_check_safe = True
            self._failures = FAILURES_TO_BLAME - 1

    @property
    def _has_verdict(self) -> bool:
        return self._safe_steps < len(STEPS) or not self._is_check_safe

    async def run(self, launch: Launch, time_left: Callable[[], float], show: Callable[[str], None]) -> None:
        """Warm up a loaded launch, and set its capabilities."""
        assert launch.engine is not None
        if launch.settings_hash != self._settings:
            self._settings = launch.settings_hash
            self.reset()
        skipped = [step.name for step in STEPS[self._safe_steps :]]
        await self._warm_up(launch, skipped, time_left, show)
        launch.finish_stage("warmup")
        if launch.plugin_problem or launch.ending or launch.task:
            return
        if self._is_check_safe:
            if self._stage != "warm-up" or self.warmup.suspect is None:
                self._stage = "check"
            await _check_capabilities(launch, skipped, time_left, show)
            await _check_slices(launch, time_left())
        else:
            launch.plugin_problem = capabilities.CHECK_CRASHED
        if launch.plugin_problem and not launch.ending:
            log = self._context.log_of(launch.spec.name, launch.name, launch.generation)
            log.warning("some requests cannot be continued here", why=launch.plugin_problem)

    async def _warm_up(
        self, launch: Launch, skipped: list[str], time_left: Callable[[], float], show: Callable[[str], None]
    ) -> None:
        wanted_features = FEATURES if launch.spec.health.warmup else frozenset()
        if not wanted_features and launch.spec.warmup_served:
            wanted_features = await features.read_recent(self._context, launch.spec.pool)
        if not wanted_features or launch.ending or launch.task:
            return
        assert launch.engine is not None and launch.canary is not None
        if skipped:
            launch.canary.use_logprobs = "logprobs" not in skipped
            self._warn(launch, "warmup.skipped", f"{capabilities.WARMUP_CRASHED}; skipping {', '.join(skipped)}")
        if steps := [step for step in STEPS[: self._safe_steps] if step.feature in wanted_features]:
            self._stage = "warm-up"
            if problem := await self.warmup.run(launch.engine, launch.spec, steps, time_left(), show):
                self._warn(launch, "warmup.incomplete", problem)

    def note_answer(self, launch: Launch) -> None:
        """Record that the launch has answered its canary, so nothing before did it any harm."""
        self._stage = ""
        self._failures = 0
        if launch.capabilities and not launch.plugin_problem:
            self._may_be_accident = True
            self._has_recheck_crashed = False

    def note_end(self, launch: Launch, reason: str, *, is_budget_spent: bool) -> None:
        """Blame what the launch was doing, if there is evidence. `is_budget_spent`: the next launch is the last."""
        stage = self._stage
        self._stage = ""
        cause = traits(reason)
        if not stage or cause.recovery is Recovery.NONE or cause.kind is Kind.MEMBERSHIP:
            return
        if stage == "recheck":
            self._has_recheck_crashed = True
            return
        self._may_be_accident |= was_killed(reason, launch.precedence)
        self._failures += 1
        if self._may_be_accident and self._failures < FAILURES_TO_BLAME and not is_budget_spent:
            return
        if stage == "check":
            self._is_check_safe = False
        else:
            # after a complete warm-up, no single step can be blamed
            self._safe_steps = STEPS.index(self.warmup.suspect) if self.warmup.suspect else 0

    async def keep_rechecking(
        self, launch: Launch, is_serving: Callable[[], bool], publish: Callable[[], None]
    ) -> None:
        """Probe a launch again until every probe has had a result."""
        tries = 0
        while capabilities.is_incomplete(launch.plugin_problem) and not self._has_recheck_crashed:
            tries += 1
            await asyncio.sleep(RECHECK_POLICY.delay(tries))
            if not is_serving():
                continue  # if the last probe has hung the engine, it keeps the blame
            self._stage = ""
            # the launch may be an adopted one, of whose verdict only the text is left
            is_blamed = self._has_verdict or capabilities.is_blamed(launch.plugin_problem)
            is_safe = not is_blamed or self._may_be_accident or await self._has_peer_passed(launch)
            if is_safe and await self._recheck(launch):
                await lifecycle.record(self._context, launch)
                publish()

    async def watch_hooks(self, launch: Launch, publish: Callable[[], None]) -> None:
        """Take a capability from a launch in which one of its hooks has failed. The next launch tries it again."""
        folder = temporary_of(self._context, launch.name)
        while True:
            await next_tick(features.REPORT_SECONDS)
            if lost := [name for name in launch.capabilities if os.access(failure_marker(folder, name), os.F_OK)]:
                problem = f"{', '.join(lost)}: a hook has failed; search the engine's log for infctl"
                launch.capabilities = [name for name in launch.capabilities if name not in lost]
                launch.plugin_problem = "; ".join(filter(None, (launch.plugin_problem, problem)))
                await lifecycle.record(self._context, launch)
                publish()

    async def _recheck(self, launch: Launch) -> bool:
        """Return whether the launch has new results."""
        assert launch.engine is not None and launch.canary is not None
        self._stage = "recheck"
        proved, problem = await capabilities.prove(launch.engine, launch.spec, capabilities.DEADLINE)
        if capabilities.is_incomplete(problem):
            return False
        launch.capabilities = sorted({*launch.capabilities, *proved})  # running streams rely on the earlier ones
        launch.plugin_problem = problem
        self.expire()
        self._stage = ""
        message = f"its capabilities are now {', '.join(launch.capabilities) or 'none'}"
        self._context.events.emit("launch.rechecked", f"group/{launch.spec.name}", message=message, launch=launch.name)
        return True

    async def _has_peer_passed(self, launch: Launch) -> bool:
        """Check whether a group with the same settings and engine version has all capabilities."""
        store = self._context.store
        keys = self._context.keys
        with contextlib.suppress(StoreError, BadRecord):
            for kv in (await store.range(keys.endpoints)).kvs:
                peer = decode(EndpointRecord, kv.value)
                has_passed = bool(peer.capabilities) and not peer.plugin_problem
                if not has_passed or peer.pool != launch.spec.pool or peer.engine_version != launch.version:
                    continue
                spec = await store.get(keys.group_spec(peer.group))
                if spec and _hash_without_place(decode(GroupSpec, spec.value)) == _hash_without_place(launch.spec):
                    return True
        return False


async def _check_capabilities(
    launch: Launch, skipped: list[str], time_left: Callable[[], float], show: Callable[[str], None]
) -> None:
    """Check again after a stall while that gets further, because later a probe's compile would stall clients."""
    assert launch.engine is not None
    is_first_check = True
    while True:
        proved, problem = await capabilities.prove(launch.engine, launch.spec, time_left(), skipped)
        has_advanced = is_first_check or len(proved) > len(launch.capabilities)
        if has_advanced or not capabilities.is_incomplete(problem):
            launch.capabilities = proved
            launch.plugin_problem = problem
        if not capabilities.is_unfinished(problem) or launch.ending:
            return
        show("waiting for the engine, which has stalled in the capability check")
        has_answered = await _wait_for_answer(launch, time_left)
        if not (has_answered and has_advanced):
            return
        is_first_check = False


async def _wait_for_answer(launch: Launch, time_left: Callable[[], float]) -> bool:
    """No abort ends a step, such as a probe's compile. It gets as long as any stall, and then the canary decides."""
    assert launch.canary is not None
    hang_at = time.monotonic() + launch.spec.health.hang - capabilities.DEADLINE
    with contextlib.suppress(NotReady, Rejected):
        while (seconds := min(time_left(), hang_at - time.monotonic())) > 0:  # progress moves the load deadline
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await launch.canary.recheck(launch.spec.health.hang)
                return True
    return False


async def _check_slices(launch: Launch, seconds: float) -> None:
    assert launch.engine is not None
    if seconds >= 1:
        with contextlib.suppress(NotReady):
            launch.cuts_slices = await launch.engine.has_hooks(slices.NAME, min(seconds, capabilities.DEADLINE))


def _hash_without_place(spec: GroupSpec) -> str:
    return launch_hash(replace(spec, name="", node="", hosts=[], port=0), "")
