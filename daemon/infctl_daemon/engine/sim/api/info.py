"""Response bodies of the read-only routes: server information, model information and load.

Keys and their order match SGLang's. Values that have no meaning in a simulation still have SGLang's types.
"""

import time
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any

from infctl_daemon.engine.sim.api.validation import Limits
from infctl_daemon.engine.sim.argv import Options
from infctl_daemon.engine.sim.model import VISION_MODEL
from infctl_daemon.engine.sim.ranks.load_snapshot import Loads
from infctl_daemon.engine.sim.sampling.tokens import Vocabulary

VERSION = "1.0.1"
"""The SGLang whose answers these are."""
_STARTED = round(time.time(), 2)


def loads(options: Options, ranks: list[Loads], sent: Mapping[int, int], *pair_queues: int) -> dict[str, Any]:
    """GET /v1/loads. The outer time is that of the call, the inner ones that of the scheduler's last turn."""
    entries = [_rank_load(options, 0, ranks[0], sent[0], *pair_queues)]
    entries += [_rank_load(options, number, ranks[number], sent[number]) for number in range(1, len(ranks))]
    return {
        "timestamp": datetime.now(UTC).isoformat(timespec="microseconds"),
        "version": VERSION,
        "accelerator": None,
        "num_accelerators": options.world_size,
        "process_start_time": _STARTED,
        "loads": entries if ranks[0].timestamp else [],
    }


def _rank_load(
    options: Options,
    dp_rank: int,
    snapshot: Loads,
    sent: int,
    unscheduled: int = 0,
    unfetched: int = 0,
    unplaced: int = 0,
) -> dict[str, Any]:
    """Describe one attention rank, to which `sent` requests were handed since the start.

    `unscheduled` requests of a pair have not reached the scheduler, `unfetched` ones wait for their other half, and
    `unplaced` tokens of prompts find no memory.
    """
    prefill = options.mode == "prefill"
    decode = options.mode == "decode"
    total = options.max_total_tokens
    return {
        "timestamp": snapshot.timestamp,
        "dp_rank": dp_rank,
        "num_running_reqs": snapshot.running,
        "num_waiting_reqs": snapshot.waiting + unscheduled,
        "num_waiting_uncached_tokens": 0 if decode else snapshot.uncached_tokens,
        "num_unreceived_reqs": max(0, sent - snapshot.received),
        "num_used_tokens": snapshot.used_tokens,
        "num_total_tokens": snapshot.used_tokens + snapshot.pending_tokens,
        "num_active_tokens": snapshot.used_tokens + snapshot.pending_tokens,
        "num_prealloc_ready_tokens": unplaced,
        "max_total_num_tokens": total,
        "max_running_requests": options.running_per_rank,
        "token_usage": round(snapshot.used_tokens / total, 4),
        "gen_throughput": 0.0,
        "cache_hit_rate": 0.0,
        "utilization": 0.0,
        "total_prefill_uncached_tokens": snapshot.prefilled,
        "total_prefill_busy_us": snapshot.prefill_busy_us,
        "total_received_reqs": snapshot.received,
        "total_prefill_steps": snapshot.prefill_steps,
        "decode_moments": list(snapshot.decode_moments) if snapshot.decode_moments[0] else None,
        "memory": {"weight_gb": 0.0, "kv_cache_gb": 0.0, "graph_gb": 0.0, "token_capacity": total},
        "disaggregation": {
            "mode": options.mode,
            "prefill_bootstrap_queue_reqs": unscheduled if prefill else 0,
            "prefill_inflight_queue_reqs": unfetched,
            "decode_prealloc_queue_reqs": 0,
            "decode_transfer_queue_reqs": unscheduled if decode else 0,
            "decode_retracted_queue_reqs": 0,
            "kv_transfer_speed_gb_s": 0.0,
            "kv_transfer_latency_ms": 0.0,
        },
        "queues": {"waiting": snapshot.waiting, "grammar": 0, "paused": 0, "retracted": 0, "prealloc_ready": 0},
    }


def model_info(options: Options, name: str, vocab: Vocabulary, version: str) -> dict[str, Any]:
    """GET /model_info: answered by the HTTP process alone, whatever the scheduler does."""
    return {
        "model_path": options.model_path,
        "served_model_name": name,
        "tokenizer_path": options.tokenizer_path,
        "is_generation": not (options.is_embedding or any(name.startswith("Bert") for name in vocab.architectures)),
        "preferred_sampling_params": None,
        "weight_version": version,
        "load_format": "auto",
        "reasoning_parser": _resolve_parser(options.reasoning_parser, "qwen3"),
        "tool_call_parser": _resolve_parser(options.tool_call_parser, "qwen"),
        "disaggregation_mode": options.mode,
        "has_image_understanding": VISION_MODEL in vocab.architectures,
        "has_audio_understanding": False,
        "model_type": vocab.model_type,
        "architectures": vocab.architectures,
    }


def _resolve_parser(parser: str | None, suggested: str) -> str | None:
    """SGLang looks for marks in the model's template where it is told `auto`."""
    return suggested if parser == "auto" else parser


def server_info(options: Options, name: str, limits: Limits, state: dict[str, Any]) -> dict[str, Any]:
    """GET /server_info; `state` came from the scheduler. The weight version stays the one of the start."""
    running = options.running_per_rank
    kv_gib = options.max_total_tokens * options.token_bytes_per_gpu / 2**30
    state = {"memory_usage": {"kvcache": round(kv_gib, 3)}, "hicache_ratio": options.host_ratio} | state
    return {
        "model_path": options.model_path,
        "tokenizer_path": options.tokenizer_path,
        "served_model_name": name,
        "weight_version": options.weight_version,
        "host": options.host,
        "port": options.port,
        "tp_size": options.world_size,
        "nnodes": options.nnodes,
        "node_rank": options.node_rank,
        "dist_init_addr": options.dist_init_addr,
        "random_seed": options.random_seed,
        "context_length": options.context_length,
        "max_running_requests": options.max_running_requests,
        "max_queued_requests": options.max_queued_requests,
        "max_total_tokens": options.max_total_tokens,
        "stream_interval": options.stream_interval,
        "watchdog_timeout": options.watchdog_timeout,
        "enable_deterministic_inference": options.deterministic,
        "incremental_streaming_output": False,
        "chunked_prefill_size": options.chunk_per_rank,
        "disable_radix_cache": not options.radix_cache,
        "page_size": 1,
        "dtype": options.dtype,
        "kv_cache_dtype": options.kv_cache_dtype,
        "enable_hierarchical_cache": options.hierarchical_cache,
        "hicache_ratio": options.requested_host_ratio,
        "hicache_size": options.hicache_size,
        "hicache_host_memory_mode": options.hicache_host_memory_mode,
        "hicache_write_policy": options.hicache_write_policy,
        "hicache_storage_backend": options.hicache_storage_backend,
        "speculative_algorithm": options.speculative_algorithm,
        "speculative_num_steps": options.speculative_num_steps if limits.speculative else None,
        "speculative_eagle_topk": options.speculative_eagle_topk if limits.speculative else None,
        "speculative_num_draft_tokens": options.speculative_num_draft_tokens if limits.speculative else None,
        "max_total_num_tokens": options.max_total_tokens,
        "max_req_len": limits.room,
        "max_req_input_len": limits.longest_prompt,
        "internal_states": [{"effective_max_running_requests_per_dp": running, "last_gen_throughput": 0.0} | state]
        * options.attn_dp_size,
        "version": VERSION,
        "frontend": "sim",
    }


def model_card(name: str, context: int) -> dict[str, Any]:
    """One entry of GET /v1/models."""
    return {
        "id": name,
        "object": "model",
        "created": int(time.time()),
        "owned_by": "sglang",
        "root": name,
        "parent": None,
        "max_model_len": context,
    }


def adapter_card(name: str, path: str, parent: str) -> dict[str, Any]:
    """An adapter's entry: without a length of its own."""
    return {**model_card(name, 0), "root": path, "parent": parent, "max_model_len": None}


def model_missing(name: str) -> dict[str, Any]:
    error = {
        "message": f"The model '{name}' does not exist",
        "type": "invalid_request_error",
        "param": "model",
        "code": "model_not_found",
    }
    return {"error": error}
