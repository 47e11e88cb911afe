"""Runs `infctl` commands for the dashboard and collects their output. They outlive their dialog."""

import asyncio
import contextlib
import os
import signal
import sys
from asyncio.subprocess import DEVNULL, PIPE, STDOUT, Process
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

MAX_OUTPUT_LINES = 200  # output lines per job
MAX_JOBS = 16  # jobs remembered
STOP_GRACE_SECONDS = 2.0


@dataclass(slots=True)
class Job:
    """One command. `code` is None while it runs."""

    arguments: tuple[str, ...]
    lines: deque[str] = field(default_factory=lambda: deque(maxlen=MAX_OUTPUT_LINES))
    code: int | None = None


class Jobs:
    """Starts jobs and calls `on_output` whenever one prints a line or exits."""

    def __init__(self, on_output: Callable[[Job], None]) -> None:
        self.all: deque[Job] = deque()
        self._on_output = on_output
        self._tasks: dict[asyncio.Task[None], Process | None] = {}

    @property
    def running(self) -> list[Job]:
        return [job for job in self.all if job.code is None]

    def start(self, arguments: tuple[str, ...]) -> Job:
        job = Job(arguments)
        self.all.append(job)
        while len(self.all) > MAX_JOBS and self.all[0].code is not None:
            self.all.popleft()
        task = asyncio.create_task(self._run(job), name=f"infctl {arguments[0]}")
        self._tasks[task] = None
        task.add_done_callback(lambda done: self._tasks.pop(done, None))
        return job

    async def close(self) -> None:
        """Terminate all jobs. Intents that they already wrote to etcd are still carried out."""
        tasks = list(self._tasks)
        for process in filter(None, self._tasks.values()):
            with contextlib.suppress(ProcessLookupError):
                process.send_signal(signal.SIGTERM)
        if tasks:
            _, slow = await asyncio.wait(tasks, timeout=STOP_GRACE_SECONDS)
            for task in slow:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _run(self, job: Job) -> None:
        command = (sys.executable, "-m", "infctl.cli.entry", *job.arguments)
        process = await asyncio.create_subprocess_exec(
            *command, stdin=DEVNULL, stdout=PIPE, stderr=STDOUT, env={**os.environ, "PYTHONUNBUFFERED": "1"}
        )
        task = asyncio.current_task()
        assert task is not None and process.stdout is not None
        self._tasks[task] = process
        try:
            async for raw in process.stdout:
                job.lines.append(raw.decode(errors="replace").rstrip("\n"))
                self._on_output(job)
            job.code = await process.wait()
        finally:
            if process.returncode is None:
                process.kill()
                await process.wait()
            if job.code is None:
                job.code = process.returncode
        self._on_output(job)
