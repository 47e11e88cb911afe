"""Supervises the NVML child and delivers its output as events. The event loop never waits for the driver.

Invariants: a missed deadline is reported before the child gets one SIGKILL; beside a child that does not die, at most
one more is started; restarts back off until a good sample arrives. An error that the child reports counts as a sample;
silence, invalid output and an unexpected exit do not.
"""

import asyncio
import math
import os
import sys
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress

from infctl.domain.gpu.events import DriverSilent, GpuEvent, MonitorChanged, SampleTaken
from infctl.domain.gpu.sample import NodeSample
from infctl_daemon.gpu.nvml.process import NvmlProcess, child_env
from infctl_daemon.gpu.nvml.protocol import (
    BadLine,
    EventLine,
    EventsLine,
    InitLine,
    SampleLine,
    decode,
    quiet_line,
    sample_request_line,
)
from infctl_daemon.runtime.log import Logger

MAX_CHILDREN = 2  # including stuck ones
KILL_WAIT = 3.0  # seconds after SIGKILL until a child counts as stuck
EXIT_WAIT = 1.0
BACKOFF_MIN = 1.0
BACKOFF_MAX = 60.0
MAX_PAUSE = 3600.0


class NvmlMonitor:
    """`notify` is called in the loop. Deadlines and intervals are seconds."""

    def __init__(
        self,
        notify: Callable[[GpuEvent], None],
        log: Logger,
        *,
        library: str = "",
        interval: float = 5.0,
        init_deadline: float = 30.0,  # without persistence mode, NVML first initialises every GPU
        sample_deadline: float = 10.0,  # two default polls; a driver that needs longer is probably hung
        python: str = sys.executable,
        env: Mapping[str, str] | None = None,
    ) -> None:
        self._notify = notify
        self._log = log
        self._argv = [python, "-P", "-m", "infctl_daemon.gpu.nvml_child", "--interval", str(interval)]
        self._argv += ["--library", library] if library else []
        self._env = child_env(os.environ) | dict(env or {})
        self._interval = interval
        self._init_deadline = init_deadline
        self._sample_deadline = sample_deadline
        self.last: NodeSample | None = None
        self.restarts = 0
        self._last_at = -math.inf
        self._up: bool | None = None
        self._child: NvmlProcess | None = None
        self._stuck_children: list[NvmlProcess] = []
        self._child_done: asyncio.Future[None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._phase = ""
        self._backoff = BACKOFF_MIN
        self._exit_expected = False  # the child has reported the error that it will exit for
        self._requests_sent = self._requests_answered = 0
        self._queued_pcis: set[str] | None = None
        self._paused_until = 0.0
        self._wake = asyncio.Event()
        self._idle = asyncio.Event()  # there is no child
        self._idle.set()
        self._last_logged: dict[str, str] = {}

    @property
    def pid(self) -> int:
        """The child's pid, or 0."""
        return self._child.ident.pid if self._child else 0

    def age(self, now: float | None = None) -> float:
        """Return the monotonic seconds since the last sample; infinite before the first."""
        return (time.monotonic() if now is None else now) - self._last_at

    def request_sample(self, pcis: Iterable[str] = ()) -> None:
        """Request a sample now. The named GPUs are read in full, even during a quiet period.

        Never waits. A request made while another is pending is sent after it.
        """
        if self._child is None or self._requests_sent > self._requests_answered:
            self._queued_pcis = (self._queued_pcis or set()) | set(pcis)
        elif self._child.send(sample_request_line(pcis)):
            self._requests_sent += 1
            if self._phase == "sample":
                self._arm("sample", self._sample_deadline, sooner=True)

    def quiet(self, pci: str, seconds: float) -> None:
        """Skip one GPU for `seconds`, because polling it can hang after some faults."""
        if self._child is not None:
            self._child.send(quiet_line(pci, seconds))

    def pause(self, seconds: float) -> None:
        """Stop the child for `seconds` (0 resumes), because an open GPU cannot be reset."""
        self._paused_until = time.monotonic() + min(seconds, MAX_PAUSE) if seconds > 0 else 0.0
        self._wake.set()
        if seconds > 0 and self._child is not None:
            self._mark_down(f"paused for {seconds:.0f} s")
            self._finish()

    async def release_gpus(self, seconds: float) -> None:
        """Pause, and wait until the child has exited or is found to be stuck."""
        self.pause(seconds)
        with suppress(TimeoutError):
            async with asyncio.timeout(KILL_WAIT + 2 * EXIT_WAIT):
                await self._idle.wait()

    async def run(self) -> None:
        """Keep a child running until cancelled."""
        try:
            while True:
                await self._run_child()
                self.restarts += 1
                wait = self._backoff
                self._backoff = min(wait * 2, BACKOFF_MAX)
                await asyncio.sleep(wait)
                await self._wait_for_slot()
        finally:
            for child in self._stuck_children:
                child.forget()
            self._stuck_children.clear()

    async def _wait_for_slot(self) -> None:
        """Wait until another child may be started."""
        while True:
            self._stuck_children = [child for child in self._stuck_children if not child.gone]
            pause_left = self._paused_until - time.monotonic()
            if len(self._stuck_children) < MAX_CHILDREN and pause_left <= 0:
                return
            self._wake.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(pause_left if pause_left > 0 else BACKOFF_MAX):
                    await self._wake.wait()

    async def _run_child(self) -> None:
        self._child_done = asyncio.get_running_loop().create_future()
        self._requests_sent = self._requests_answered = 0
        self._exit_expected = False
        try:
            self._child = NvmlProcess(
                self._argv,
                self._env,
                on_line=self._on_line,
                on_end=self._on_exit,
                on_protocol_error=self._on_protocol_error,
            )
        except OSError as error:
            self._mark_down(f"the NVML child cannot be started: {error}")
            return
        child = self._child
        self._idle.clear()
        self._arm("init", self._init_deadline)
        try:
            await self._child_done
            child.kill()
            if not await child.ended(KILL_WAIT):
                self._log_change("undying", "an NVML child survived SIGKILL", where=child.where())
                self._stuck_children.append(child)
        finally:
            self._disarm()
            self._child = None
            child.kill()
            if not child.gone and child not in self._stuck_children and not await child.ended(EXIT_WAIT):
                child.forget()
            child.leave()
            self._idle.set()

    def _on_line(self, raw: bytes) -> None:
        if self._child_done is None or self._child_done.done():
            return
        try:
            line = decode(raw)
        except BadLine as bad:
            self._on_protocol_error(str(bad))
            return
        match line:
            case InitLine(error=0):
                self._arm("sample", self._sample_deadline)
            case InitLine(error, text):
                self._publish_sample(NodeSample(time.time(), error=error, error_text=text))
            case SampleLine(sample, asks):
                self._on_sample(sample, asks)
            case EventLine(event):
                self._notify(event)
            case EventsLine(_, why):
                self._log_change("events", why or "NVML events are available again")

    def _on_sample(self, sample: NodeSample, asks: int) -> None:
        self._requests_answered = min(asks, self._requests_sent)
        if sample.error == 0:
            self._backoff = BACKOFF_MIN
        all_answered = self._requests_answered == self._requests_sent
        until_next = max(self._interval - sample.took_ms / 1e3, 0.0) if all_answered else 0.0
        self._arm("sample", until_next + self._sample_deadline)
        if self._queued_pcis is not None and all_answered:
            pcis = self._queued_pcis
            self._queued_pcis = None
            self.request_sample(pcis)
        self._publish_sample(sample)

    def _publish_sample(self, sample: NodeSample) -> None:
        self.last = sample
        self._last_at = time.monotonic()
        self._exit_expected = bool(sample.error)
        self._log_change("error", f"NVML: {sample.error_text}" if sample.error else "", code=sample.error)
        self._log_change("silent", "")
        self._log_change("down", "")
        if self._up is not True:
            self._up = True
            self._notify(MonitorChanged(True))
        self._notify(SampleTaken(sample))

    def _arm(self, phase: str, seconds: float, *, sooner: bool = False) -> None:
        """Set the deadline for `phase`. With `sooner`, keep an earlier deadline."""
        loop = asyncio.get_running_loop()
        if sooner and self._timer is not None and self._timer.when() <= loop.time() + seconds:
            return
        self._disarm()
        self._phase = phase
        self._timer = loop.call_later(seconds, self._on_deadline, phase)

    def _disarm(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None
        self._phase = ""

    def _on_deadline(self, phase: str) -> None:
        self._disarm()
        if self._child is None:
            return
        deadline = self._init_deadline if phase == "init" else self._sample_deadline
        where = self._child.where()
        self._up = False
        self._log_change("silent", f"the driver is not responding ({phase})", where=where)
        self._notify(DriverSilent(phase, deadline, where))
        self._finish()

    def _on_protocol_error(self, why: str) -> None:
        if self._child_done is not None and not self._child_done.done():
            self._mark_down(f"invalid output from the NVML child: {why}")
            self._finish()

    def _on_exit(self, exit_status: str) -> None:
        self._wake.set()
        child = self._child
        child_done = self._child_done
        if child is None or child_done is None or child_done.done() or not child.gone:
            return
        if not self._exit_expected:
            stderr_note = f": {child.stderr_tail[-300:]}" if child.stderr_tail else ""
            self._mark_down(f"the NVML child exited: {exit_status}{stderr_note}")
        self._finish()

    def _finish(self) -> None:
        self._disarm()
        if self._child_done is not None and not self._child_done.done():
            self._child_done.set_result(None)

    def _mark_down(self, why: str) -> None:
        self._log_change("down", why)
        if self._up is not False:
            self._up = False
            self._notify(MonitorChanged(False, why))

    def _log_change(self, topic: str, message: str, **fields: object) -> None:
        """Log the message if it changed for this topic."""
        if self._last_logged.get(topic, "") != message:
            self._last_logged[topic] = message
            self._log.warning(message or "NVML is responding again", topic=f"nvml-{topic}", **fields)
