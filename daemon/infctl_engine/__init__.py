"""An SGLang plugin that treats the last k input ids of a request as the request's own output.

A replay sends `sampling_params.custom_params = {"infctl_k": k}`. The plugin feeds those ids to the request's grammar,
penalties and stop patterns, and confirms it with `meta_info.infctl_ack = [k]`.

The `kv_*` modules are a pool's shared KV store, which SGLang uses as a storage backend.

It runs in the engine's interpreter and imports nothing of infctl. No exception of its own leaves a hook, because that
would end the scheduler: the request loses its receipt instead, which makes the gateway discard the attempt.
"""

from __future__ import annotations

from importlib.util import find_spec

from infctl_engine import penalties, prefill_rate, publish_times, replay, seeds


def install() -> None:
    """Register the hooks for this version of SGLang, which logs and skips one whose target it lacks."""
    from sglang.srt.plugins.hook_registry import HookRegistry, HookType

    since_1_0 = find_spec("sglang.srt.sampling.penalties") is not None
    hooks = replay.HOOKS | (
        penalties.HOOKS | prefill_rate.HOOKS | publish_times.HOOKS
        if since_1_0
        else penalties.HOOKS_0_5 | seeds.HOOKS_0_5
    )
    for target, hook in hooks.items():
        HookRegistry.register(f"sglang.srt.{target}", hook, HookType.AROUND)
