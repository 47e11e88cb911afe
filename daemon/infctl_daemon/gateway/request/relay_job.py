"""Checks a request against its model's task, and makes the job of a relayed request."""

from typing import Any

from infctl.domain.engine.embedding import EMBEDDINGS, RERANK, TASK_PATHS, can_serve, task_of
from infctl.domain.model import Role
from infctl.domain.request.replay import Sampling
from infctl.store.records.cluster import EndpointRecord
from infctl_daemon.gateway.errors import invalid, not_served
from infctl_daemon.gateway.request.generation import GenerationJob, GenerationRequest
from infctl_daemon.gateway.request.prepared import ServedVariant
from infctl_daemon.gateway.request.relayed import RELAY
from infctl_daemon.gateway.request.size_limits import MAX_PROMPT_TOKENS, check_at_most

BYTES_PER_TOKEN = 4  # typical of English text
NOT_LISTED = (
    "no engine offers it to clients; check the method and path, "
    "and that the model has a unified group with the engine plugin"
)


def check_route(api: str, record: EndpointRecord) -> None:
    """Raise ClientError unless the endpoint serves this API."""
    if api == RELAY:
        return  # the plugin refuses what its model cannot do
    task = task_of(record.role)
    is_paired_rerank = api == RERANK and record.role in (Role.PREFILL, Role.DECODE)
    if is_paired_rerank or not can_serve(task, task_of(api)):
        path = TASK_PATHS.get(task, "/v1/chat/completions")
        raise invalid(f"{record.model} does not serve this route; use POST {path}", "model", code="wrong_route")


def make_relay_job(task: str, request: GenerationRequest, served: ServedVariant) -> GenerationJob:
    """The engine tokenises the inputs and checks their lengths, so the job has an estimate. Raises ClientError."""
    fields = request.relayed.fields
    record = served.record
    max_new = 0
    if task == RERANK:
        name = "documents"
        query_tokens = _estimate_tokens(fields["query"]) + _estimate_tokens(fields.get("instruct"))
        tokens = query_tokens * len(fields[name]) + _estimate_tokens(fields[name])
    elif task == EMBEDDINGS:
        name = "input"
        _check_ids(fields[name], record.vocab_size)
        tokens = _estimate_tokens(fields[name])
    else:
        if not any(request.relayed.route in endpoint.routes for endpoint in served.endpoints):
            raise not_served(request.relayed.route, NOT_LISTED)
        name = "body"
        tokens = _estimate_tokens(fields)
        max_new = min(request.max_new or 0, record.context_length)
    check_at_most(tokens, MAX_PROMPT_TOKENS, "input tokens", name)
    sampling = Sampling(max_new=max_new, task=task)
    return GenerationJob(request, prompt_ids=[], sampling=sampling, stops=(), image_tokens=max(1, tokens))


def _estimate_tokens(content: object) -> int:
    if isinstance(content, str):
        is_media = content.startswith("data:") and ";base64," in content
        return 1 if is_media else 1 + len(content.encode()) // BYTES_PER_TOKEN
    if isinstance(content, dict):
        return sum(map(_estimate_tokens, content.values()))
    if isinstance(content, list) and content:
        return len(content) if isinstance(content[0], int) else sum(map(_estimate_tokens, content))
    return 0


def _check_ids(inputs: Any, vocab_size: int) -> None:
    if isinstance(inputs[0], list):
        for ids in inputs:
            _check_ids(ids, vocab_size)
    elif isinstance(inputs[0], int) and not 0 <= min(inputs) <= max(inputs) < vocab_size:
        raise invalid(f"input has a token id outside the model's vocabulary of {vocab_size}; send text", "input")
