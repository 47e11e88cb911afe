"""Requests that are alike: an application sends the same head and the same settings with one prompt after the other.

Kept true: two requests of one `kind` differ in nothing that the gateway reads but their prompt and their limit on new
tokens, so what was found out about the rest of one holds for the other. Whatever a precedent covers `fit` accepts as it
is; where that is a close thing, it is not covered. Nothing is refused here.
"""

from __future__ import annotations

import re
from typing import Any

import msgspec
from tokenizers import Tokenizer

from infctl.domain.replay import CONTEXT_RESERVE, Continue
from infctl.store.records import EndpointRecord
from infctl_daemon.gateway.asked import Job
from infctl_daemon.gateway.engine_request import request_body
from infctl_daemon.gateway.frame_shapes import read_object
from infctl_daemon.gateway.logprobs import ABOUT_THE_PROMPT
from infctl_daemon.gateway.sse import encode

LARGEST = 16 * 1024  # bytes of a request: it is decoded twice, and beside a longer prefill nobody sees what is won
_GENERATE, _COMPLETIONS = b"POST /generate ", b"POST /v1/completions "
_OF_PROXIES = re.compile(rb"\n(?i:x-request-id|x-forwarded-for|x-real-ip|x-amzn-trace-id): [ -~]{1,200}\r(?=\n)")

Kind = tuple[bytes, str, bytes]  # the head, the prompt's field, the other fields


class Parts(msgspec.Struct):
    """Nothing of `prompt` is checked yet; `limit` None: the request names none."""

    kind: Kind
    prompt: Any
    limit: int | None


def split(data: bytes) -> tuple[bytes, bytes] | None:
    """Of one whole HTTP request for tokens: its head without what is another each time, and its body."""
    if len(data) > LARGEST or not data.startswith((_GENERATE, _COMPLETIONS)):
        return None
    head, _, body = data.partition(b"\r\n\r\n")
    before, length, after = (head + b"\r\n").partition(b"ength: %d\r" % len(body))  # content-length, in either case
    return (_OF_PROXIES.sub(b"", before + after), body) if length else None


def take_apart(head: bytes, body: bytes) -> Parts | None:
    """Of what `split` gives; None where the body is no JSON object."""
    try:
        fields = read_object(body)
        if head.startswith(_GENERATE):
            name = "text" if fields.get("input_ids") is None else "input_ids"
            limit = _take_number(fields.get("sampling_params"), "max_new_tokens")
        else:
            name, limit = "prompt", _take_number(fields, "max_tokens")
        prompt = fields.pop(name, None)
        return Parts((head, name, encode(fields)), prompt, limit)
    except (msgspec.MsgspecError, ValueError, RecursionError):
        return None


def _take_number(fields: Any, name: str) -> int | None:
    if type(fields) is not dict or type(number := fields.get(name)) is not int:
        return None
    fields[name] = 0
    return number


class Precedent(msgspec.Struct, frozen=True):
    """What a job is without its prompt and its limit. `default` is the limit of a kind that names none."""

    model: str
    is_text: bool
    sampling: dict[str, Any]
    extra: dict[str, Any]
    default: int | None
    min_new: int
    logit_bias: tuple[tuple[int, float], ...]
    context_length: int
    vocab_size: int
    tokenizer: Tokenizer

    def covers(self, prompt: Any, limit: int | None) -> tuple[list[int], int] | None:
        """Prompt ids and limit of another request of its kind."""
        if limit is None:
            limit = self.default
        if type(prompt) is not (str if self.is_text else list) or limit is None or limit < max(1, self.min_new):
            return None
        ids: Any = self.tokenizer.encode(prompt).ids if self.is_text else prompt
        if {*map(type, ids)} != {int} or min(ids) < 0 or max(ids) >= self.vocab_size:
            return None
        return (ids, limit) if len(ids) + limit + CONTEXT_RESERVE < self.context_length else None

    def body(self, rid: str, ids: list[int], limit: int) -> bytes:
        """For the engine, of what it covers."""
        return request_body(rid, ids, self.sampling, Continue(limit, self.min_new, self.logit_bias), self.extra)


def precedent_of(job: Job, record: EndpointRecord, tokenizer: Tokenizer, *, names_limit: bool) -> Precedent | None:
    """`job` was found to fit `record`. None where more of it depends on the prompt, or on the worker."""
    asked, sampling = job.asked, job.sampling
    if sampling.extras or job.logprobs is not None or (asked.extra.get(ABOUT_THE_PROMPT) or 0) > 0:
        return None
    return Precedent(
        model=asked.model,
        is_text=isinstance(asked.prompt, str),
        sampling=asked.sampling,
        extra=asked.extra,
        default=None if names_limit else asked.max_new,
        min_new=sampling.min_new,
        logit_bias=sampling.logit_bias,
        context_length=record.context_length,
        vocab_size=record.vocab_size,
        tokenizer=tokenizer,
    )
