"""Cuts a slice short where the engine's caches end, so that it never prefills more than the gateway allows.

Only the scheduler knows what the KV store has delivered, and where a model's recurrent state was kept. So a gateway
sends the whole context with `custom_params = {"infctl_max_prefill": n}`. The engine computes at most n tokens of it.
"""

from __future__ import annotations

from typing import Any

from infctl_engine.replay import Hooks, Original

MAX_PREFILL = "infctl_max_prefill"
NAME = "slices"  # in the report on the plugin's hooks


def _cut(original: Original, adder: Any, req: Any, *args: Any, **kwargs: Any) -> Any:
    params = req.sampling_params.custom_params
    if params and (limit := params.get(MAX_PREFILL)) and not req.output_ids and req.multimodal_inputs is None:
        end = req.prefix_len + req.host_hit_length + limit
        if end < len(req.origin_input_ids):
            req.origin_input_ids = req.origin_input_ids[:end]
            req.refresh_fill_ids()
    return original(adder, req, *args, **kwargs)


HOOKS: Hooks = {"managers.scheduler_components.prefill_admission.PrefillAdder.add_one_req": _cut}
