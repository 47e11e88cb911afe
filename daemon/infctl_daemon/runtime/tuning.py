"""Tunes the file limit and the garbage collector for a process with thousands of connections."""

import asyncio
import gc
import resource
import time
from collections.abc import Sized

MIN_COLLECT_SECONDS = 10.0  # an outage of that length leaves a few MiB
COLLECT_SHARE = 0.001  # of the time, so that the pauses stay out of any p99
MAX_STREAMS_TO_COLLECT = 200  # more would make the pause noticeable, and they allocate enough to trigger collections


def prepare() -> None:
    """Raise the open-file limit and make garbage collection rare.

    With thousands of streams a full collection pauses the process for seconds. Finished streams are freed by reference
    counting, and objects created at start-up are frozen.
    """
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    gc.collect()
    gc.freeze()
    gc.set_threshold(50_000, 5, 5)


async def collect_garbage(streams: Sized) -> None:
    """Free the requests that the tracebacks of their errors hold in cycles.

    The collector counts objects, not bytes, so a quiet gateway would otherwise keep their prompts for hours.
    """
    cpu_seconds = 0.0
    while True:
        await asyncio.sleep(max(MIN_COLLECT_SECONDS, cpu_seconds / COLLECT_SHARE))
        if len(streams) <= MAX_STREAMS_TO_COLLECT:
            began = time.thread_time()
            gc.collect()
            cpu_seconds = time.thread_time() - began
