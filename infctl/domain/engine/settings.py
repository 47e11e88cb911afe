"""Derives an engine's limits and cache salt from its resolved settings (SGLang's `/server_info`)."""

import hashlib
import json
import re
from collections.abc import Mapping, Sequence
from typing import Any

Settings = Mapping[str, Any]

ASSUMED_MAX_RUNNING = 256  # where neither the spec nor the engine names a limit: a full batch on a large GPU
DEFAULT_MAX_QUEUED = 4 * ASSUMED_MAX_RUNNING  # SGLang's own queue has no bound
PROMPT_MARGIN = 6  # SGLang's longest prompt is this much shorter than its longest request
_EAGLE = ("EAGLE", "EAGLE3", "FROZEN_KV_MTP")
_ADAPTIVE_RESERVE = 64  # 0.5.23 does not report how far adaptive speculation may raise its draft length
_DEFAULT_STATE_RATIO = 0.9  # SGLang's memory for recurrent state, as a multiple of that for KV

_SHARED_KV = (
    "hicache_storage_backend",
    "enable_lmcache",
    "enable_flexkv",
    "enable_unified_cache_external_linker",
    "radix_cache_backend",
)
# Settings that change the values or the layout of KV. They are matched by word, so that new ones are covered too.
_SHAPES_KV = re.compile(
    r"dtype|quant|rope|override_args|_layout$|page_size|loop|modelopt|engram_config"
    r"|^(version|context_length|load_format|model_impl|model_loader_extra_config|custom_weight_loader|forward_hooks"
    r"|mm_process_config|kt_method|kt_weight_path|lora_target_modules|speculative_algorithm|speculative_draft_model_.*)$"
)


def token_limit(settings: Settings) -> int:
    """Return the most tokens, prompt and output together, that the engine takes in one request; 0 if it does not say.

    SGLang derives `max_req_input_len` from the smaller of its context and its KV pool. In 1.0.1, which also reports
    `max_req_len`, that already excludes the tokens reserved for EAGLE's drafts; in 0.5.23 it does not.
    """
    longest_prompt = _read_int(settings, "max_req_input_len")
    if not longest_prompt:
        return 0
    limit = longest_prompt + PROMPT_MARGIN
    room = _read_int(settings, "max_req_len") or limit
    if "max_req_len" not in settings:
        limit -= _draft_reserve(settings)
    # The scheduler rounds a prompt up to whole pages and keeps one page free; it silently cuts the output to fit.
    pool = max(_read_int(settings, "max_total_num_tokens"), room)
    return max(1, min(limit, pool - 2 * max(0, _read_int(settings, "page_size") - 1)))


def kv_tokens(settings: Settings) -> int:
    """Return the size of one scheduler's KV cache; 0 if the engine does not say."""
    return _read_int(settings, "max_total_num_tokens")


def kv_cache_bytes(settings: Settings) -> int:
    """Return the size of the KV cache on one GPU; 0 if the engine does not say, or it is tiny."""
    match settings:
        case {"internal_states": [{"memory_usage": {"kvcache": float(gib)}}, *_]}:
            return int(gib * 2**30)
    return 0


def cache_tokens(settings: Settings) -> int:
    """Return how many tokens one scheduler can keep cached; 0 if the engine does not say, or has shared storage.

    A host tier has a copy of what the device has, unless it is written back.
    """
    device_tokens = kv_tokens(settings)
    if shares_kv(settings):
        return 0
    if not settings.get("enable_hierarchical_cache"):
        return device_tokens
    if not (ratio := _host_ratio(settings)):
        return 0
    is_written_back = settings.get("hicache_write_policy") == "write_back"
    return int(device_tokens * (1 + ratio if is_written_back else max(1.0, ratio)))


def has_small_host_tier(settings: Settings) -> bool:
    """Check whether the host tier fills before the device evicts. SGLang then drops its writes to shared storage."""
    return settings.get("hicache_host_memory_mode") == "cache" and 0 < _host_ratio(settings) < 1


def _host_ratio(settings: Settings) -> float:
    """Return the host tier's tokens as a multiple of the device's; 0 if the engine does not say."""
    if size := _read_float(settings, "hicache_size"):
        device_bytes: float = kv_cache_bytes(settings)
        if settings.get("uses_mamba_radix_cache"):  # the states take their share; only its budget is reported
            device_bytes *= 1 + (_read_float(settings, "mamba_full_memory_ratio") or _DEFAULT_STATE_RATIO)
        return size * 1e9 / device_bytes if device_bytes else 0.0
    # A scheduler lowers the default ratio to the free memory, and only its own state shows that.
    ratios = [_read_float(rank, "hicache_ratio") for rank in settings.get("internal_states") or ()]
    return min(filter(None, ratios), default=_read_float(settings, "hicache_ratio"))


def running_limit(settings: Settings, replicas: int) -> int:
    """Return how many requests the engine runs at once on all its data-parallel ranks; 0 if it does not say.

    SGLang lowers `--max-running-requests` to what its KV pool, or a Mamba model's state cache, can hold. Gateways give
    each rank an equal share, so the lowest counts. With DP attention there are more ranks than `replicas`.
    """
    limits = [
        _read_int(rank, "effective_max_running_requests_per_dp") for rank in settings.get("internal_states") or ()
    ]
    return min(limits, default=0) * max(len(limits), replicas)


def choose_max_running(configured: int, reported: int = 0) -> int:
    """Return the lower of the spec's limit and the engine's. Either is 0 if it is not known."""
    return min(filter(None, (configured, reported)), default=ASSUMED_MAX_RUNNING)


def _draft_reserve(settings: Settings) -> int:
    if settings.get("speculative_algorithm") not in _EAGLE:
        return 0
    tree = _read_int(settings, "speculative_eagle_topk") * _read_int(settings, "speculative_num_steps")
    adaptive = _ADAPTIVE_RESERVE if settings.get("speculative_adaptive") else 0
    return max(tree, _read_int(settings, "speculative_num_draft_tokens"), adaptive)


def _read_int(settings: Settings, name: str) -> int:
    value = settings.get(name)
    return value if isinstance(value, int) else 0


def _read_float(settings: Settings, name: str) -> float:
    value = settings.get(name)
    return value if isinstance(value, int | float) else 0.0


def shares_kv(settings: Settings) -> bool:
    """Check whether the engine keeps KV in storage that outlives it or that other engines read."""
    return any(settings.get(name) for name in _SHARED_KV)


def cache_salt(settings: Settings, contents: Sequence[str]) -> str:
    """Digest everything that the engine's KV depends on. `contents` has its weights, adapters and variables."""
    shaping = {name: value for name, value in settings.items() if _SHAPES_KV.search(name)}
    # 0.5.23 describes the stored objects per rank; what matters in that description follows from the other settings.
    shaping.pop("hicache_object_layout", None)
    return hashlib.sha256(json.dumps([contents, shaping], sort_keys=True).encode()).hexdigest()[:32]
