"""The body of SGLang's native `POST /generate`: single requests, batches and n > 1, as streams to be run.

Nothing passes that runs client code in an engine (`custom_logit_processor`), nor fields by which one client could
reach another's request or tie its own to one worker's memory (`rid`, PD bootstrap), nor those that name an address
for the worker to contact. Media are checked (`media.py`); the rest travels unchanged.
"""

from __future__ import annotations

from typing import Any, cast

import msgspec

from infctl_daemon.gateway.asked import Asked, Bundle, check_count, check_total, multiply
from infctl_daemon.gateway.body_json import decode
from infctl_daemon.gateway.errors import invalid
from infctl_daemon.gateway.media import MEDIA_FIELDS, AllowedHosts, checked_media
from infctl_daemon.gateway.sizes import MAX_FIELDS, check_at_most, check_settings

NEVER_FORWARDED = ("custom_logit_processor",)
_OURS = frozenset({"rid", "stream", "input_ids", "text", "sampling_params", "bootstrap_host", "bootstrap_port",
                   "bootstrap_room", "routed_dp_rank", "disagg_prefill_dp_rank", "model", "background",
                   "recovery", "encoder_urls", "encoder_handoff", "http_worker_ipc", "kv_hints"})  # fmt: skip
# in a batch, a list of these has one entry for each prompt
_PER_PROMPT = ("return_logprob", "logprob_start_len", "top_logprobs_num", "token_ids_logprob", "lora_path",
               "image_data", "video_data", "audio_data", "session_params", "return_hidden_states", "extra_key",
               "priority", "cache_salt")  # fmt: skip
DEFAULT_NEW_TOKENS = 128  # SGLang's own default on /generate


class GenerateBody(msgspec.Struct):
    """The part we look at."""

    text: str | list[str] | None = None
    input_ids: list[int | list[int]] | None = None
    sampling_params: dict[str, Any] | list[dict[str, Any]] | None = None
    stream: bool = False
    model: str | None = None
    recovery: str | None = None


_decoder = msgspec.json.Decoder(GenerateBody)
_fields = msgspec.json.Decoder(dict[str, msgspec.Raw])
_any = msgspec.json.Decoder()


def read_generate(body: bytes, media_hosts: AllowedHosts = ()) -> Bundle:
    """The model's name may be empty. Raises ClientError with the field at fault."""
    extra = _forwarded(body, media_hosts)
    asked: GenerateBody = decode(_decoder, body)
    if (asked.text is None) == (asked.input_ids is None):
        raise invalid("exactly one of text and input_ids is needed", "text")
    prompts, batch = _prompts(asked)
    check_total(len(prompts), 1)
    given = asked.sampling_params
    if isinstance(given, list) and (not batch or len(given) != len(prompts)):
        raise invalid(f"sampling_params has {len(given)} entries for {len(prompts)} prompts", "sampling_params")
    singles = [
        _one(
            asked.model or "",
            prompt,
            (given[i] if isinstance(given, list) else given) or {},
            _of(extra, i, len(prompts)) if batch else extra,
        )
        for i, prompt in enumerate(prompts)
    ]
    counts = {n for _, n in singles}
    if len(counts) != 1:
        raise invalid("n must be the same for every prompt of a batch", "n")
    (n,) = counts
    check_total(len(prompts), n)
    check_settings([single for single, _ in singles], n)
    answers = [one for single, _ in singles for one in multiply(single, n)]
    return Bundle(answers, stream=asked.stream, per_prompt=n, keep=n, listed=batch or n > 1, recovery=asked.recovery)


def _forwarded(body: bytes, media_hosts: AllowedHosts) -> dict[str, Any]:
    """Return the fields that only the engine reads. Raises ClientError."""
    fields = decode(_fields, body)
    check_at_most(len(fields), MAX_FIELDS, "fields", "body")
    extra = {name: decode(_any, raw) for name, raw in fields.items() if name not in _OURS}
    for name in NEVER_FORWARDED:
        if extra.get(name) is not None:
            raise invalid(f"{name} is never forwarded: it runs client code", name)
    for name in MEDIA_FIELDS.keys() & extra.keys():
        extra[name] = checked_media(name, extra[name], media_hosts)
    return extra


def _prompts(asked: GenerateBody) -> tuple[list[str | list[int]], bool]:
    """The prompts, and whether they came as a batch (whose answer is a list even for one of them)."""
    if isinstance(asked.text, str):
        return [asked.text], False
    if asked.text is not None:
        if not asked.text:
            raise invalid("text is an empty list", "text")
        return list(asked.text), True
    given = asked.input_ids or []
    if {*map(type, given)} <= {int}:
        return [cast("list[int]", given)], False
    lists = [one for one in given if isinstance(one, list)]
    if len(lists) != len(given):
        raise invalid("input_ids is a list of ids, or a list of such lists", "input_ids")
    return list(lists), True


def _of(extra: dict[str, Any], number: int, total: int) -> dict[str, Any]:
    """The fields of one prompt of a batch. Raises ClientError where a list has another length."""
    mine = dict(extra)
    for name in _PER_PROMPT:
        value = extra.get(name)
        if not isinstance(value, list) or (name == "token_ids_logprob" and not any(isinstance(v, list) for v in value)):
            continue
        if len(value) != total:
            raise invalid(f"{name} has {len(value)} entries for {total} prompts", name)
        mine[name] = value[number]
    return mine


def _one(model: str, prompt: str | list[int], sampling: dict[str, Any], extra: dict[str, Any]) -> tuple[Asked, int]:
    check_at_most(len(sampling), MAX_FIELDS, "fields", "sampling_params")
    sampling = dict(sampling)
    if "custom_params" in sampling:
        raise invalid("custom_params belong to custom_logit_processor, which is never forwarded", "custom_params")
    sampling.pop("stream_interval", None)  # how often an engine speaks: a long silence would look like a mute worker
    n = check_count(sampling.pop("n", None))
    limit_given = "max_new_tokens" in sampling
    max_new = sampling.pop("max_new_tokens", DEFAULT_NEW_TOKENS)
    if max_new is not None and (not isinstance(max_new, int) or isinstance(max_new, bool)):
        raise invalid("max_new_tokens must be a whole number", "max_new_tokens")
    asked = Asked(model=model, prompt=prompt, sampling=sampling, max_new=max_new, extra=extra, limit_given=limit_given)
    return asked, n
