"""Tunes the file limit and the garbage collector for a process with thousands of connections."""

from __future__ import annotations

import gc
import resource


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
