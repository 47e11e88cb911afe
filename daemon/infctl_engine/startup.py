"""Shortens an engine's start, and keeps the launch gate, which asks for no key, on loopback."""

from __future__ import annotations

import contextlib
import os
import sys
from typing import Any

from infctl_engine.replay import Hooks, Original, log

GATE_HOST = "127.0.0.1"
GATE_POLL_SECONDS = 0.1  # SGLang's is 1 s


def keep_precompiled_headers() -> None:
    """Link Inductor's default folder to SGLang's cache.

    Inductor puts its precompiled C++ headers into TMPDIR whatever its cache folder is, and each launch has a new one.
    """
    try:
        from torch._inductor.runtime.cache_dir_utils import cache_dir, default_cache_dir

        with contextlib.suppress(FileExistsError):  # another process of the launch was first
            os.symlink(cache_dir(), default_cache_dir())
    except Exception:
        log.exception("infctl: cannot keep Inductor's precompiled headers")


def prepare_gate(original: Original, server: Any) -> None:
    original(server)
    vars(sys.modules[type(server).__module__])["POLL_INTERVAL_SECONDS"] = GATE_POLL_SECONDS
    if os.environ.get("SGLANG_USE_CPU_ENGINE") == "1":
        _warm_up_compiler()


def _warm_up_compiler() -> None:
    """A process's first compile for the CPU takes many seconds, even of cached code. A standby has the time."""
    try:
        import torch

        torch.compile(lambda tensor: tensor + 1)(torch.zeros(64))
    except Exception:
        log.exception("infctl: cannot warm up the compiler")


def serve_gate(original: Original, server: Any, **address: Any) -> None:
    original(server, **{**address, "host": GATE_HOST})


HOOKS: Hooks = {
    "distributed.gated_launch._GatedLaunchServer.__init__": prepare_gate,
    "distributed.gated_launch._GatedLaunchServer.serve": serve_gate,
}
