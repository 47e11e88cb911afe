"""Adapts SGLang's hierarchical cache to the KV store: its page size, long loads, and writes that have failed."""

from __future__ import annotations

from typing import Any

from infctl_engine.replay import Hooks, Original

PAGE_TOKENS = 64  # a block is a file, and one for each token would take longer to read than to compute


def _choose_page_size(original: Original, settings: Any) -> Any:
    """Replace only SGLang's last resort. Neither the user, the model nor a kernel has asked for a size by then."""
    chosen = original(settings)
    has_store = "infctl_engine" in (settings.hicache_storage_backend_extra_config or "")
    must_be_unpaged = settings.uses_mamba_radix_cache and settings.mamba_radix_cache_strategy == "no_buffer"
    has_draft_tree = (settings.speculative_eagle_topk or 1) > 1  # most attention kernels cannot page it
    if chosen == {"page_size": 1} and has_store and not must_be_unpaged and not has_draft_tree:
        return {"page_size": PAGE_TOKENS}
    return chosen


def _has_our_store(cache: Any) -> bool:
    return bool(cache.enable_storage and getattr(cache.cache_controller.storage_backend, "fills_gaps", False))


def _load_what_fits(
    original: Original,
    cache: Any,
    request: Any,
    last_host_node_id: Any,
    new_input_tokens: Any,
    *args: Any,
    **kwargs: Any,
) -> Any:
    """SGLang would load nothing of a prefix that is longer than its buffer. The next slice loads the next part."""
    if _has_our_store(cache) and cache.buffer_pipeline is not None:
        new_input_tokens = new_input_tokens[: cache.cache_controller.prefetch_capacity_limit]
    return original(cache, request, last_host_node_id, new_input_tokens, *args, **kwargs)


def _forget_prefix(original: Original, pipeline: Any, operation_id: Any, written_pages: Any = None) -> Any:
    """With a buffer, SGLang never writes again what it believes to be stored, although a sweep may have deleted it.

    So the backend refuses blocks whose parent is missing, and the conversation's next write then brings its prefix
    along. All ranks have the same `written_pages`.
    """
    cache = pipeline._cache  # noqa: SLF001
    if written_pages == 0 and _has_our_store(cache) and (write := pipeline.ongoing_backup.get(operation_id)):
        for pool in cache.host_pool_group.entry_map:
            cache.storage_existence_cache.pool(pool).invalidate_beyond(write.intent.snapshot.prefix_keys or (), 0)
    return original(pipeline, operation_id, written_pages)


def _forget_unread_blocks(
    original: Original, cache: Any, request: Any, operation: Any, hash_value: Any, *args: Any, **kwargs: Any
) -> Any:
    """A load ends at a damaged block, which is deleted. Only for hybrid models would SGLang write it again."""
    if _has_our_store(cache) and cache.buffer_pipeline is not None and not operation.deadline_expired:
        loaded_pages = operation.completed_tokens // cache.page_size  # the ranks have agreed on it
        for pool in cache.host_pool_group.entry_map:
            cache.storage_existence_cache.pool(pool).invalidate_beyond(hash_value, loaded_pages)
    return original(cache, request, operation, hash_value, *args, **kwargs)


def _write_ancestors_again(original: Original, cache: Any, node_id: Any) -> Any:
    """With a host tier, SGLang offers each node to the store once, and a lookup ends at the first missing block.

    So a new node brings along its ancestors at the distances 1, 2, 4 and so on; the store skips what it has. All ranks
    must make the same calls, which is why this does not depend on whether a write has failed.
    """
    ancestors = []
    if _has_our_store(cache):
        ancestor = node_id
        distance = 1
        while (ancestor := cache.tree_core.get_parent_node_id(ancestor)) is not None and not cache.is_root(ancestor):
            if distance.bit_count() == 1:
                ancestors.append(ancestor)
            distance += 1
    for ancestor in reversed(ancestors):
        original(cache, ancestor)
    return original(cache, node_id)


HOOKS: Hooks = {
    "arg_groups.overrides._page_size_default": _choose_page_size,
    "mem_cache.buffer_mode.pipeline.BufferModePipeline.finish_storage_write_ack": _forget_prefix,
    "mem_cache.unified_radix_cache.UnifiedRadixCache._check_hybrid_prefetch_result": _forget_unread_blocks,
    "mem_cache.unified_radix_cache.UnifiedRadixCache.prefetch_from_storage": _load_what_fits,
    "mem_cache.unified_radix_cache.UnifiedRadixCache.write_backup_storage": _write_ancestors_again,
}
