"""The KV store as a storage backend of SGLang's hierarchical cache, which loads this module by name.

SGLang decides what to save and load, and moves pages between the GPU and host memory. This maps its pages to blocks.
"""

from __future__ import annotations

from array import array
from typing import Any

import torch
from sglang.srt.mem_cache.hicache_storage import HiCacheStorage, PoolHitPolicy, PoolTransferResult, l3_page_span
from sglang.srt.mem_cache.pool_host.mha import MHATokenToKVPoolHost
from sglang.srt.mem_cache.utils import get_hash_str
from sglang.srt.runtime_context import get_memory

from infctl_engine import prefill_cost
from infctl_engine.kv_tier import Settings, Tier

_KV = "kv"


class Backend(HiCacheStorage):  # type: ignore[misc]
    """Hybrid models have further pools beside the KV, which SGLang passes to the `v2` methods."""

    rank_keyed_mha_drafts = True
    fills_gaps = True  # tells `kv_setup` that the backend is ours

    def __init__(self, config: Any, options: Any = None) -> None:
        self._config = config
        self.registered_pools: dict[str, Any] = {}
        first = not (config.tp_rank or config.pp_rank or config.attn_cp_rank)
        writers = config.pp_size * (1 if config.is_rank_replicated else config.tp_size)
        self._tier = Tier(Settings(**config.extra_config["infctl"]), prefill_cost.curve, first=first, writers=writers)
        get_hash_str(array("q", [0]))  # its first use compiles C++, which would stall the first long prompt

    def on_host_pools_registered(self) -> None:
        """Report a layout without flat pages, such as MXFP8 or K and V of unequal size."""
        try:
            for pool in (self.mem_pool_host, *self.registered_pools.values()):
                pool.get_dummy_flat_data_page()
        except Exception as error:
            self._tier.report_unsupported(str(error))

    def _find_writer(self, pool: str) -> int | str:
        """Return the rank whose blocks this rank reads. It must agree with SGLang's `should_backup`."""
        is_mha = isinstance(self.registered_pools.get(pool), MHATokenToKVPoolHost)
        is_sharded = pool == "mamba" or (pool in ("draft", "draft_swa") and is_mha)
        if is_sharded or not self._config.is_rank_replicated:
            return int(self._config.tp_rank)
        return 0 if pool.startswith("draft") else "all"  # both mean rank 0, and stored keys have both

    def _keys(self, pool: str, keys: list[str]) -> list[str]:
        """Add what the daemon's identity cannot know: this rank's share, and the format that the engine chose."""
        config = self._config
        host = self.mem_pool_host
        rank = self._find_writer(pool)
        shard = (
            rank,
            config.tp_size,
            config.pp_rank,
            config.pp_size,
            config.attn_cp_rank,
            config.attn_cp_size,
            config.dcp_rank,
            config.dcp_size,
        )
        form = config.model_name, getattr(host, "layout", ""), host.page_size  # the name includes the KV's dtype
        return [f"{pool} {shard} {form} {key}" for key in keys]

    def _load(self, name: str, pool: Any, keys: list[str], indices: Any, info: Any) -> list[bool]:
        span = l3_page_span(pool)
        dummy_page = pool.get_dummy_flat_data_page()

        def copy_page(index: int, data: memoryview) -> None:
            page = torch.frombuffer(data, dtype=dummy_page.dtype) if data.nbytes else dummy_page
            pool.set_from_flat_data_page(int(indices[index * span]), page)

        tokens = span if name == _KV else 0  # so that other pools do not count them again
        depth = tokens * len(info.prefix_keys or ()) if info else 0
        loaded = self._tier.load(self._keys(name, keys), dummy_page.nbytes, tokens, copy_page, depth)
        return [index < loaded for index in range(len(keys))]

    def _save(self, name: str, pool: Any, keys: list[str], indices: Any, info: Any) -> list[bool]:
        span = l3_page_span(pool)

        def data(index: int) -> memoryview:
            return memoryview(pool.get_data_page(int(indices[index * span])).contiguous().view(torch.uint8).numpy())

        parent_keys = self._keys(name, info.prefix_keys[-1:]) if info and info.prefix_keys else []
        tokens = span if name == _KV else 0
        needs_parent = name == _KV and get_memory().hicache_host_memory_mode == "buffer_only"  # see `kv_setup`
        parent = next(iter(parent_keys), None)
        saved = self._tier.save(self._keys(name, keys), parent, tokens, data, needs_parent=needs_parent)
        return [index < saved for index in range(len(keys))]

    def prefilled(self, rid: str, last_key: str) -> None:
        """Start timing the publishing of a prompt. The plugin calls this, not SGLang."""
        self._tier.times.prefilled(rid, *self._keys(_KV, [last_key]))

    def protect_prompts(self, prompts: list[list[str]]) -> None:
        """Have these prompts evicted last, in every pool. The plugin calls this, not SGLang."""
        pools = {_KV, *self.registered_pools}
        self._tier.protect(self._keys(pool, keys) for keys in prompts for pool in pools)

    def batch_exists(self, keys: list[str], extra_info: Any = None) -> int:
        return sum(self._tier.present(self._keys(_KV, keys)))

    def batch_get_v1(self, keys: list[str], host_indices: Any, extra_info: Any = None) -> list[bool]:
        return self._load(_KV, self.mem_pool_host, keys, host_indices, extra_info)

    def batch_set_v1(self, keys: list[str], host_indices: Any, extra_info: Any = None) -> list[bool]:
        return self._save(_KV, self.mem_pool_host, keys, host_indices, extra_info)

    def batch_exists_v2(self, keys: list[str], pool_transfers: Any = None, extra_info: Any = None) -> Any:
        """Find the prefix lengths for which every pool has what it needs: all pages, or the last few."""
        pages = self.batch_exists(keys)
        usable = set(range(1, pages + 1))
        hits = {_KV: pages}
        for transfer in pool_transfers or ():
            presence = self._tier.present(self._keys(transfer.name, keys[:pages]), prefix=False)
            trailing = transfer.hit_policy == PoolHitPolicy.TRAILING_PAGES
            needed = max(1, len(transfer.keys or ())) if trailing else pages
            lengths = set()
            run = 0
            for length, is_present in enumerate(presence, start=1):
                run = run + 1 if is_present else 0
                if run >= min(length, needed):
                    lengths.add(length)
            hits[transfer.name] = max(lengths, default=0)
            usable &= lengths
        return PoolTransferResult(max(usable, default=0), hits, sorted(usable))

    def batch_get_v2(self, transfers: Any, extra_info: Any = None) -> dict[str, list[bool]]:
        pools = self.registered_pools
        return {
            transfer.name: self._load(
                transfer.name, pools[transfer.name], transfer.keys or [], transfer.host_indices, None
            )
            for transfer in transfers
        }

    def batch_set_v2(self, transfers: Any, extra_info: Any = None) -> dict[str, list[bool]]:
        pools = self.registered_pools
        return {
            transfer.name: self._save(
                transfer.name, pools[transfer.name], transfer.keys or [], transfer.host_indices, extra_info
            )
            for transfer in transfers
        }

    def exists(self, key: str) -> bool:
        return bool(self.batch_exists([key]))

    def _deprecated(self, *args: Any, **kwargs: Any) -> None:
        """Miss. SGLang requires the methods of its first interface, but does not call them with `interface_v1`."""

    get = set = batch_get = batch_set = _deprecated
