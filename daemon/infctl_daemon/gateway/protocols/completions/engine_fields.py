"""Asks SGLang, through the engine plugin, about the fields of a completion that the gateway does not read."""

import msgspec
from msgspec.structs import replace

from infctl.domain.request.events import ErrorType
from infctl_daemon.gateway.errors import ClientError, engine_message, invalid
from infctl_daemon.gateway.protocols.refused_fields import split_guarded
from infctl_daemon.gateway.request.generation import RequestBatch
from infctl_daemon.gateway.request.prepared import ServedVariant
from infctl_daemon.gateway.request.size_limits import MAX_SETTINGS_BYTES, check_at_most, check_settings
from infctl_daemon.gateway.routing.worker_rpc import NoWorkerResponse, WorkerRpc
from infctl_engine.protocol import COMPLETION_PATH, CompletionChanges


async def render_completion(
    batch: RequestBatch, size: int, served: ServedVariant, rpc: WorkerRpc, pin: str
) -> RequestBatch:
    """Most completions have no such field, and need no worker. Raises ClientError."""
    if not batch.other:
        return batch
    changes = await _ask_engine(batch, served, rpc, pin) or CompletionChanges(ignored=list(batch.other))
    fields, guarded = split_guarded(changes.fields)
    added = len(changes.before) + len(changes.after)
    check_at_most(added * len(batch.answers), MAX_SETTINGS_BYTES, "characters across all choices", "suffix")
    answers = []
    for choice in batch.answers:
        prompt = choice.prompt
        if added:
            if batch.echo or not isinstance(prompt, str):
                raise invalid("suffix needs a prompt of text, and cannot be combined with echo", "suffix")
            prompt = changes.before + prompt + changes.after
        sampling = choice.sampling | changes.sampling_params
        answers.append(replace(choice, prompt=prompt, sampling=sampling, extra=fields | choice.extra))
    check_settings(answers[:: batch.per_prompt], batch.per_prompt)
    return replace(batch, answers=answers, other={}, ignored=batch.ignored + changes.ignored + guarded)


async def _ask_engine(batch: RequestBatch, served: ServedVariant, rpc: WorkerRpc, pin: str) -> CompletionChanges | None:
    """Return None if the engine has no plugin, or one of an earlier release. Raises ClientError."""
    if not served.has_chat_layer:
        return None
    try:
        reply = await rpc.post(served.record, COMPLETION_PATH, batch.other, pin, refusals=(400, 404))
    except NoWorkerResponse as error:
        raise error.to_client_error(f"no worker of {served.record.model} could read the completion") from None
    if reply.status == 404:
        return None
    if reply.status == 400:
        raise invalid(engine_message(reply.body))
    try:
        return msgspec.json.decode(reply.body, type=CompletionChanges)
    except msgspec.MsgspecError:
        raise ClientError(ErrorType.INTERNAL, f"{reply.group} returned an invalid {COMPLETION_PATH} response") from None
