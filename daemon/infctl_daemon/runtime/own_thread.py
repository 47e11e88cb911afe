"""Runs a call that may hang on a mount, without holding the shared thread pool or the process's exit."""

import asyncio
import contextlib
import threading
from collections.abc import Callable
from concurrent.futures import Future


def start_probe[T](probe: Callable[[], T | None], without_thread: T | None = None) -> asyncio.Future[T | None]:
    """The result is None if the probe cannot read something, and `without_thread` if no thread can be started."""
    future: Future[T | None] = Future()

    def run() -> None:
        result = None
        try:
            with contextlib.suppress(OSError, ValueError):
                result = probe()
        finally:
            future.set_result(result)

    try:
        threading.Thread(target=run, name="host-check", daemon=True).start()
    except RuntimeError:
        future.set_result(without_thread)
    return asyncio.wrap_future(future)
