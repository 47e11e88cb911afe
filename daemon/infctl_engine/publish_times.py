"""Measures how long after its prefill a prompt is in the KV store. SGLang publishes without naming the request."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterable
from typing import Any

from infctl_engine.replay import Hooks, Original

MAX_REQUESTS = 256  # gateways ask within seconds, so only the latest requests matter


class PublishTimes:
    """`seconds` has the newest requests whose last block was published, by request id."""

    def __init__(self) -> None:
        self.seconds: dict[str, float] = {}
        self._waiting: dict[str, tuple[str, float]] = {}  # by the key of the last block
        self._lock = threading.Lock()

    def prefilled(self, rid: str, last_key: str) -> None:
        with self._lock:
            self._waiting[last_key] = rid, time.monotonic()
            _trim(self._waiting)

    def published(self, keys: Iterable[str]) -> bool:
        """Return whether that completes a request's prompt. Only the thread that saves blocks may call it."""
        with self._lock:
            done = [self._waiting.pop(key) for key in keys if key in self._waiting]
        self.seconds |= {rid: round(time.monotonic() - since, 6) for rid, since in done}
        _trim(self.seconds)
        return bool(done)


def _trim(newest_last: dict[str, Any]) -> None:
    while len(newest_last) > MAX_REQUESTS:
        del newest_last[next(iter(newest_last))]


def _after_prefill(original: Original, scheduler: Any, req: Any, *args: Any, **kwargs: Any) -> Any:
    result = original(scheduler, req, *args, **kwargs)
    cache = scheduler.tree_cache
    backend: Any = cache.cache_controller.storage_backend if scheduler.enable_hicache_storage else None
    # A user's own storage backend has no `prefilled`, and a chunk before the last has no output.
    if hasattr(backend, "prefilled") and req.output_ids and (key := cache.get_last_hash_value(req.last_node)):
        backend.prefilled(req.rid, key)
    return result


HOOKS: Hooks = {"disaggregation.prefill.SchedulerDisaggregationPrefillMixin.checkpoint_disagg_prefill": _after_prefill}
