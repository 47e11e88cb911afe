"""Runs in SGLang's interpreter: the KV store's backend on SGLang's classes for models that no CPU can run."""

import sys
from types import SimpleNamespace

import torch
from sglang.srt.mem_cache.hicache_storage import PoolName, PoolTransfer
from sglang.srt.mem_cache.hybrid_cache.hybrid_cache_controller import HybridCacheController
from sglang.srt.mem_cache.pool_host.mha import AsymmetricMHATokenToKVPoolHost, MHATokenToKVPoolHost
from sglang.srt.mem_cache.pool_host.mha_mxfp8 import MHATokenToKVPoolMXFP8Host
from sglang.srt.mem_cache.pool_host.mla import MLATokenToKVPoolHost

from infctl_engine.kv_backend import Backend


def make_backend(rank, name, pool):
    """Return the backend of one of an MLA model's two ranks, with a further pool."""
    settings = {"folder": sys.argv[1], "identity": "a" * 32, "launch": "a-a", "size": 2**20, "timeout": 60}
    config = SimpleNamespace(
        tp_rank=rank,
        tp_size=2,
        is_rank_replicated=True,
        model_name=type(pool).__name__,
        extra_config={"infctl": settings},
        **dict.fromkeys(("pp_rank", "attn_cp_rank", "dcp_rank"), 0),
        **dict.fromkeys(("pp_size", "attn_cp_size", "dcp_size"), 1),
    )
    backend = Backend(config)
    backend.register_mem_pool_host(SimpleNamespace(page_size=1, get_dummy_flat_data_page=lambda: torch.zeros(1)))
    backend.register_mem_host_pool_v2(pool, name)
    backend.on_host_pools_registered()
    return backend


def check_rank_reads_its_writer(rank, name, pool_class):
    pages = {}

    class Pool(pool_class):
        page_size = logical_page_size = dcp_size = 1

    Pool.__name__ = pool_class.__name__
    pool = object.__new__(Pool)
    pool.get_dummy_flat_data_page = pool.get_data_page = lambda *_: torch.tensor([rank])
    pool.set_from_flat_data_page = lambda index, page: pages.update({index: page.item()})
    backend = make_backend(rank, name, pool)
    controller = SimpleNamespace(
        backup_skip=rank > 0,
        storage_backend=backend,
        storage_backend_type="dynamic",
        mem_pool_host=SimpleNamespace(entry_map={name: SimpleNamespace(host_pool=pool)}),
    )
    transfer = PoolTransfer(name=name, keys=["key"], host_indices=[0])
    is_writer = HybridCacheController.should_backup(controller, transfer)
    if is_writer:
        backend.batch_set_v2([transfer])
    backend.batch_get_v2([transfer])
    assert pages == {0: rank if is_writer else 0}, (rank, name, pool_class, pages)
    assert not backend._tier.counts["unsupported"]


if __name__ == "__main__":
    for pool_class in (MLATokenToKVPoolHost, MHATokenToKVPoolHost):
        for name in PoolName:
            check_rank_reads_its_writer(0, name, pool_class)
            check_rank_reads_its_writer(1, name, pool_class)
    for pool_class in (AsymmetricMHATokenToKVPoolHost, MHATokenToKVPoolMXFP8Host):
        assert make_backend(0, PoolName.KV, object.__new__(pool_class))._tier.counts["unsupported"]
