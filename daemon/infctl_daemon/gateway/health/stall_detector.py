"""Watches every launch that carries streams for silence, and checks its heartbeat before it reports a stall.

Frames only record the time (`frame_at`). One task polls `/v1/loads` of the launches in use once a second, and at each
tick of a silence, so that the age of the heartbeat is known when the stall time is over.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace

from infctl.domain.request.stall import StallVerdict, WorkerActivity
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.upstream.connect_error import OwnTrouble

TICK_SECONDS = 0.25  # an eighth of the default stall time
LATE_SECONDS = 1.0  # aiohttp may round a timeout up by this much; beyond it, our own loop has stalled


class StallDetector:
    """`probe(launch, timeout)` returns the newest `loads[].timestamp`, None without an answer in time. `frame_at` is
    when each launch last sent a frame; others update it. `on_stall(launch, why, seconds, unreachable)` is called after
    each probe while a stall lasts, with its duration and the time since the last answer to a probe.
    `on_woken(launch)` is called when it ends.
    """

    def __init__(
        self,
        context: GatewayContext,
        probe: Callable[[str, float], Awaitable[float | None]],
        on_stall: Callable[[str, str, float, float], None],
        last: dict[str, float],
        needs_poll: Callable[[str], bool] = lambda launch: False,
        on_woken: Callable[[str], None] = lambda launch: None,
    ) -> None:
        self._context = context
        self._probe = probe
        self._needs_poll = needs_poll  # at each tick
        self._on_stall = on_stall
        self._on_woken = on_woken
        self._stalled: set[str] = set()
        self._activity: dict[str, WorkerActivity] = {}
        self.frame_at = last
        self._probes: dict[str, asyncio.Task[None]] = {}
        self._polled_at: dict[str, float] = {}

    def streams(self, launch: str, count: int) -> None:
        """Start or stop watching a launch as its number of streams changes."""
        if count == 0:
            self._activity.pop(launch, None)
            self.frame_at.pop(launch, None)
            self._polled_at.pop(launch, None)
            self._stalled.discard(launch)
        elif launch not in self._activity:  # only zero or non-zero matters
            self.frame_at[launch] = now = asyncio.get_running_loop().time()
            self._activity[launch] = WorkerActivity(last_token=now).streams_now(count, now)

    async def run(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            await asyncio.sleep(TICK_SECONDS)
            now = loop.time()
            for launch, activity in list(self._activity.items()):
                last_frame_at = self.frame_at.get(launch, activity.last_token)
                if last_frame_at > activity.last_token:
                    activity = self._activity[launch] = replace(activity, last_token=last_frame_at, asked_at=None)
                if launch in self._probes:
                    continue
                is_poll_due = now - self._polled_at.get(launch, 0.0) >= self._context.limits.loads_poll
                if activity.check(now, self._context.limits.stall) is StallVerdict.ASK:
                    self._activity[launch] = activity.start_probe(now)
                    self._start_probe(launch)
                elif is_poll_due or now - activity.last_token >= TICK_SECONDS or self._needs_poll(launch):
                    self._start_probe(launch)

    def _start_probe(self, launch: str) -> None:
        self._polled_at[launch] = asyncio.get_running_loop().time()
        task = self._probes[launch] = asyncio.create_task(self._check(launch))
        task.add_done_callback(lambda _: self._probes.pop(launch, None))

    async def _check(self, launch: str) -> None:
        timeout = self._context.limits.probe
        due_at = asyncio.get_running_loop().time() + timeout
        try:
            timestamp = await self._probe(launch, timeout)
        except OwnTrouble:
            return  # the worker was never asked
        activity = self._activity.get(launch)
        if activity is None:
            return
        now = asyncio.get_running_loop().time()
        if now > due_at + LATE_SECONDS:
            return
        last_frame_at = self.frame_at.get(launch, activity.last_token)
        if last_frame_at > activity.last_token:
            activity = replace(activity, last_token=last_frame_at, asked_at=None)
        activity, verdict = activity.finish_probe(timestamp, now, self._context.limits.stall)
        self._activity[launch] = activity
        if verdict is StallVerdict.FROZEN:
            self._stalled.add(launch)
            heartbeat = "did not answer" if timestamp is None else "did not move"
            why = f"no token for {now - activity.last_token:.1f} s and its heartbeat {heartbeat}"
            seconds = now - max(activity.last_token, activity.heartbeat_at)
            self._on_stall(launch, why, seconds, now - max(activity.last_token, activity.answered_at))
        elif launch in self._stalled:
            self._stalled.remove(launch)
            self._on_woken(launch)
