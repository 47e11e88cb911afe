"""Reads how fast this rank's scheduler prefills, so that the KV store is used only where loading is faster."""

from __future__ import annotations

from typing import Any

from infctl_engine.replay import Hooks, Original

_scheduler: Any = None


def _remember(original: Original, scheduler: Any, *args: Any, **kwargs: Any) -> Any:
    global _scheduler
    _scheduler = scheduler
    return original(scheduler, *args, **kwargs)


def measured() -> float:
    """Return the tokens per second of all prefills so far, or 0 if that is unknown."""
    microseconds = getattr(_scheduler, "total_prefill_busy_us", 0)
    return getattr(_scheduler, "total_prefill_uncached_tokens", 0) * 1e6 / microseconds if microseconds else 0.0


HOOKS: Hooks = {"managers.scheduler.Scheduler.init_load_inquirer": _remember}
