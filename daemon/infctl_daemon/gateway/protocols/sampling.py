"""The request fields that completions and chats share."""

from typing import Any, Literal

import msgspec

from infctl_daemon.gateway.errors import invalid
from infctl_daemon.gateway.protocols.refused_fields import check_refused, drop_unread_params
from infctl_daemon.gateway.protocols.response_format import grammar_of
from infctl_daemon.gateway.request.generation import for_prompt


class StreamOptions(msgspec.Struct):
    include_usage: bool | None = None
    continuous_usage_stats: bool | None = None
    include_internal_content: bool | None = None


class SamplingBody(msgspec.Struct, kw_only=True):
    """The fields that the gateway reads. SGLang itself is asked about all others."""

    model: str = ""
    stream: bool = False
    stream_options: StreamOptions | None = None
    temperature: float | None = None
    top_p: float | None = None
    top_k: int | None = None
    min_p: float | None = None
    n: int | None = 1
    stop: str | list[str] | None = None
    stop_token_ids: list[int] | None = None
    stop_regex: str | list[str] | None = None
    presence_penalty: float | None = None
    frequency_penalty: float | None = None
    repetition_penalty: float | None = None
    logit_bias: dict[str, float] | None = None
    seed: int | None = None
    min_tokens: int = 0
    ignore_eos: bool = False
    skip_special_tokens: bool = True
    no_stop_trim: bool = False
    json_schema: str | None = None
    regex: str | None = None
    ebnf: str | None = None
    structural_tag: str | None = None
    response_format: dict[str, Any] | None = None
    watermark: dict[str, Any] | None = None
    lora_path: str | list[str | None] | None = None
    session_id: str | None = None
    session_params: dict[str, Any] | None = None
    priority: int | None = None
    extra_key: str | list[str] | None = None
    cache_salt: str | list[str] | None = None
    rid: str | list[str] | None = None
    return_token_ids: bool = False
    return_hidden_states: bool | Literal["last"] = False
    return_routed_experts: bool = False
    routed_experts_start_len: int = 0
    return_cached_tokens_details: bool = False
    return_spec_tokens_details: bool = False
    recovery: str | None = None
    user: Any = None  # SGLang does not read it either, and it is too common to ask each time
    custom_logit_processor: str | list[str | None] | None = None
    custom_params: dict[str, Any] | None = None

    @property
    def include_usage(self) -> bool | None:
        return self.stream_options.include_usage if self.stream_options else None


_SAMPLING = ("temperature", "top_p", "top_k", "min_p", "presence_penalty", "frequency_penalty", "stop",
             "repetition_penalty", "logit_bias", "stop_token_ids", "stop_regex", "json_schema", "regex",
             "ebnf", "structural_tag", "watermark", "custom_params")  # fmt: skip
_TOP_LEVEL = ("session_id", "session_params", "priority")
_PER_PROMPT = ("lora_path", "extra_key", "cache_salt", "custom_logit_processor")
_RETURNED = ("hidden_states", "routed_experts", "cached_tokens_details", "spec_tokens_details")


def sampling_of(body: SamplingBody) -> tuple[dict[str, Any], list[str]]:
    """Return the engine's `sampling_params` without `max_new_tokens`, and what was ignored. Raises ClientError."""
    check_refused({"custom_params": body.custom_params})
    sampling: dict[str, Any] = {
        "skip_special_tokens": body.skip_special_tokens,
        "ignore_eos": body.ignore_eos,
        "no_stop_trim": body.no_stop_trim,
        "min_new_tokens": body.min_tokens,
    }
    for name in _SAMPLING:
        value = getattr(body, name)
        if value is not None:
            sampling[name] = value
    if body.seed is not None:
        sampling["sampling_seed"] = body.seed
    if body.response_format:
        sampling |= grammar_of(body.response_format)
    ignored = drop_unread_params(sampling, has_processor=bool(body.custom_logit_processor))
    if body.stream_options and body.stream_options.include_internal_content:
        ignored.append("include_internal_content")
    return sampling, ignored


def extra_of(body: SamplingBody, number: int = 0, prompts: int = 1) -> dict[str, Any]:
    """Return the engine's top-level request fields for prompt `number`. Raises ClientError."""
    extra = {name: value for name in _TOP_LEVEL if (value := getattr(body, name)) is not None}
    for name in _PER_PROMPT:
        if (value := for_prompt(getattr(body, name), name, number, prompts)) is not None:
            extra[name] = value
    if body.return_hidden_states:
        extra["return_hidden_states"] = True  # `/generate` does not take "last"
    if body.return_routed_experts:
        extra |= {"return_routed_experts": True, "routed_experts_start_len": body.routed_experts_start_len}
    return extra


def returns_of(body: SamplingBody) -> list[str]:
    """Return the optional parts of the response that the client wants; see `openai_response`."""
    returns = [name for name in _RETURNED if getattr(body, "return_" + name)]
    if body.stream_options and body.stream_options.continuous_usage_stats:
        returns.append("continuous_usage")
    return returns


def check_alternatives(count: int, name: str) -> int:
    """Validate a number of top log probabilities. Raises ClientError."""
    if count < 0:
        raise invalid(f"{name} must not be negative", name)
    return count
