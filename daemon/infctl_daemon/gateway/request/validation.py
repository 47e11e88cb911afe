"""Validates a request against the model that will serve it. Only validated requests may reach an engine.

Input that can crash an engine is rejected (ids outside the vocabulary, `min_p` in deterministic mode, more alternatives
than the vocabulary has). Parameters that a replay must adjust are separated from those that are forwarded unchanged.
"""

import contextlib
import struct
from collections.abc import Sequence
from math import isfinite
from typing import Any

from msgspec.structs import replace

from infctl.domain import value
from infctl.domain.request.replay import ANSWER_RESERVE, CONTEXT_RESERVE, Sampling
from infctl.store.records.cluster import EndpointRecord
from infctl_daemon.gateway.errors import ClientError, invalid
from infctl_daemon.gateway.request.generation import GenerationJob, GenerationRequest, multiply
from infctl_daemon.gateway.request.logprobs import Logprobs
from infctl_daemon.gateway.request.prompt_scan import scan
from infctl_engine.protocol import MAX_BIAS, pack_ids

_AFFECT_REPLAY_TOP = frozenset({"input_embeds", "image_data", "video_data", "audio_data", "session_params",
                                "return_hidden_states", "lora_path", "max_thinking_tokens",
                                "return_routed_experts", "return_indexer_topk", "return_sampling_mask",
                                "watermark", "custom_logit_processor"})  # fmt: skip
_AFFECT_REPLAY_SAMPLING = frozenset(
    {"json_schema", "regex", "ebnf", "structural_tag", "stop_regex", "beam_width", "watermark", "custom_params"}
)
_NUMBERS = frozenset({"temperature", "top_p", "min_p", "frequency_penalty", "presence_penalty", "repetition_penalty"})
MAX_STOP_PATTERNS = 32  # SGLang's own limit


def validate(
    request: GenerationRequest, prompt_ids: Sequence[int], *, context_length: int, vocab_size: int, deterministic: bool
) -> GenerationJob:
    """Check a request against the model that will serve it. Raises ClientError."""
    if not prompt_ids:
        raise invalid("the prompt is empty", "prompt")
    tokens = len(prompt_ids) + request.image_tokens
    check_length(tokens, context_length)
    prompt_ids, blocks = _check_ids(prompt_ids, vocab_size)
    room = context_length - ANSWER_RESERVE - tokens
    max_new = room if request.max_new is None else request.max_new
    if not request.limit_given:
        max_new = min(max_new, room)  # a default limit is clamped instead of rejected
    minimum = 0 if request.may_be_empty else 1
    if max_new < minimum:
        raise invalid(f"max_tokens must be at least {minimum}", "max_tokens")
    if max_new + tokens > context_length:
        raise context_exceeded(
            context_length,
            f"You requested a total of {tokens + max_new} tokens: {tokens} tokens from the input "
            f"messages and {max_new} tokens for the completion.",
            "max_tokens",
        )
    sampling = _validate_sampling(request, max_new, vocab_size, deterministic=deterministic)
    if request.extra:
        _check_logprobs(request.extra, vocab_size, len(prompt_ids))
    # SGLang trims a `stop_regex` from the text only if it occurs there literally.
    patterns = strings_of(request.sampling.get("stop_regex"))[:MAX_STOP_PATTERNS]
    stops = strings_of(request.sampling.get("stop")) + patterns
    logprobs = Logprobs() if request.extra.get("return_logprob") else None
    return GenerationJob(request, prompt_ids, sampling, stops, logprobs, blocks=None if request.images else blocks)


def _check_ids(ids: Sequence[int], vocab_size: int) -> tuple[Sequence[int], list[int]]:
    """Return the packed ids and their block hashes. Raises ClientError."""
    with contextlib.suppress(struct.error):
        packed_ids = pack_ids(ids)
        highest_id, blocks = scan(packed_ids)
        if highest_id < vocab_size:
            return packed_ids, blocks
    token = min(ids) if min(ids) < 0 else max(ids)
    raise invalid(f"token id {token} is outside the vocabulary of {vocab_size}", "prompt")


def strings_of(field: Any) -> tuple[str, ...]:
    return tuple(text for text in (field if isinstance(field, list) else [field]) if isinstance(text, str))


def validate_all(
    answers: Sequence[GenerationRequest],
    prompt_ids: Sequence[int],
    record: EndpointRecord,
    base_seed: int,
    *,
    seed_requests: bool = False,
) -> list[GenerationJob]:
    """Validate the choices for one prompt, which differ only in their seeds. Raises ClientError.

    A deterministic engine gives all unseeded requests the same seed, so several choices get seeds from `base_seed` on.
    With `seed_requests`, every sampled request does.
    """
    if stop_ids := answers[0].sampling.get("stop_token_ids"):
        # Ids outside the vocabulary can never match, and an engine uses stop ids as indices.
        valid_stops = {"stop_token_ids": [token for token in stop_ids if 0 <= token < record.vocab_size]}
        answers = [replace(answer, sampling=answer.sampling | valid_stops) for answer in answers]
    would_be_identical = len(answers) > 1 and record.deterministic
    wants_seed = would_be_identical or (seed_requests and answers[0].sampling.get("temperature") != 0)
    if wants_seed and answers[0].sampling.get("sampling_seed") is None:
        seeded = replace(answers[0], sampling={**answers[0].sampling, "sampling_seed": base_seed})
        answers = multiply(seeded, len(answers))
    first = validate(
        answers[0],
        prompt_ids,
        context_length=record.context_length,
        vocab_size=record.vocab_size,
        deterministic=record.deterministic,
    )
    jobs = [first]
    for request in answers[1:]:
        sampling = value.replace(first.sampling, seed=request.sampling.get("sampling_seed"))
        logprobs = None if first.logprobs is None else Logprobs()
        jobs.append(GenerationJob(request, first.prompt_ids, sampling, first.stops, logprobs))
    for job in jobs:
        job.eos_ids = record.eos_ids
        job.image_tokens = job.request.image_tokens
    return jobs


def context_exceeded(context_length: int, detail: str, param: str | None) -> ClientError:
    """Clients such as LiteLLM recognise this error by its first sentence, which OpenAI and SGLang also use."""
    message = f"This model's maximum context length is {context_length} tokens. {detail}"
    return invalid(message, param, code="context_length_exceeded")


def too_long(context_length: int, new: int) -> ClientError:
    """Return the error for a prompt that is too long but was not fully counted. `new` is the client's token limit."""
    detail = f"The prompt plus {new} new tokens exceed it." if new > 0 else "The prompt exceeds it."
    return context_exceeded(context_length, detail, "max_tokens" if 2 * new > context_length else "prompt")


def check_length(tokens: int, context_length: int) -> None:
    """Raise ClientError if the prompt leaves no room for output."""
    if tokens >= context_length - CONTEXT_RESERVE:
        allowed = context_length - CONTEXT_RESERVE - 1
        detail = f"Input length ({tokens} tokens) exceeds the maximum allowed length ({allowed} tokens)."
        raise context_exceeded(context_length, detail, "prompt")


def _check_logprobs(extra: dict[str, Any], vocab_size: int, prompt_tokens: int) -> None:
    """Reject what crashes an engine: more alternatives than its vocabulary, a list of counts, a start below -1."""
    if type(extra.get("return_logprob", False)) is not bool:
        raise invalid("return_logprob must be true or false", "return_logprob")
    top = extra.get("top_logprobs_num")
    if top is not None and (type(top) is not int or not 0 <= top <= vocab_size):
        raise invalid(f"top_logprobs_num must be between 0 and {vocab_size}", "top_logprobs_num")
    start = extra.get("logprob_start_len")
    if start is not None and (
        type(start) is not int or (extra.get("return_logprob") and not -1 <= start <= prompt_tokens)
    ):
        raise invalid(
            f"logprob_start_len must be between -1 and the prompt's {prompt_tokens} tokens", "logprob_start_len"
        )
    token_ids = extra.get("token_ids_logprob")
    if token_ids is not None and (
        not isinstance(token_ids, list)
        or not all(type(token) is int and 0 <= token < vocab_size for token in token_ids)
    ):
        raise invalid("token_ids_logprob must be a list of token ids in the vocabulary", "token_ids_logprob")


def _validate_sampling(request: GenerationRequest, max_new: int, vocab_size: int, *, deterministic: bool) -> Sampling:
    """Validate the sampling parameters. Iterates over the given ones, because most requests set only a few."""
    params = request.sampling
    fields: dict[str, Any] = {}
    for name, number in params.items():
        if name not in _NUMBERS or number is None:
            continue
        is_float = type(number) is float and isfinite(number)
        is_integer = type(number) is int and number.bit_length() <= 64
        if not (is_float or is_integer):
            raise invalid(f"{name} must be a number", name)
        if name in ("temperature", "top_p", "min_p") and number < 0:
            raise invalid(f"{name} must not be negative", name)
        if name not in ("top_p", "min_p"):
            fields[name] = float(number)
    if deterministic and params.get("min_p"):
        raise invalid("min_p is not supported in deterministic mode: it crashes SGLang (#33695)", "min_p")
    min_new = params.get("min_new_tokens") or 0
    if not isinstance(min_new, int) or min_new < 0 or min_new > max_new:
        raise invalid(f"min_tokens must be between 0 and max_tokens ({max_new})", "min_tokens")
    if stop_ids := params.get("stop_token_ids"):
        fields["stop_token_ids"] = frozenset(stop_ids)
    if bias := params.get("logit_bias"):
        fields["logit_bias"] = _validate_bias(bias, vocab_size)
    if request.extra or not _AFFECT_REPLAY_SAMPLING.isdisjoint(params):
        extras = {name for name in _AFFECT_REPLAY_TOP & request.extra.keys() if request.extra[name]}
        extras |= {"max_thinking_tokens"} & request.extra.keys()  # 0 is a budget too
        if "thinking_budget" in (params.get("custom_params") or ()):
            extras.add("max_thinking_tokens")
        if request.images:
            extras -= request.select_media().keys()  # loaded by the gateway, unlike those of `/generate`
        fields["extras"] = frozenset(
            extras | {name for name in _AFFECT_REPLAY_SAMPLING & params.keys() if params[name]}
        )
    if request.max_new is None or not request.limit_given:
        fields["open_ended"] = True
    seed = params.get("sampling_seed")
    ignore_eos = bool(params.get("ignore_eos"))
    return Sampling(max_new, min_new, seed=seed, ignore_eos=ignore_eos, **fields)


def _validate_bias(logit_bias: Any, vocab_size: int) -> tuple[tuple[int, float], ...]:
    try:
        bias = tuple((int(token), float(number)) for token, number in logit_bias.items())
    except AttributeError, OverflowError, TypeError, ValueError:
        raise invalid("logit_bias must map token ids to numbers", "logit_bias") from None
    if not all(0 <= token < vocab_size and isfinite(number) and number <= MAX_BIAS for token, number in bias):
        raise invalid(
            f"logit_bias must map token ids in the vocabulary to finite numbers up to {MAX_BIAS:g}", "logit_bias"
        )
    return bias
