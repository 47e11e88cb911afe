"""Parses `POST /v1/completions`: OpenAI's fields and SGLang's extensions."""

from typing import Any, cast

from infctl_daemon.gateway.errors import invalid
from infctl_daemon.gateway.protocols.json_body import LaxDecoder, decode, raw_fields, split_ids
from infctl_daemon.gateway.protocols.refused_fields import split_guarded
from infctl_daemon.gateway.protocols.sampling import SamplingBody, check_alternatives, extra_of, returns_of, sampling_of
from infctl_daemon.gateway.request.generation import GenerationRequest, RequestBatch, check_count, check_total, multiply
from infctl_daemon.gateway.request.size_limits import check_settings, checked_rids


class CompletionBody(SamplingBody, kw_only=True):
    """The fields that only completions have."""

    prompt: str | list[int | str | list[int]]
    max_tokens: int | None = 16
    best_of: int | None = None
    echo: bool = False
    logprobs: int | None = None


_decoder = LaxDecoder(CompletionBody)


def read_completion(body: bytes) -> RequestBatch:
    """Parse a body. Raises ClientError naming the invalid field."""
    fields = decode(raw_fields, body)
    other, guarded = split_guarded(_decoder.other_fields(fields))
    ids, body = split_ids(body, fields, "prompt")
    parsed: CompletionBody = _decoder.decode(body)
    keep = check_count(parsed.n)
    per_prompt = check_count(max(keep, parsed.best_of or 0), "best_of")
    if per_prompt > keep and parsed.stream:
        raise invalid("best_of cannot be streamed: choices are ranked when all have finished", "best_of")
    if parsed.logprobs is not None:
        check_alternatives(parsed.logprobs, "logprobs")
    prompts = _list_prompts(parsed.prompt if ids is None else [ids])
    check_total(len(prompts), per_prompt)
    sampling, ignored = sampling_of(parsed)
    requests = [
        GenerationRequest(
            model=parsed.model,
            prompt=prompt,
            sampling=sampling,
            max_new=parsed.max_tokens,
            extra=extra_of(parsed, number, len(prompts)) | _logprob_fields(parsed, compare=per_prompt > keep),
            may_be_empty=parsed.echo,
        )
        for number, prompt in enumerate(prompts)
    ]
    check_settings(requests, per_prompt)
    return RequestBatch(
        [choice for request in requests for choice in multiply(request, per_prompt)],
        stream=parsed.stream,
        per_prompt=per_prompt,
        keep=keep,
        token_ids=parsed.return_token_ids,
        include_usage=parsed.include_usage,
        echo=parsed.echo,
        top_logprobs=parsed.logprobs,
        recovery=parsed.recovery,
        rids=checked_rids(parsed.rid, len(prompts)),
        returns=returns_of(parsed),
        ignored=guarded + ignored,
        other=other,
    )


def _logprob_fields(parsed: CompletionBody, *, compare: bool) -> dict[str, Any]:
    extra: dict[str, Any] = {}
    if parsed.logprobs is not None or compare:
        extra["return_logprob"] = True
        extra["top_logprobs_num"] = parsed.logprobs or 0
    if parsed.logprobs is not None and parsed.echo:
        extra["logprob_start_len"] = 0
    return extra


def _list_prompts(prompt: str | list[int | str | list[int]]) -> list[str | list[int]]:
    """Normalise `prompt` (text, token ids, or a list of either) to a list of prompts."""
    if isinstance(prompt, str):
        return [prompt]
    if {*map(type, prompt)} <= {int}:
        return [cast("list[int]", prompt)]
    prompts = [element for element in prompt if not isinstance(element, int)]
    if len(prompts) != len(prompt) or len({isinstance(element, str) for element in prompts}) != 1:
        raise invalid("prompt must be a string, a list of token ids, or a list of either", "prompt")
    return prompts
