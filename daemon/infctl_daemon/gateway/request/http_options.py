"""Does for a request what SGLang's HTTP layer would do with the group's flags and the client's headers."""

from collections.abc import Mapping
from typing import Any

import msgspec
from msgspec.structs import replace

from infctl.store.records.cluster import EndpointRecord, HttpOptions
from infctl_daemon.gateway.errors import invalid
from infctl_daemon.gateway.request.generation import GenerationRequest, RequestBatch, multiply

_GENERATING_APIS = ("generate", "completion", "chat", "responses", "messages")
_NEVER_PREFERRED = ("n", "stream_interval", "max_new_tokens")  # the last one is not kept in `sampling`
# SGLang prefers a parameter only where its route has set none. Its chats and completions set every usual one.
_NOT_PREFERRED = {
    "generate": _NEVER_PREFERRED,
    "responses": (*_NEVER_PREFERRED, "temperature", "top_p", "frequency_penalty", "presence_penalty", "stop"),
}


def apply_http_options(
    api: str, batch: RequestBatch, record: EndpointRecord, headers: Mapping[str, str]
) -> RequestBatch:
    """Return a copy of the batch, which may be prepared for another variant later. Raises ClientError."""
    if api not in _GENERATING_APIS:
        return batch
    options = record.http_options
    if not options.logit_processors and any(choice.extra.get("custom_logit_processor") for choice in batch.answers):
        message = "custom_logit_processor runs code in the engine, so its groups need --enable-custom-logit-processor"
        raise invalid(message, "custom_logit_processor")
    batch = replace(batch, incremental=api == "generate" and record.incremental_output)
    if batch.include_usage is None:
        batch.include_usage = options.include_usage
    if api == "chat":
        if options.return_input_ids or headers.get("x-sglext-return-input-ids") == "1":
            batch.returns = [*batch.returns, "input_ids"]
        if options.return_output_ids or headers.get("x-sglext-return-output-ids") == "1":
            batch.returns = [*batch.returns, "output_ids"]
    if options.preferred_sampling and api in _NOT_PREFERRED:
        prompts = [_prefer(api, first, options.preferred_sampling) for first in batch.answers[:: batch.per_prompt]]
        batch.answers = [choice for prompt in prompts for choice in multiply(prompt, batch.per_prompt)]
    if (key := headers.get("x-sgl-routing-key")) and key.isprintable():
        _set_field(batch, "routing_key", key)
    _set_labels(batch, options, headers)
    return batch


def _prefer(api: str, request: GenerationRequest, preferred: dict[str, Any]) -> GenerationRequest:
    defaults = {
        name: value for name, value in preferred.items() if value is not None and name not in _NOT_PREFERRED[api]
    }
    request = replace(request, sampling=defaults | request.sampling)
    if api == "generate" and not request.limit_given:
        request.max_new = preferred.get("max_new_tokens", request.max_new)
    return request


def _set_labels(batch: RequestBatch, options: HttpOptions, headers: Mapping[str, str]) -> None:
    """Keep only allowed labels: any other raises an exception in the loop that handles all of an engine's output."""
    labels = batch.answers[0].extra.get("custom_labels") or headers.get(options.labels_header)
    if not labels:
        return
    try:
        given = msgspec.convert(msgspec.json.decode(labels) if isinstance(labels, str) else labels, dict[str, Any])
    except ValueError, RecursionError, msgspec.MsgspecError:
        given = {}
    allowed = {name: str(value) for name, value in given.items() if name in options.labels}
    _set_field(batch, "custom_labels", allowed or None)
    if not allowed or len(allowed) < len(given):
        batch.ignored = [*batch.ignored, "custom_labels"]


def _set_field(batch: RequestBatch, name: str, value: Any) -> None:
    batch.answers = [replace(choice, extra=choice.extra | {name: value}) for choice in batch.answers]
