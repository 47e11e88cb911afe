"""`threading` and thread pools on the kernel's threads. Events, futures and queues all wait on these locks."""

import threading
from concurrent.futures import Future, ThreadPoolExecutor

from tests.simulation.system import kernel


class Lock:
    def __init__(self) -> None:
        self._is_locked = False
        self._waiters: list[kernel.Thread] = []

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        if self._is_locked and blocking:
            self._waiters.append(kernel.current)
            kernel.wait_until(lambda: not self._is_locked, None if timeout < 0 else timeout)
            self._waiters.remove(kernel.current)
        was_free = not self._is_locked
        self._is_locked = True
        return was_free

    def release(self, *_) -> None:
        self._is_locked = False
        for thread in self._waiters:
            thread.wake()

    def locked(self) -> bool:
        return self._is_locked

    __enter__ = acquire
    __exit__ = release


def _start(thread: threading.Thread) -> None:
    def run() -> None:
        try:
            thread.run()
        finally:
            thread.ended.set()

    thread.ended = threading.Event()
    kernel.Thread(kernel.current.process, run)


def _submit(_pool: ThreadPoolExecutor, function, /, *arguments, **options) -> Future:
    """Jobs start in order. They take no time, so the pool's size does not matter."""
    future = Future()

    def run() -> None:
        if future.set_running_or_notify_cancel():
            try:
                future.set_result(function(*arguments, **options))
            except BaseException as error:
                future.set_exception(error)

    kernel.Thread(kernel.current.process, run)
    return future


def install() -> None:
    threading.Lock = threading._allocate_lock = Lock
    threading.Thread.start = _start
    threading.Thread.join = lambda thread, timeout=None: thread.ended.wait(timeout)
    threading.Thread.is_alive = lambda thread: hasattr(thread, "ended") and not thread.ended.is_set()
    ThreadPoolExecutor.submit = _submit
