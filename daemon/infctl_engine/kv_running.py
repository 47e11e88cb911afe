"""Tells the KV store which prompts belong to running requests, because a replay would need those."""

from __future__ import annotations

import time
from typing import Any

from infctl_engine.replay import Hooks, Original

PROTECT_EVERY = 5.0  # seconds: each time touches files of every running request
_KEYS_PER_PROMPT = 32

_due_at = 0.0


def _sample_keys(cache: Any, req: Any) -> list[str]:
    """Return the key of the prompt's last page, then evenly spaced earlier ones, in case its end is not stored."""
    if not getattr(req, "infctl_kv_keys", None):
        keys = [*cache.get_prefix_hash_values(req.last_node), *cache.tree_core.get_hash_values(req.last_node)]
        step = 1 + len(keys) // _KEYS_PER_PROMPT
        req.infctl_kv_keys = keys[::-step]
    return list(req.infctl_kv_keys)


def _protect_running(scheduler: Any) -> None:
    cache = scheduler.tree_cache
    backend: Any = cache.cache_controller.storage_backend if scheduler.enable_hicache_storage else None
    if hasattr(backend, "protect_prompts"):  # a user's own storage backend lacks it
        running = [req for req in scheduler.collect_inflight_reqs() if not (req.finished() or req.is_retracted)]
        backend.protect_prompts([_sample_keys(cache, req) for req in running if req.output_ids])


def _after_step(original: Original, scheduler: Any, *args: Any, **kwargs: Any) -> Any:
    global _due_at
    result = original(scheduler, *args, **kwargs)
    if time.monotonic() >= _due_at:
        _due_at = time.monotonic() + PROTECT_EVERY
        _protect_running(scheduler)
    return result


HOOKS: Hooks = {"managers.scheduler.Scheduler.process_batch_result": _after_step}
