"""Size and count limits of a request, checked before the work that they bound (docs/reference/client-limits.md)."""

import asyncio
import re
from collections.abc import Sequence, Sized
from itertools import accumulate, chain
from typing import Any, NamedTuple

import msgspec

from infctl.domain.request.events import ErrorType
from infctl_daemon.gateway.errors import ClientError, invalid
from infctl_daemon.gateway.request.generation import GenerationRequest, RequestBatch, for_prompt
from infctl_daemon.gateway.request.media import MEDIA_FIELDS
from infctl_daemon.gateway.request.validation import context_exceeded

KIB = 1024
MIB = 1024 * 1024
MAX_BODY = 8 * MIB
BYTES_PER_TOKEN = 24  # for a body that fills the context: `\uXXXX` takes six bytes per character
ASSUMED_CONTEXT = 2**20  # until a group is known, so that a long request gets a retryable error
MAX_VALUES = 1_500_000  # about 40 bytes each once decoded
MAX_OBJECTS = 300_000  # strings, arrays and objects: up to 200 bytes each once decoded
MAX_KEYS = 65_536  # of one object with scalar values, such as `logit_bias`
MAX_DEPTH = 128  # far below Python's recursion limit
MAX_FIELDS = 256  # several times as many as SGLang's requests have
MAX_MESSAGES = 32_768  # a million tokens in messages of 32
MAX_TOOLS = 2048  # with a typical schema of 1 KiB each, they fill MAX_TOOL_BYTES
MAX_TOOL_BYTES = 2 * MIB
MAX_NAME = 1024  # enough for a path
MAX_STOPS = 64  # this and their length bound the search after each token
MAX_STOP_LENGTH = 4096
MAX_FIELD_BYTES = 64 * KIB
# Each choice is a separate request to a worker, so these count once per choice.
MAX_SETTINGS_BYTES = 8 * MIB
MAX_MEDIA_BYTES = 128 * MIB
MAX_PROMPT_TOKENS = 16_000_000
# Work on more than this is done in steps, between which the other streams get YIELD_SECONDS.
SLICE_BYTES = MIB
SLICE_TOKENS = 200_000
YIELD_SECONDS = 0.005

_LARGE_FIELDS = {
    **dict.fromkeys(("json_schema", "ebnf", "structural_tag", "token_ids_logprob", "token_ids_logprob_rows"), MIB),
    **dict.fromkeys(("logit_bias", "positional_embed_overrides", "custom_logit_processor", "custom_params"), 4 * MIB),
}
_BOUND_BY_BODY = frozenset({*MEDIA_FIELDS, "input_embeds"})
_NOT_STRUCTURE = bytes(set(range(256)) - set(b'"[]{},:'))
# What precedes base64: the head of a data URL, or a key under which an API takes it bare.
_BEFORE_MEDIA = re.compile(rb';base64,|"(?:(?:image_|video_|audio_)?(?:data|url)|images?)":[\s\[]{0,64}"(?!data:)')
_NESTING = dict(zip(b"[{]}", (1, 1, -1, -1), strict=True))


class BodyLimits(NamedTuple):
    """A body's maximum bytes (after decompression), JSON values, and entries in one array, for this `context`.

    Inline media may take `media` bytes beyond `size`.
    """

    size: int
    values: int
    array: int
    context: int = ASSUMED_CONTEXT
    media: int = 0


class OutputLimits(NamedTuple):
    """The settings `maxChoices` and `maxTopLogprobs`."""

    choices: int
    top_logprobs: int

    def check(self, api: str, batch: RequestBatch) -> None:
        """Raises ClientError."""
        if len(batch.answers) > self.choices:
            message = f"{len(batch.answers)} choices exceed the limit of {self.choices} per request (maxChoices)"
            raise invalid(message, "n")
        for request in batch.answers[:: batch.per_prompt]:
            count = request.extra.get("top_logprobs_num")
            if isinstance(count, int) and count > self.top_logprobs:
                name = {"generate": "top_logprobs_num", "completion": "logprobs"}.get(api, "top_logprobs")
                raise invalid(f"{name} must be between 0 and {self.top_logprobs} (maxTopLogprobs)", name)


def body_limits(configured: int | None, context_length: int, media_bytes: int = 0) -> BodyLimits:
    """Return limits that admit a prompt of `context_length` tokens (0: not known yet). `configured`: `maxBodyBytes`."""
    context_length = context_length or ASSUMED_CONTEXT
    size = configured or max(MAX_BODY, BYTES_PER_TOKEN * context_length)
    values = max(MAX_VALUES, context_length + MAX_OBJECTS, (configured or 0) // 6)
    media = 0 if configured else media_bytes * 4 // 3  # as base64
    return BodyLimits(size, values, max(MAX_OBJECTS, context_length), context_length, media)


async def yield_after(tokens: int) -> None:
    """Let the other streams run between two passes over a very long prompt."""
    if tokens > SLICE_TOKENS:
        await asyncio.sleep(YIELD_SECONDS)


def too_large(problem: str) -> ClientError:
    return ClientError(ErrorType.INVALID_REQUEST, f"the body {problem}", code="body_too_large", status=413)


def _check_text_size(body: bytes, limit: int) -> None:
    """Raise ClientError if the body has more than `limit` bytes besides its inline media."""
    media = 0
    position = 0
    while match := _BEFORE_MEDIA.search(body, position, media + limit):
        position = max(match.end(), body.find(b'"', match.end()))
        media += position - match.end()
    if len(body) - media > limit:
        raise too_large(f"is larger than {limit} bytes, not counting media")


def check_json(body: bytes, limits: BodyLimits) -> None:
    """Reject JSON that is too deep or has too many values, without decoding it. Raises ClientError."""
    if len(body) > limits.size:
        _check_text_size(body, limits.size)
    if len(body) <= MAX_KEYS and body.count(b"[") + body.count(b"{") <= MAX_DEPTH:
        return
    if b"\\" in body:
        body = body.replace(b"\\\\", b"").replace(b'\\"', b"")
    punctuation = body.translate(None, _NOT_STRUCTURE)
    objects = punctuation.count(b'"') // 2
    if objects <= MAX_OBJECTS:
        punctuation = b"".join(punctuation.split(b'"')[::2])  # drops what is inside strings
        objects += punctuation.count(b"[") + punctuation.count(b"{")
    if objects > MAX_OBJECTS:
        raise too_large(f"has more than {MAX_OBJECTS} strings, arrays and objects")
    if punctuation.count(b",") >= limits.values:
        raise too_large(f"has more than {limits.values} values")
    if b":," * MAX_KEYS in punctuation:
        raise too_large(f"has an object with more than {MAX_KEYS} keys")
    if b"," * limits.array in punctuation:
        raise context_exceeded(limits.context, f"An array has more than {limits.array} entries.", None)
    brackets = punctuation.translate(None, b",:")[: 2 * MAX_OBJECTS]
    if max(accumulate(map(_NESTING.__getitem__, brackets)), default=0) > MAX_DEPTH:
        raise invalid(f"the body is nested deeper than {MAX_DEPTH} levels", code="malformed_json")


def check_at_most(count: int, limit: int, unit: str, param: str) -> None:
    """Raise ClientError if the field `param` has more than `limit` of `unit`."""
    if count > limit:
        raise invalid(f"{param} has {count} {unit}; the limit is {limit}", param, code="field_too_large")


def check_bytes(value: Any, limit: int, param: str) -> int:
    """Return the size of a field as JSON. Raises ClientError above `limit`."""
    if isinstance(value, Sized):
        check_at_most(len(value), limit, "characters" if isinstance(value, str) else "entries", param)
    size = len(msgspec.json.encode(value))
    check_at_most(size, limit, "bytes", param)
    return size


def check_settings(prompts: Sequence[GenerationRequest], per_prompt: int) -> None:
    """Check the size of all forwarded fields but the prompt, for `per_prompt` choices each. Raises ClientError."""
    total = media = 0
    for request in prompts:
        check_at_most(len(request.model), MAX_NAME, "characters", "model")
        _check_stops(request.sampling.get("stop") or [])
        if not isinstance(request.extra.get("cache_salt") or "", str):
            raise invalid("cache_salt must be a string, or a list with one string for each prompt", "cache_salt")
        for name, value in chain(request.sampling.items(), request.extra.items()):
            if len(name) > MAX_NAME:
                check_at_most(len(name), MAX_NAME, "characters in its name", name[:40])
            if name in _BOUND_BY_BODY and value is request.extra.get(name):
                media += per_prompt * len(msgspec.json.encode(value)) if len(prompts) * per_prompt > 1 else 0
                check_at_most(media, MAX_MEDIA_BYTES, "bytes across all choices", name)
            elif type(value) in (str, list, dict):
                total += per_prompt * check_bytes(value, _LARGE_FIELDS.get(name, MAX_FIELD_BYTES), name)
        if total > MAX_SETTINGS_BYTES:
            message = f"the parameters of all choices together exceed {MAX_SETTINGS_BYTES} bytes"
            raise invalid(message, "n", code="field_too_large")


def checked_rids(rid: str | list[str] | None, prompts: int) -> list[str]:
    """Return the client's id for each prompt; as in SGLang, one string is a prefix for several. Raises ClientError."""
    if not rid:
        return []
    for request_id in [rid] if isinstance(rid, str) else rid:
        check_at_most(len(request_id), MAX_NAME, "characters", "rid")
    if isinstance(rid, str) and prompts > 1:
        return [f"{rid}_{number}" for number in range(prompts)]
    return [for_prompt(rid, "rid", number, prompts) for number in range(prompts)]


def _check_stops(stop_field: Any) -> None:
    stops = [stop_field] if isinstance(stop_field, str) else stop_field
    if not isinstance(stops, list) or len(stops) > MAX_STOPS or not all(isinstance(stop, str) for stop in stops):
        raise invalid(f"stop must be a string or a list of at most {MAX_STOPS} strings", "stop")
    for stop in stops:
        check_at_most(len(stop), MAX_STOP_LENGTH, "characters in one string", "stop")
