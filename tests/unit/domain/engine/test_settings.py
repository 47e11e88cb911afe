"""The token limit and the cache salt that follow from an engine's settings."""

from typing import Any

import pytest

from infctl.domain.engine.settings import cache_salt, cache_tokens, running_limit, token_limit

EAGLE = {
    "speculative_algorithm": "EAGLE",
    "speculative_eagle_topk": 4,
    "speculative_num_steps": 3,
    "speculative_num_draft_tokens": 8,
}
LARGE_POOL = {"max_total_num_tokens": 20000, "page_size": 64}


@pytest.mark.parametrize(
    ("settings", "limit"),
    [
        ({"max_req_len": 4096, "max_req_input_len": 4090, **LARGE_POOL}, 4096),
        ({"max_req_len": 4096, "max_req_input_len": 4078, **LARGE_POOL, **EAGLE}, 4084),
        ({"max_req_input_len": 4090, **LARGE_POOL}, 4096),  # 0.5.23
        ({"max_req_input_len": 4090, **LARGE_POOL, **EAGLE}, 4084),
        ({"max_req_input_len": 4090, **LARGE_POOL, **EAGLE, "speculative_algorithm": "NGRAM"}, 4096),
        ({"max_req_len": 1024, "max_req_input_len": 1018, "max_total_num_tokens": 1024, "page_size": 1}, 1024),
        ({"max_req_len": 1024, "max_req_input_len": 1018, "max_total_num_tokens": 1024, "page_size": 16}, 994),
        ({}, 0),
    ],
)
def test_token_limit(settings: dict[str, Any], limit: int) -> None:
    assert token_limit(settings) == limit


@pytest.mark.parametrize(
    "name",
    ["dtype", "kv_cache_dtype", "quantization", "json_model_override_args", "context_length", "version", "page_size"],
)
def test_a_setting_that_shapes_kv_changes_the_salt(name: str) -> None:
    assert cache_salt({name: "one"}, ["weights"]) != cache_salt({name: "two"}, ["weights"])


@pytest.mark.parametrize("name", ["port", "api_key", "mem_fraction_static", "model_path", "disaggregation_mode"])
def test_groups_that_differ_in_other_settings_share_their_kv(name: str) -> None:
    assert cache_salt({name: "one"}, ["weights"]) == cache_salt({name: "two"}, ["weights"])


@pytest.mark.parametrize(
    ("per_rank", "replicas", "limit"), [([20], 1, 20), ([20, 18], 2, 36), ([4] * 8, 1, 32), ([None], 1, 0), ([], 1, 0)]
)
def test_running_limit_covers_all_ranks(per_rank, replicas, limit):
    states = [{"effective_max_running_requests_per_dp": count} for count in per_rank]
    assert running_limit({"internal_states": states}, replicas) == limit


@pytest.mark.parametrize(
    ("settings", "rank_ratios", "tokens"),
    [
        ({}, [0.574], 1000),
        ({}, [1.8, 1.5], 1500),
        ({"hicache_write_policy": "write_back"}, [2.0], 3000),
        ({"hicache_write_policy": "write_back"}, [0.5], 1500),
        ({"hicache_size": 100, "uses_mamba_radix_cache": True}, [2.0], 2450),
        ({"hicache_size": 100, "uses_mamba_radix_cache": True, "mamba_full_memory_ratio": 0.25}, [2.0], 3725),
    ],
)
def test_the_host_tier_has_the_size_that_the_schedulers_chose(settings, rank_ratios, tokens):
    ranks = [{"hicache_ratio": ratio, "memory_usage": {"kvcache": 20.0}} for ratio in rank_ratios]
    engine = {"max_total_num_tokens": 1000, "enable_hierarchical_cache": True, "hicache_ratio": 2.0}
    assert cache_tokens(engine | settings | {"internal_states": ranks}) == tokens
