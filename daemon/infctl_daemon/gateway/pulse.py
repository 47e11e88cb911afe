"""Watches every launch that carries streams for silence, and checks its heartbeat before it reports a stall.

Frames only record the time (`last`). One task polls `/v1/loads` of the launches in use once a second, and once more
when a silence begins, so that the age of the heartbeat is known when the stall time is over.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace

from infctl.domain.model import Limits
from infctl.domain.stall import StallVerdict, WorkerPulse

TICK = 0.25


class PulseWatch:
    """`probe(launch, timeout)` returns the newest `loads[].timestamp`, None without an answer in time. `last` is when
    each launch last sent a frame; others update it. `on_stall(launch, why, seconds, unreachable)` is called after each
    probe while a stall lasts, with its duration and the time since the last answer to a probe.
    """

    def __init__(
        self,
        limits: Limits,
        probe: Callable[[str, float], Awaitable[float | None]],
        on_stall: Callable[[str, str, float, float], None],
        last: dict[str, float],
    ) -> None:
        self.limits = limits
        self._probe = probe
        self._on_stall = on_stall
        self._pulses: dict[str, WorkerPulse] = {}
        self.last = last
        self._asking: dict[str, asyncio.Task[None]] = {}
        self._polled: dict[str, float] = {}

    def streams(self, launch: str, count: int) -> None:
        """The number of streams on a launch changed."""
        if count == 0:
            self._pulses.pop(launch, None)
            self.last.pop(launch, None)
            self._polled.pop(launch, None)
        elif launch not in self._pulses:  # whether there are any is all that counts
            self.last[launch] = now = asyncio.get_running_loop().time()
            self._pulses[launch] = WorkerPulse(last_token=now).streams_now(count, now)

    async def run(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            await asyncio.sleep(TICK)
            now = loop.time()
            for launch, pulse in list(self._pulses.items()):
                seen = self.last.get(launch, pulse.last_token)
                if seen > pulse.last_token:
                    pulse = self._pulses[launch] = replace(pulse, last_token=seen, asked_at=None)
                if launch in self._asking:
                    continue
                if pulse.check(now, self.limits.stall) is StallVerdict.ASK:
                    self._pulses[launch] = pulse.asked(now)
                    self._ask(launch)
                elif now - (polled := self._polled.get(launch, 0.0)) >= self.limits.loads_poll or (
                    polled < pulse.last_token <= now - TICK
                ):
                    self._ask(launch)

    def _ask(self, launch: str) -> None:
        self._polled[launch] = asyncio.get_running_loop().time()
        task = self._asking[launch] = asyncio.create_task(self._one(launch))
        task.add_done_callback(lambda _: self._asking.pop(launch, None))

    async def _one(self, launch: str) -> None:
        value = await self._probe(launch, self.limits.probe)
        pulse = self._pulses.get(launch)
        if pulse is None:
            return
        now = asyncio.get_running_loop().time()
        seen = self.last.get(launch, pulse.last_token)
        if seen > pulse.last_token:
            pulse = replace(pulse, last_token=seen, asked_at=None)
        pulse, verdict = pulse.beat(value, now, self.limits.stall)
        self._pulses[launch] = pulse
        if verdict is StallVerdict.FROZEN:
            heartbeat = "did not answer" if value is None else "did not move"
            why = f"no token for {now - pulse.last_token:.1f} s and its heartbeat {heartbeat}"
            seconds = now - max(pulse.last_token, pulse.heartbeat_at)
            self._on_stall(launch, why, seconds, now - max(pulse.last_token, pulse.answered_at))
