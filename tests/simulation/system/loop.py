"""asyncio's own event loop, one for each process, which waits in virtual time."""

import asyncio
import heapq
import itertools
import math
import os
import select
import selectors
import socketserver
import subprocess
from asyncio import unix_events

import uvloop

from tests.simulation.system import kernel
from tests.simulation.system.network import Epoll

BUSY_TURNS = 1000  # without a wait, after which a loop is taken to spin
SPIN_SECONDS = 0.01  # what so many turns take
TIMER_SLACK_SECONDS = 0.001  # epoll rounds a timeout up to this
MAX_EVENTS = 1024  # in a turn, as in libuv

tick_seconds = 0.0  # if set, a loop wakes for its timers only at multiples of this, which saves CPU
_numbers = itertools.count()


def _round_up(when: float) -> float:
    return when + -when % tick_seconds if tick_seconds and when < math.inf else when


class Selector(selectors.EpollSelector):
    _selector_cls = Epoll


class Task(asyncio.Task):
    """Hashed by number and not by address, so that a set of tasks has the same order in each run."""

    def __init__(self, coroutine, **options):
        self._number = next(_numbers)
        super().__init__(coroutine, **options)

    def __hash__(self):
        return self._number


class Loop(asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        self._thread = kernel.current
        self._timers: list[tuple[float, int, asyncio.TimerHandle]] = []
        self._busy_turns = 0
        super().__init__(Selector())
        self.set_task_factory(lambda loop, coroutine, **options: Task(coroutine, loop=loop, **options))

    get_debug = staticmethod(bool)  # False, without a call into Python

    def call_soon(self, callback, *arguments, context=None) -> asyncio.Handle:
        handle = asyncio.Handle(callback, arguments, self, context)
        self._ready.append(handle)
        return handle

    def call_at(self, when, callback, *arguments, context=None) -> asyncio.TimerHandle:
        timer = asyncio.TimerHandle(when, callback, arguments, self, context)
        heapq.heappush(self._timers, (when, next(_numbers), timer))
        return timer

    def _run_once(self) -> None:
        """One turn as in asyncio, which is most of what a simulation does, without its checks."""
        ready = self._ready
        timers = self._timers
        while timers and timers[0][2]._cancelled:
            heapq.heappop(timers)
        if ready or self._stopping:
            self._busy_turns += 1
            timeout = 0 if self._busy_turns % BUSY_TURNS else SPIN_SECONDS
        else:
            self._busy_turns = 0
            timeout = max(_round_up(timers[0][0]) - kernel.now, 0) + TIMER_SLACK_SECONDS if timers else -1
        for fd, events in self._selector._selector.poll(timeout, MAX_EVENTS):
            reader, writer = self._selector._fd_to_key[fd].data
            if reader and events & ~select.EPOLLOUT:
                ready.append(reader)
            if writer and events & ~select.EPOLLIN:
                ready.append(writer)
        while timers and timers[0][0] <= kernel.now:
            ready.append(heapq.heappop(timers)[2])
        for _ in range(len(ready)):
            handle = ready.popleft()
            if not handle._cancelled:
                handle._run()

    def time(self) -> float:
        return kernel.now

    def _write_to_self(self) -> None:
        if self._thread is not kernel.current:
            self._thread.wake()

    def add_signal_handler(self, number, callback, *arguments) -> None:
        self._thread.process.handlers[number] = lambda: self._notify(callback, *arguments)

    def remove_signal_handler(self, number) -> bool:
        return self._thread.process.handlers.pop(number, None) is not None

    def _notify(self, callback, *arguments) -> None:
        if not self.is_closed():
            self.call_soon_threadsafe(callback, *arguments)

    async def _make_subprocess_transport(self, protocol, *arguments, **options):
        started = self.create_future()
        transport = unix_events._UnixSubprocessTransport(self, protocol, *arguments, waiter=started, **options)
        child = kernel.processes[transport.get_pid()]

        def reap() -> None:
            if child.state == "Z":
                os.waitpid(child.pid, 0)
            transport._process_exited(child.code)

        child.on_exit.append(lambda: self._notify(reap))
        await started
        return transport


def install() -> None:
    unix_events._UnixDefaultEventLoopPolicy._loop_factory = uvloop.new_event_loop = Loop
    uvloop.run = asyncio.run
    selectors.DefaultSelector = subprocess._PopenSelector = socketserver._ServerSelector = Selector
