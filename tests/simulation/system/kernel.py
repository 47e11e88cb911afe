"""Processes and threads in virtual time.

Each thread is a greenlet, and runs until it waits. Time advances only when all of them wait. A frozen process runs
later, and a killed one runs nothing more, not even its `finally` blocks. A real process holds one simulation.
"""

import asyncio
import heapq
import itertools
import math
import random
import select
import signal
import sys
import traceback
from collections.abc import Callable, Iterable
from typing import Any, NoReturn

import greenlet

FIRST_PID = 5_000_000  # above Linux's highest, so that it cannot be mistaken for a real one
BOOT_SECONDS = 1000.0  # the monotonic clock at the start; code may take 0 for "never"
MIN_WAIT_SECONDS = 1e-6  # so that a loop around a tiny timeout ends
MAX_LATENCY_SECONDS = 0.0004  # of a message in a data centre; the seed draws each one, and so decides races
PROGRESS_SWITCHES = 2000  # about a second of CPU
_IGNORED_SIGNALS = (signal.SIGCHLD, signal.SIGURG, signal.SIGWINCH)

now = BOOT_SECONDS
switches = 0
current: Thread
processes: dict[int, Process] = {}  # also ended ones, whose greenlets would run again if they were collected
on_change: list[Callable[[Process], None]] = []
on_progress: list[Callable[[], None]] = []  # called after every PROGRESS_SWITCHES

_rng = random.Random()
_numbers = itertools.count()
_timers: list[tuple[float, int, Thread]] = []
_waiters: dict[int, Thread] = {}  # by descriptor
_real_epoll = select.epoll


class Deadlock(Exception):
    """All threads wait, and none has a timeout."""


class Process:
    """`state` is as in /proc, and `code` as in `subprocess`. Clocks and partitions go by `host`."""

    def __init__(self, argv: list[str], env: dict[bytes, bytes], parent: Process | None, host: str) -> None:
        self.pid = FIRST_PID + len(processes)
        self.argv = argv
        self.env = env
        self.parent = parent
        self.host = host
        self.session = parent.session if parent else self.pid
        self.started_at = now
        self.state = "S"
        self.code: int | None = None
        self.streams: list[Any] = []  # stdin, stdout and stderr
        self.handlers: dict[int, Callable[[], None]] = {}  # by signal
        self.globals: dict[str, Any] = {}  # its own values of module variables
        self.resources: dict[object, Callable[[], None]] = {}  # how to release what it has open
        self.on_exit: list[Callable[[], None]] = []
        self.threads: dict[Thread, None] = {}
        self.frozen_threads: list[Thread] = []  # whose wait has ended
        self._pending_signals: list[int] = []
        processes[self.pid] = self

    @property
    def is_alive(self) -> bool:
        return self.code is None

    def set_state(self, state: str) -> None:
        self.state = state
        for callback in on_change:
            callback(self)

    def send_signal(self, number: int) -> None:
        if not self.is_alive or not number:
            return
        if self.state == "D":
            self._pending_signals.append(number)
        elif number == signal.SIGSTOP:
            self.set_state("T")
            if self is current.process:
                sleep(0)
        elif number == signal.SIGCONT:
            self._thaw()
        elif self.state == "T" and number != signal.SIGKILL:
            self._pending_signals.append(number)
        elif number in self.handlers:
            Thread(self, self.handlers[number])
        elif number not in _IGNORED_SIGNALS:
            self.exit(-number)

    def block(self, seconds: float) -> None:
        """Hang in the kernel, where even SIGKILL has to wait."""
        self.set_state("D")
        Thread(processes[FIRST_PID], self._thaw, seconds)

    def _thaw(self) -> None:
        self.set_state("S")
        while self.frozen_threads:
            self.frozen_threads.pop(0).wake()
        while self._pending_signals:
            self.send_signal(self._pending_signals.pop(0))

    def release(self) -> None:
        """End all threads and close everything, as an exit and an exec do."""
        for thread in self.threads:
            thread.is_killed = True
        self.handlers.clear()
        self.globals.clear()
        while self.resources:
            self.resources.popitem()[1]()

    def exit(self, code: int) -> None:
        if not self.is_alive:
            return
        self.code = code
        self.release()
        self.set_state("Z")
        for process in processes.values():
            if process.state == "Z" and not process.parent.is_alive:
                process.set_state("X")  # init reaps orphans
        for callback in self.on_exit:
            callback()
        if self is current.process:
            halt()


class Thread:
    """Starts `body` after `delay`. Without a body, it stands for the caller."""

    def __init__(self, process: Process, body: Callable[[], object] | None, delay: float = 0.0) -> None:
        self.process = process
        self.number = next(_numbers)
        self.is_killed = False
        self.due_at = math.inf
        self.timer = -1
        self._body = body
        self.greenlet = greenlet.greenlet(self._run, _scheduler) if body else greenlet.getcurrent()
        process.threads[self] = None
        if body:
            self.wake(delay)

    def _run(self) -> None:
        asyncio._set_running_loop(None)
        try:
            self._body()
        except BaseException:
            traceback.print_exc()
        del self.process.threads[self]

    def wake(self, delay: float = 0.0) -> None:
        """End its wait after `delay`, unless it ends sooner anyway."""
        if now + delay < self.due_at:
            self.due_at = now + delay
            self.timer = next(_numbers)
            heapq.heappush(_timers, (self.due_at, self.timer, self))


def wait(timeout: float | None = None, descriptors: Iterable[tuple[int, int]] = ()) -> None:
    """Wait for the timeout, a `wake`, or a descriptor with its epoll events. The caller must check which it was."""
    thread = current
    for fd, events in descriptors:
        _waiters[fd] = thread
        try:
            _epoll.modify(fd, events | select.EPOLLONESHOT)
        except FileNotFoundError:
            _epoll.register(fd, events | select.EPOLLONESHOT)
    if timeout is not None:
        thread.wake(max(timeout, MIN_WAIT_SECONDS))
    loop = asyncio._get_running_loop()
    task = loop and asyncio.tasks._swap_current_task(loop, None)  # a real thread has only one
    hooks = sys.get_asyncgen_hooks()
    try:
        _scheduler.switch()
    finally:
        asyncio._set_running_loop(loop)
        if task:
            asyncio.tasks._swap_current_task(loop, task)
        sys.set_asyncgen_hooks(*hooks)
        for fd, _ in descriptors:
            _waiters.pop(fd, None)


def wait_until(
    condition: Callable[[], Any], timeout: float | None = None, descriptors: Iterable[tuple[int, int]] = ()
) -> Any:
    """Return the condition's first true result, or its last one after the timeout."""
    deadline = math.inf if timeout is None else now + timeout
    while not (result := condition()) and now < deadline:
        wait(None if timeout is None else deadline - now, descriptors)
    return result


def sleep(seconds: float) -> None:
    wait_until(bool, max(seconds, MIN_WAIT_SECONDS))


def halt() -> NoReturn:
    """Leave a thread that has been killed."""
    while True:
        wait()


def _schedule(main: Thread) -> NoReturn:
    global current, now, switches
    while True:
        if ready := _epoll.poll(0, 256):
            threads = [_waiters[fd] for fd, _ in ready if fd in _waiters]
            for thread in sorted(threads, key=lambda thread: thread.number):
                thread.wake(_rng.random() * MAX_LATENCY_SECONDS)
        while _timers:
            due_at, timer, thread = heapq.heappop(_timers)
            if timer != thread.timer or thread.is_killed:
                continue
            thread.due_at = math.inf
            if thread.process.state not in ("T", "D"):
                break
            thread.process.frozen_threads.append(thread)
        else:
            current = main
            main.greenlet.throw(Deadlock())
            continue
        now = due_at
        switches += 1
        if switches % PROGRESS_SWITCHES == 0:
            for callback in on_progress:
                callback()
        current = thread
        thread.greenlet.switch()


def boot(seed: int, env: dict[bytes, bytes]) -> Process:
    """Make the caller the first process."""
    global current, _epoll, _scheduler
    _rng.seed(seed)
    _epoll = _real_epoll()
    main = current = Thread(Process(["test"], env, None, "test"), None)
    _scheduler = greenlet.greenlet(lambda: _schedule(main))
    return main.process
