"""The request fields that the gateway refuses by name, each with its reason."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from infctl_daemon.gateway.errors import invalid

REFUSED = {
    "custom_logit_processor": "it runs client code in the engine",
    "custom_params": "it is for custom_logit_processor and the engine's own use",
    "suffix": "use the model's fill-in-the-middle format in the prompt",
    **dict.fromkeys(("functions", "function_call"), "use tools and tool_choice"),
    "input_embeds": "the gateway needs a prompt of text or token ids",
    **dict.fromkeys(
        ("return_flat_raw_output_top_logprobs", "return_flat_raw_sampling_mask"),
        "SGLang cannot stream it, and the gateway always streams from the engine; use the nested form",
    ),
    **dict.fromkeys(
        ("stop_strs", "stop_regex_strs", "stop_str_max_len", "stop_regex_max_len", "is_normalized"),
        "the engine sets it itself",
    ),
}


def check_refused(fields: Mapping[str, Any]) -> None:
    """Raise ClientError for a refused field, unless its value is null, false or empty."""
    for name, value in fields.items():
        if name not in REFUSED or not value:
            continue
        if not isinstance(value, msgspec.Raw) or bytes(value) not in (b"null", b"false", b'""', b"[]", b"{}"):
            raise invalid(f"{name} is not supported: {REFUSED[name]}", name)
