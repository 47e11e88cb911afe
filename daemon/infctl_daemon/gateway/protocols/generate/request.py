"""Parses SGLang's native `POST /generate`: single requests, batches and n > 1.

Media fields are validated (`request.media`). Any other field is forwarded unchanged, unless `refused_fields` has it.
"""

from typing import Any, cast

import msgspec

from infctl_daemon.gateway.errors import invalid
from infctl_daemon.gateway.protocols.json_body import LaxDecoder, decode, raw_fields, split_ids
from infctl_daemon.gateway.protocols.refused_fields import drop_unread_params, split_guarded
from infctl_daemon.gateway.request.generation import (
    GenerationRequest,
    RequestBatch,
    check_count,
    check_total,
    for_prompt,
    multiply,
)
from infctl_daemon.gateway.request.media import MEDIA_FIELDS, AllowedHosts, checked_media
from infctl_daemon.gateway.request.size_limits import MAX_FIELDS, check_at_most, check_settings, checked_rids

_LOGPROBS = ("return_logprob", "logprob_start_len", "top_logprobs_num", "token_ids_logprob")
# in a batch, a list of these has one entry for each prompt
_PER_PROMPT = (*_LOGPROBS, "lora_path", "image_data", "video_data", "audio_data", "mm_hashes", "mm_content_hashes",
               "mm_routing_labels", "session_params", "return_hidden_states", "return_sampling_mask",
               "sampling_logprobs_mode", "watermark", "extra_key", "priority", "cache_salt", "bidir_prefix_len",
               "decision_layout", "multi_item_delimiter_indices", "token_indices_to_pool",
               "positional_embed_overrides", "custom_logit_processor")  # fmt: skip
_INTEGERS = ("max_new_tokens", "min_new_tokens", "top_k")
DEFAULT_NEW_TOKENS = 128  # SGLang's own default on /generate


class GenerateBody(msgspec.Struct):
    """The fields that the gateway reads."""

    text: str | list[str] | None = None
    input_ids: list[int | list[int]] | None = None
    sampling_params: dict[str, Any] | list[dict[str, Any]] | None = None
    stream: bool = False
    model: str | None = None
    recovery: str | None = None
    rid: str | list[str] | None = None
    return_prompt_token_ids: bool = False
    return_logprob: bool | list[bool] | None = None
    logprob_start_len: int | list[int] | None = None
    top_logprobs_num: int | list[int] | None = None
    token_ids_logprob: list[int | list[int]] | None = None


_decoder = LaxDecoder(GenerateBody)


def read_generate(body: bytes, media_hosts: AllowedHosts = ()) -> RequestBatch:
    """Parse a body; the model name may be empty. Raises ClientError naming the invalid field."""
    fields = decode(raw_fields, body)
    extra, ignored = split_guarded(_decoder.other_fields(fields))
    for name in MEDIA_FIELDS.keys() & extra.keys():
        extra[name] = checked_media(name, extra[name], media_hosts)
    ids, body = split_ids(body, fields, "input_ids")
    parsed: GenerateBody = _decoder.decode(body)
    extra |= {name: value for name in _LOGPROBS if (value := getattr(parsed, name)) is not None}
    if parsed.text is None and parsed.input_ids is None:
        raise invalid("text or input_ids is required", "text")
    prompts, is_batch = _list_prompts(parsed, ids)
    check_total(len(prompts), 1)
    sampling = parsed.sampling_params
    if isinstance(sampling, list) and (not is_batch or len(sampling) != len(prompts)):
        raise invalid(f"sampling_params has {len(sampling)} entries for {len(prompts)} prompts", "sampling_params")
    requests = [
        _build_request(
            parsed.model or "",
            prompt,
            (sampling[number] if isinstance(sampling, list) else sampling) or {},
            _fields_for(extra, number, len(prompts)) if is_batch else extra,
            ignored,
        )
        for number, prompt in enumerate(prompts)
    ]
    counts = {n for _, n in requests}
    if len(counts) != 1:
        raise invalid("n must be the same for every prompt of a batch", "n")
    (n,) = counts
    check_total(len(prompts), n)
    check_settings([request for request, _ in requests], n)
    answers = [choice for request, _ in requests for choice in multiply(request, n)]
    return RequestBatch(
        answers,
        stream=parsed.stream,
        per_prompt=n,
        keep=n,
        listed=is_batch or n > 1,
        recovery=parsed.recovery,
        rids=checked_rids(parsed.rid, len(prompts)),
        returns=["prompt_token_ids"] if parsed.return_prompt_token_ids else [],
        ignored=list(dict.fromkeys(ignored)),
    )


def _list_prompts(parsed: GenerateBody, ids: list[int] | None) -> tuple[list[str | list[int]], bool]:
    """Return the prompts and whether they form a batch, whose response is a list even for one prompt."""
    if ids is not None:
        return [ids], False
    if parsed.input_ids is None:  # as in SGLang, ids take precedence
        if isinstance(parsed.text, str):
            return [parsed.text], False
        if not parsed.text:
            raise invalid("text must not be an empty list", "text")
        return list(parsed.text), True
    input_ids = parsed.input_ids
    if {*map(type, input_ids)} <= {int}:
        return [cast("list[int]", input_ids)], False
    lists = [prompt for prompt in input_ids if isinstance(prompt, list)]
    if len(lists) != len(input_ids):
        raise invalid("input_ids must be a list of ids, or a list of such lists", "input_ids")
    return list(lists), True


def _fields_for(extra: dict[str, Any], number: int, total: int) -> dict[str, Any]:
    """Return the fields for one prompt of a batch. Raises ClientError if a list has the wrong length."""
    fields = dict(extra)
    for name in _PER_PROMPT:
        value = extra.get(name)
        if not isinstance(value, list):
            continue
        if name == "token_ids_logprob" and not any(isinstance(ids, list) for ids in value):
            continue  # a flat list of ids applies to every prompt
        fields[name] = for_prompt(value, name, number, total)
    return fields


def _build_request(
    model: str, prompt: str | list[int], sampling: dict[str, Any], extra: dict[str, Any], ignored: list[str]
) -> tuple[GenerationRequest, int]:
    """Return one prompt's request and its number of choices, and add to `ignored`. Raises ClientError."""
    check_at_most(len(sampling), MAX_FIELDS, "fields", "sampling_params")
    limit_given = "max_new_tokens" in sampling  # `null` means no limit
    sampling, guarded = split_guarded(sampling)
    limit_given |= bool(sampling.pop("use_remaining_context", False))
    ignored += guarded + drop_unread_params(sampling, has_processor=bool(extra.get("custom_logit_processor")))
    for name in _INTEGERS:
        if name in sampling:
            sampling[name] = _convert(sampling[name], int, name)
    if stop_ids := sampling.pop("stop_token_ids", None):
        sampling["stop_token_ids"] = _convert(stop_ids, list[int], "stop_token_ids")
    is_beam_search = _convert(sampling.get("beam_width", 1), int, "beam_width") > 1
    # a beam search returns its best `n` in one response
    n = 1 if is_beam_search else check_count(sampling.pop("n", None))
    max_new = sampling.pop("max_new_tokens", None if limit_given else DEFAULT_NEW_TOKENS)
    return GenerationRequest(model, prompt, sampling, max_new, extra, limit_given, may_be_empty=True), n


def _convert(value: Any, kind: Any, name: str) -> Any:
    try:
        return msgspec.convert(value, kind, strict=False)
    except msgspec.ValidationError as error:
        raise invalid(f"{name}: {error}", name) from None
