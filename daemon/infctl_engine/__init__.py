"""infctl's plugin for SGLang.

In the HTTP process it adds `routes`, through which a gateway uses SGLang's own chat layer and gets incremental frames.

In the scheduler it treats the last k input ids of a request as the request's own output.
A replay sends `sampling_params.custom_params = {"infctl_k": k}`. The plugin feeds those ids to the request's grammar,
penalties and stop patterns, and confirms it with `meta_info.infctl_ack = [k]`.

The `kv_*` modules are a pool's shared KV store, which SGLang uses as a storage backend.

It runs in the engine's interpreter and imports nothing of infctl. No exception of its own leaves a hook, because that
would end the scheduler: the request loses its receipt instead, which makes the gateway discard the attempt.
"""

from __future__ import annotations

import sys
from importlib.util import find_spec
from typing import Any

from infctl_engine import kv_running, penalties, prefill_rate, publish_times, replay, seeds, startup


def add_routes(original: replay.Original, *args: Any, **kwargs: Any) -> None:
    """Add the routes when a tokenizer manager starts. Other processes need not import the HTTP server."""
    original(*args, **kwargs)
    try:
        from infctl_engine import routes

        app = sys.modules["sglang.srt.entrypoints.http_server"].app
        routes.add_to(app)
        routes.add_relay(app, manager=args[0])
    except Exception:
        replay.log.exception("infctl: cannot add the plugin's routes")


def install() -> None:
    """Register the hooks for this version of SGLang, which logs and skips one whose target it lacks."""
    from sglang.srt.plugins.hook_registry import HookRegistry, HookType

    from infctl_engine import media  # it needs msgspec, and this package must load with the standard library alone

    startup.keep_precompiled_headers()
    since_1_0 = find_spec("sglang.srt.sampling.penalties") is not None
    hooks = dict(replay.HOOKS)
    if since_1_0:
        hooks |= penalties.HOOKS | prefill_rate.HOOKS | publish_times.HOOKS | seeds.HOOKS | kv_running.HOOKS
    else:
        hooks |= penalties.HOOKS_0_5 | seeds.HOOKS_0_5
    hooks |= startup.HOOKS | media.HOOKS
    hooks["managers.tokenizer_manager.TokenizerManager.__init__"] = add_routes
    for target, hook in hooks.items():
        HookRegistry.register(f"sglang.srt.{target}", hook, HookType.AROUND)
