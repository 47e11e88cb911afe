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
from pathlib import Path
from typing import Any

from infctl_engine import (
    hooks,
    kv_running,
    kv_setup,
    listeners,
    penalties,
    prefill_cost,
    public_hosts,
    publish_times,
    replay,
    seeds,
    slices,
    startup,
)


def add_routes(original: replay.Original, *args: Any, **kwargs: Any) -> None:
    """Add the routes when a tokenizer manager starts. Other processes need not import the HTTP server."""
    original(*args, **kwargs)
    from infctl_engine import routes

    app = sys.modules["sglang.srt.entrypoints.http_server"].app
    routes.add_to(app)
    routes.add_relay(app, manager=args[0])
    startup.reload_certificates(app)


def _mentions(file: str, name: str) -> bool:
    """Look into SGLang's source. Importing it now would get ahead of other plugins."""
    path = Path(sys.modules[hooks.PACKAGE].__path__[0], file)
    return path.is_file() and name.encode() in path.read_bytes()


def install() -> None:
    """Register the hooks for this build of SGLang, which logs and skips one whose target it lacks."""
    from sglang.srt.plugins.hook_registry import HookRegistry, HookType

    from infctl_engine import media  # it needs msgspec, and this package must load with the standard library alone

    startup.keep_precompiled_headers()
    startup.make_cubin_folder_writable()
    guarded = replay.HOOKS | startup.HOOKS | listeners.HOOKS
    guarded |= penalties.HOOKS if _mentions("sampling/penalties.py", "PenaltyStatePool") else penalties.HOOKS_0_5
    has_seeds = _mentions("sampling/sampling_batch_info.py", "sampling_seeds")
    hooks.NEEDED_BY["seed"] = seeds.HOOKS if has_seeds else seeds.HOOKS_0_5
    guarded |= hooks.NEEDED_BY["seed"]
    if _mentions("mem_cache/hicache_storage.py", "l3_page_span"):  # as the KV store needs
        guarded |= prefill_cost.HOOKS | publish_times.HOOKS | kv_running.HOOKS | kv_setup.HOOKS | slices.HOOKS
        hooks.NEEDED_BY[slices.NAME] = slices.HOOKS
    guarded["managers.tokenizer_manager.TokenizerManager.__init__"] = add_routes
    for target, hook in guarded.items():
        HookRegistry.register(f"{hooks.PACKAGE}.{target}", hooks.guard(hook), HookType.AROUND)
    # An exception in these ends only its request, which would otherwise be wrong or unsafe.
    unguarded = dict(media.HOOKS)
    if not _mentions("arg_groups/fields/mm.py", "allow_private_media_hosts"):
        unguarded |= public_hosts.HOOKS_0_5
    for target, hook in unguarded.items():
        HookRegistry.register(f"{hooks.PACKAGE}.{target}", hooks.if_it_fits(hook), HookType.AROUND)
