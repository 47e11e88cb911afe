"""Measures what this rank's prefill costs, so that the KV store is used only where loading is faster."""

from __future__ import annotations

from typing import Any

from infctl_engine.cost_curve import CostCurve
from infctl_engine.replay import Hooks, Original

MIN_STEP_TOKENS = 256  # below this, the fixed cost of a step dominates

curve = CostCurve()


def _measure_step(original: Original, scheduler: Any, batch: Any, *args: Any, **kwargs: Any) -> Any:
    busy_us = scheduler.total_prefill_busy_us
    result = original(scheduler, batch, *args, **kwargs)
    step_us = scheduler.total_prefill_busy_us - busy_us
    if step_us and (tokens := sum(batch.extend_lens)) >= MIN_STEP_TOKENS:
        spans = zip(batch.prefix_lens, batch.extend_lens, strict=True)
        depth = sum(length * (start + length / 2) for start, length in spans) / tokens
        curve.add(tokens, depth, step_us / 1e6)
    return result


HOOKS: Hooks = {"managers.scheduler.Scheduler._record_step_counters": _measure_step}
