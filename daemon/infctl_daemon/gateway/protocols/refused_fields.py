"""The few request fields that an engine never gets from a client. docs/operate/parity.md gives the reasons."""

import re
from collections.abc import Iterable, Mapping
from typing import Any

from infctl.domain.request.events import ErrorType
from infctl_daemon.gateway.errors import ClientError, invalid
from infctl_daemon.gateway.request.size_limits import MAX_FIELDS, check_at_most
from infctl_engine.protocol import OPTIONS_FIELD

# SGLang cannot stream these, so a request with one is relayed.
WHOLE_ONLY = ("return_flat_raw_output_top_logprobs", "return_flat_raw_sampling_mask")
# These are left out, and named in `x-infctl-ignored`.
GUARDED = frozenset({
    # addresses, ranks and other requests
    "bootstrap_host", "bootstrap_port", "bootstrap_room", "bootstrap_pair_key", "decode_tp_size", "routed_dp_rank",
    "data_parallel_rank", "disagg_prefill_dp_rank", "encoder_urls", "encoder_handoff", "kv_hints",
    # set by the engine or the gateway
    "http_worker_ipc", "lora_id", "received_time", "need_wait_for_mm_inputs", "num_items_assigned", "background",
    "stop_strs", "stop_regex_strs", "stop_str_max_len", "stop_regex_max_len", "is_normalized", OPTIONS_FIELD,
    "ebnf_full_assistant", "external_trace_header",
    "stream_interval",  # a long one would look like a stalled worker
    "doc_split_options",  # SGLang splits documents outside its chat layer
})  # fmt: skip
# Keys of `custom_params`: the plugin's, SGLang's own, the address of a cache, and the ids of other requests.
_RESERVED_PARAMS = ("infctl", "__", "supernode_peer", "uocr_doc_")
_HEADER_SAFE = re.compile(r"[A-Za-z0-9_.-]{1,80}")
MAX_NAMES = 32  # nginx's default buffer for all headers of a response is 4 kB


class NeedsRelay(ClientError):
    """Only SGLang's own route can serve the request. The client sees this error if no engine offers that."""

    def __init__(self, name: str) -> None:
        message = f"{name} is not supported without a unified group that has the engine plugin; use the nested form"
        super().__init__(ErrorType.INVALID_REQUEST, message, param=name)


def check_refused(fields: Mapping[str, Any]) -> None:
    """Raise ClientError for a refused field, unless its value is null, false or empty."""
    if fields.get("input_embeds"):
        raise invalid("input_embeds is not supported: send text or token ids", "input_embeds")
    params = fields.get("custom_params") or {}
    if not isinstance(params, dict):
        raise invalid("custom_params must be an object", "custom_params")
    check_at_most(len(params), MAX_FIELDS, "fields", "custom_params")
    for key in params:
        if key.startswith(_RESERVED_PARAMS):
            raise invalid(f"custom_params: {key[:40]!r} is for the engine's own use", "custom_params")


def split_guarded(fields: Mapping[str, Any]) -> tuple[dict[str, Any], list[str]]:
    """Return the fields that an engine may get, and the names of the others. Raises ClientError."""
    check_refused(fields)
    for name in WHOLE_ONLY:
        if fields.get(name):
            raise NeedsRelay(name)
    empty = ("input_embeds", *WHOLE_ONLY)
    given = {name: value for name, value in fields.items() if value is not None and name not in empty}
    allowed = {name: value for name, value in given.items() if name not in GUARDED}
    return allowed, [name for name in given if name in GUARDED]


def drop_unread_params(sampling: dict[str, Any], *, has_processor: bool) -> list[str]:
    """Remove the `custom_params` that no logit processor will read, and return their names.

    SGLang keeps controls of its own there, and a later version may have more than `check_refused` knows.
    """
    params = sampling.pop("custom_params", None) or {}
    readable = {key: value for key, value in params.items() if has_processor or key == "thinking_budget"}
    if readable:
        sampling["custom_params"] = readable
    return [f"custom_params.{key}" for key in params if key not in readable]


def ignored_header(names: Iterable[str]) -> str:
    """Return `x-infctl-ignored`. The names are the client's text, so `*` stands for odd ones and for too many."""
    shown = list(dict.fromkeys(name if _HEADER_SAFE.fullmatch(name) else "*" for name in names))
    if len(shown) > MAX_NAMES:
        shown[MAX_NAMES:] = ["*"]
    return ", ".join(shown)
