"""The actor for this node's member of a group: feeds queued events to the member state machine."""

import asyncio
import time
from collections.abc import Callable

from infctl.domain.causes import Cause
from infctl.domain.group import member_events as ev
from infctl.domain.group.member import ALIVE, Member, Phase, step
from infctl.domain.group.member_events import MemberEvent
from infctl.store.records.cluster import LaunchPlan
from infctl.store.stamp import now_text
from infctl_daemon.node.context import NodeContext
from infctl_daemon.node.groups.member_executor import MemberExecutor
from infctl_daemon.node.launch import hosts
from infctl_daemon.runtime.tasks import cancel_and_wait

_RANK_KEY_STATES = {
    Phase.SPAWNING: "waiting",
    Phase.LOADING: "loading",
    Phase.SERVING: hosts.LOADED,
    Phase.LEAVING: hosts.LOADED,
}


class MemberLoop:
    """Created when a plan names this node, or when the state file has a member of the group."""

    def __init__(self, context: NodeContext, group: str, plan_of: Callable[[str], LaunchPlan | None]) -> None:
        self._context = context
        self.name = group
        state = context.state.read(group)
        # a member that has ended here is never started again
        self.state = Member(group, launch="" if state.unfinished else state.launch)
        self.executor = MemberExecutor(context, group, self.post, lambda: self.state.planned is not None, plan_of)
        self._queue: asyncio.Queue[MemberEvent] = asyncio.Queue()
        self._changed = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self.since = now_text()
        self._stopping = False

    def begin(self) -> None:
        self._context.recorder.initial("member", self.name, self.state)
        self._task = asyncio.get_running_loop().create_task(self._run(), name=f"part of {self.name}")

    def post(self, event: MemberEvent) -> None:
        """Queue an event; never waits."""
        self._queue.put_nowait(event)

    async def _run(self) -> None:
        if (first_event := await self.executor.adopt_previous()) is not None:
            self._handle(first_event)
        while True:
            event = await self._queue.get()
            if not (self._stopping and isinstance(event, ev.PlanSeen)):
                self._handle(event)

    def _handle(self, event: MemberEvent) -> None:
        now = time.monotonic()
        try:
            before = self.state
            self.state, effects = step(before, event, now)
            self._context.recorder.step("member", self.name, now, event, effects)
            for effect in effects:
                self.executor.start(effect)
        except Exception:
            self._context.log_of(self.name, self.state.launch).exception("a step failed", what=repr(event))
            return
        if self.state.phase is not before.phase:
            self.since = now_text()
        if self.state is not before:
            self._changed.set()

    @property
    def alive(self) -> bool:
        return self.state.phase in ALIVE

    @property
    def processes_left(self) -> bool:
        launch = self.executor.launch
        return bool(launch and launch.tree and launch.tree.living) or not self.state.gone

    def republish(self) -> None:
        """Republish the rank key after a change other than of phase."""
        launch = self.executor.launch
        state = _RANK_KEY_STATES.get(self.state.phase)
        if state and launch is not None and launch.name == self.state.launch:
            hosts.publish_state(self._context, launch, state, self.executor.stuck)

    def stop(self) -> None:
        """Kill the member, and so its launch, because the daemon is stopping its groups. Start no other."""
        self._stopping = True
        if (planned := self.state.planned) is not None:
            self.post(ev.LaunchClosed(planned.launch, "the daemon was stopped"))
        if self.state.phase in ALIVE or self.state.phase is Phase.LEAVING:
            self.post(ev.PartRefused(self.state.launch, "the daemon was stopped", Cause.DAEMON_STOPPED))

    async def wait_gone(self, timeout: float) -> bool:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout
        while self.processes_left or not self._queue.empty():
            if loop.time() >= deadline:
                return False
            self._changed.clear()
            try:
                await asyncio.wait_for(self._changed.wait(), min(0.5, max(0.01, deadline - loop.time())))
            except TimeoutError:
                continue
        return True

    async def close(self) -> None:
        """Stop the actor. Engine processes keep running."""
        if self._task is not None:
            await cancel_and_wait(self._task)
        await self.executor.close()
