"""What the executors of a group and of a member share: the current launch, tasks, timers and the end of a launch.

Invariants: only effects from the state machine's `step` are executed; a kill and a fault notice from one step run
concurrently; every failure becomes an event, and a store failure always becomes `StoreFailed` (R5).
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from typing import Any

from infctl.domain.causes import Cause, Evidence, classify
from infctl.domain.errors import InfctlError, StartFailed, StoreError
from infctl.store.codec import BadRecord
from infctl_daemon.node.context import NodeContext
from infctl_daemon.node.launch import lifecycle
from infctl_daemon.node.launch.state import ExitInfo, Launch
from infctl_daemon.proc import stuck
from infctl_daemon.runtime.local_errors import is_local_error
from infctl_daemon.runtime.log import Logger
from infctl_daemon.runtime.tasks import TaskSet, cancel_and_wait

STUCK = "stuck"


class BaseExecutor[Effect, Event](ABC):
    """`post` puts an event into the state machine's queue. `is_next_launch_due` asks whether another is to start."""

    def __init__(
        self, context: NodeContext, group: str, post: Callable[[Event], None], is_next_launch_due: Callable[[], bool]
    ) -> None:
        self._context = context
        self._group = group
        self._post = post
        self._is_next_launch_due = is_next_launch_due
        self._tasks = TaskSet()  # one for each running effect
        self._watches = TaskSet()  # run until the launch ends
        self._timers: dict[str, asyncio.TimerHandle] = {}
        self.launch: Launch | None = None
        self.stuck = ""  # evidence about processes that survived SIGKILL

    @abstractmethod
    def _on_failure(self, effect: Effect, failure: Exception) -> None:
        """Turn a failed effect into an event, or retry it."""

    @abstractmethod
    def _report_stuck(self, name: str, evidence: str) -> None:
        """Announce processes that survived SIGKILL."""

    def _find_launch(self, name: str) -> Launch | None:
        return self.launch if self.launch is not None and self.launch.name == name else None

    def _generation_of(self, name: str) -> int:
        launch = self._find_launch(name)
        return launch.generation if launch else 0

    def _log(self, name: str) -> Logger:
        return self._context.log_of(self._group, name, self._generation_of(name))

    def _set_timer(self, name: str, delay: float, event: Event) -> None:
        if name in self._timers:
            self._timers[name].cancel()
        self._timers[name] = asyncio.get_running_loop().call_later(delay, self._post, event)

    async def _guard(self, effect: Effect, work: Coroutine[Any, Any, None]) -> None:
        try:
            await work
        except (StoreError, BadRecord, TimeoutError, StartFailed) as error:
            self._on_failure(effect, error)
        except Exception as error:
            self._log(getattr(effect, "launch", "")).exception("an effect failed", effect=type(effect).__name__)
            self._on_failure(effect, error)

    def _kill_now(self, name: str) -> None:
        """Send SIGKILL without waiting for a task to be scheduled."""
        launch = self._find_launch(name)
        if launch and launch.tree:
            launch.tree.kill()

    async def _end_processes(self, name: str, grace_seconds: float = 0.0) -> ExitInfo | None:
        """Return once they are gone. Only a launch that was not adopted has no `Launch` to keep its exit info."""
        on_stuck = partial(self._on_stuck, name)
        if launch := self._find_launch(name):
            await lifecycle.end(self._context, launch, on_stuck, grace_seconds)
            return None
        return await lifecycle.end_recorded(self._context, self._group, on_stuck)

    def _on_stuck(self, name: str, survivors: Sequence[stuck.StuckProcess]) -> bool:
        """Report the survivors, and return whether the next launch starts beside them."""
        evidence = stuck.text(survivors)
        if evidence != self.stuck:
            self.stuck = evidence
            self._log(name).error("processes survived SIGKILL", reason=STUCK, evidence=evidence)
            self._report_stuck(name, evidence)
        is_still_exiting = any(survivor.state != "D" for survivor in survivors)
        if is_still_exiting or not self._is_next_launch_due():
            return False
        if self._context.gpus.is_held_by(self._group, {survivor.ident.pid for survivor in survivors}):
            return False
        message = f"the next launch does not wait for processes that hold no known GPU memory: {evidence}"
        self._context.events.emit("launch.warning", f"group/{self._group}", message=message, launch=name)
        return True

    async def close(self) -> None:
        """Cancel all tasks and timers. Engine processes keep running."""
        for timer in self._timers.values():
            timer.cancel()
        await cancel_and_wait(*self._tasks, *self._watches)


def classify_start_failure(failure: Exception) -> Cause:
    if is_local_error(failure):
        return Cause.DAEMON_LIMIT
    reason = failure.reason if isinstance(failure, InfctlError) else ""
    return classify(Evidence(start_failed=True, start_reason=reason))
