"""Decides whether a launch can use its pool's KV store, and gives the identity of its KV and its caches' flags."""

import hashlib
import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import asdict

from infctl.domain.engine.flags import count_of, flag_name, value_of
from infctl.domain.model import Role
from infctl.store.records.cluster import GroupSpec
from infctl_daemon.engine.version import Version
from infctl_engine.kv_setup import PAGE_TOKENS
from infctl_engine.kv_tier import Settings

CONFIG = "--hicache-storage-backend-extra-config"
_CHECKPOINT_LEVEL = "--hybrid-cache-checkpoints-level"
_HOST_MEMORY_MODE = "--hicache-host-memory-mode"
_HOST_MEMORY_FRACTION = "--hicache-host-memory-fraction"
_OWN_HOST_TIER = ("--enable-hierarchical-cache", "--enable-hicache", _HOST_MEMORY_MODE)
# Of a host's free memory, for the buffers of all its groups. With 256 GB for each GPU, one holds 180,000 tokens of
# 262 kB. A size in GB cannot follow the model or the free memory, and DeepSeek V4 refuses one.
_BUFFER_SHARE = 0.2
_CONFLICTS = (
    "--hicache-storage-backend",
    CONFIG,
    "--disable-radix-cache",
    "--radix-cache-backend",
    "--enable-lmcache",
    "--enable-flexkv",
    "--enable-unified-cache-external-linker",
)
# Flags that are known not to change the KV. Any other flag is part of the identity (R9).
_HARMLESS = re.compile(
    r"--((mem-fraction|max-total|max-prefill|chunked-prefill|schedule|cuda-graph|disaggregation|log|sim)-.*"
    r"|.*-(parser|timeout)|hicache-(size|ratio|host-memory-.*|write-policy)|enable-(metrics|cache-report)|sleep-on-idle)"
)
# Likewise for variables: these choose devices, networks, threads, folders and timers, and often differ between hosts.
_HARMLESS_VARIABLE = re.compile(
    r"(NCCL|GLOO|UCX|NVSHMEM|MC|MOONCAKE|OMP|HF|OTEL|INFCTL|SGLANG_(LOG|HICACHE|DISAGG|DISAGGREGATION|CPU_OMP))_.*"
    r"|.*_(VISIBLE_DEVICES|IP|PORT|(?i:proxy)|TIMEOUT|NUM_THREADS|CACHE_DIR|PROFILER_DIR|ALLOC_CONF)"
    r"|TMPDIR|HOME|XDG_CACHE_HOME|TZ"
)
# A shell or an image has many variables that no engine reads, so of those only the engine's libraries' count.
_ENGINE_VARIABLE = re.compile(r"(SGL|SGLANG|FLASHINFER|TORCH\w*|PYTORCH|TRITON|CUBLAS|CUDNN|NVIDIA_TF32|DG|AITER)_.*")
_IN_TRACEBACK = re.compile(
    rb'File "[^"]*(hicache|hiradix|pool_host|cache_controller|l2_transfer|/hybrid_cache/|/kv_backend)[^"]*"'
    rb"|Error: [^\n]*(?i:hierarchical.cache|hicache)"
)


def why_not(spec: GroupSpec, features: Sequence[str]) -> str:
    """Return why a launch of this spec cannot use a KV store, or ""."""
    if "kv_store" not in features:
        return "it needs SGLang 1.0.1 or later"
    if spec.role == Role.PREFILL and not value_of(spec.engine_args, "--page-size"):
        # SGLang pairs only equal page sizes, and the decode groups may have been started without the store
        return f"add --page-size {PAGE_TOKENS} to the engineArgs of both the prefill and the decode groups"
    group_flags = {flag_name(argument) for argument in spec.engine_args}
    return next((f"spec.engineArgs has {flag}" for flag in _CONFLICTS if flag in group_flags), "")


def list_kv_variables(spec: GroupSpec, inherited: Mapping[str, str]) -> list[str]:
    """Return each NAME=VALUE that may change how the engine computes KV."""
    env = {name: value for name, value in inherited.items() if _ENGINE_VARIABLE.fullmatch(name)} | spec.env
    return sorted(f"{name}={value}" for name, value in env.items() if not _HARMLESS_VARIABLE.fullmatch(name))


def identity(spec: GroupSpec, version: Version, contents: Sequence[str], inherited: Mapping[str, str]) -> str:
    """Digest what a launch's KV depends on.

    `contents` are the digests of its weights, tokenizer and adapters, and `inherited` its shell's or image's variables.
    """
    flags: list[list[str]] = [[""]]
    for argument in spec.engine_args:
        if name := flag_name(argument):
            flags.append([name, *argument.split("=", 1)[1:]])
        else:
            flags[-1].append(argument)
    kv_flags = sorted((flag for flag in flags if not _HARMLESS.fullmatch(flag[0])), key=lambda flag: flag[0])
    layout = spec.tp, spec.pp, spec.ep, spec.context_length, spec.deterministic
    inputs = [spec.engine, version, contents, layout, kv_flags, list_kv_variables(spec, inherited)]
    return hashlib.sha256(json.dumps(inputs).encode()).hexdigest()[:32]


def arguments(spec: GroupSpec, settings: Settings) -> tuple[str, ...]:
    """Return the engine's arguments. SGLang's own deadline for a whole prefix only backs up the backend's."""
    config = {
        "backend_name": "infctl",
        "module_path": "infctl_engine.kv_backend",
        "class_name": "Backend",
        "interface_v1": 1,
        "hicache_storage_pass_prefix_keys": True,
        "prefetch_timeout_base": settings.timeout,
        "prefetch_timeout_per_ki_token": settings.timeout,
        "infctl": asdict(settings),
    }
    flags = ("--enable-hierarchical-cache", "--hicache-storage-backend", "dynamic", CONFIG, json.dumps(config))
    return *flags, *checkpoint_arguments(spec)


def checkpoint_arguments(spec: GroupSpec) -> tuple[str, ...]:
    """Have a model with recurrent state keep it at the end of each prompt. Other models ignore this.

    By default SGLang keeps only the state after the answer, which a next prompt without the reasoning cannot use.
    """
    return () if value_of(spec.engine_args, _CHECKPOINT_LEVEL) else (_CHECKPOINT_LEVEL, "3")


def buffer_arguments(spec: GroupSpec, groups: int) -> tuple[str, ...]:
    """Make host memory a mere buffer before the store, on a host with so many `groups`, unless the spec wants a tier.

    A tier would compete with a store in memory, and drops writes if it is smaller than the device's cache. SGLang
    ignores the fraction if the spec gives a size or a ratio.
    """

    def is_set(flag: str) -> bool:
        return value_of(spec.engine_args, flag) is not None

    has_dcp = any(count_of(spec.engine_args, flag) > 1 for flag in ("--dcp-size", "--decode-context-parallel-size"))
    refuses_buffer = has_dcp or (spec.pp > 1 and is_set("--enable-unified-memory"))
    if refuses_buffer or any(map(is_set, _OWN_HOST_TIER)):
        return ()
    fraction = () if is_set(_HOST_MEMORY_FRACTION) else (_HOST_MEMORY_FRACTION, f"{_BUFFER_SHARE / groups:.3g}")
    return _HOST_MEMORY_MODE, "buffer_only", *fraction


def is_in_traceback(log: bytes) -> bool:
    """Check whether an engine failed in its hierarchical cache, for example for lack of host memory."""
    return _IN_TRACEBACK.search(log) is not None
