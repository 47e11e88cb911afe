"""Converts a request to and from the record that another gateway needs to take it over.

Whether a takeover is possible is decided at admission and reported to the client, so restoring fails only for a record
that a gateway did not write.
"""

from collections.abc import Sequence

import msgspec
from msgspec.structs import replace

from infctl.domain.model import CONTINUED, Contract
from infctl.store.records.cluster import EndpointRecord
from infctl.store.records.streams import Prompt, PromptRecord
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.journal.split_record import BLOCK_IDS
from infctl_daemon.gateway.protocols.registry import APIS
from infctl_daemon.gateway.request.generation import GenerationJob, GenerationRequest, RequestBatch, multiply
from infctl_daemon.gateway.request.prepared import PreparedRequest
from infctl_daemon.gateway.request.validation import validate_all

MAX_CHOICES = 100  # a takeover rewrites their records in one transaction
MAX_LOGPROBS = 64  # per token
MAX_PROMPT_LOGPROBS = 8 * 1024  # per prompt
DEFAULT_SEED = 42  # SGLang's own in deterministic mode; a record without a seed counts from it


class UnreadablePromptRecord(Exception):
    """The stored request cannot be restored."""


def blocker(batch: RequestBatch, jobs: Sequence[GenerationJob], contract: Contract) -> str:
    """Return a stable code for why a takeover is impossible, or "". `contract` is the request's weakest."""
    if contract not in CONTINUED:
        return "not-continuable"
    if len(jobs) > MAX_CHOICES or not all(map(_can_journal_logprobs, jobs[:: batch.per_prompt])):
        return "too-large"
    return ""


def estimate_size(prepared: PreparedRequest) -> int:
    """Return about how many bytes its prompt record takes if it shares nothing."""
    batch = prepared.batch
    size = len(msgspec.json.encode(replace(batch, answers=[], response=None)))
    size += batch.response.size if batch.response else 0
    for job in prepared.jobs[:: batch.per_prompt]:
        request = replace(job.request, prompt="")
        if request.images:
            size += request.media_bytes
            request.extra = request.extra | dict.fromkeys(request.select_media())
        size += 4 * len(job.prompt_ids) + len(job.text) + len(msgspec.json.encode(request))
    return size


def _can_journal_logprobs(job: GenerationJob) -> bool:
    """Return whether its log probabilities, if any, are small enough to be journalled."""
    if job.logprobs is None:
        return True
    extra = job.request.extra
    per_token = 1 + (extra.get("top_logprobs_num") or 0) + len(extra.get("token_ids_logprob") or ())
    start = extra.get("logprob_start_len")
    prompt_tokens = len(job.prompt_ids) - start if start is not None and start >= 0 else 0
    return per_token <= MAX_LOGPROBS and per_token * prompt_tokens <= MAX_PROMPT_LOGPROBS


def prompt_record_of(request_id: str, created: int, prepared: PreparedRequest, *, sync: bool) -> PromptRecord:
    batch = prepared.batch
    jobs = prepared.jobs
    first, *further = [
        Prompt(ids=_unpack(job.prompt_ids), text=job.text, asked=msgspec.to_builtins(replace(job.request, prompt="")))
        for job in jobs[:: batch.per_prompt]
    ]
    return PromptRecord(
        stream=request_id,
        surface=prepared.api,
        created=created,
        ids=first.ids,
        text=first.text,
        asked=first.asked,
        further=further,
        bundle=msgspec.to_builtins(replace(batch, answers=[])),
        resume=prepared.caller.options.resume,
        sync=sync,
        trace=str(prepared.caller.trace or ""),
        key_id=prepared.caller.principal.key_id,
    )


def _unpack(ids: Sequence[int]) -> list[int]:
    """A long prompt's record is built in a thread, where one call for all ids would hold the GIL throughout."""
    unpacked: list[int] = []
    for start in range(0, len(ids), BLOCK_IDS):
        unpacked += ids[start : start + BLOCK_IDS]
    return unpacked


def restore_jobs(prompt_record: PromptRecord, record: EndpointRecord) -> tuple[RequestBatch, list[GenerationJob]]:
    """Rebuild the jobs; `record` is an endpoint of the request's model. Raises UnreadablePromptRecord."""
    if prompt_record.api not in APIS:
        raise UnreadablePromptRecord(f"unknown API {prompt_record.surface!r}")
    try:
        batch = msgspec.convert(prompt_record.bundle, RequestBatch)
        first = Prompt(ids=prompt_record.ids, text=prompt_record.text, asked=prompt_record.asked)
        jobs = []
        for prompt in (first, *prompt_record.further):
            jobs += _restore_prompt_jobs(prompt, batch.per_prompt, record)
    except (msgspec.MsgspecError, ValueError) as error:
        raise UnreadablePromptRecord(str(error)) from None
    except ClientError as error:
        raise UnreadablePromptRecord(error.message) from None
    return replace(batch, answers=[job.request for job in jobs]), jobs


def _restore_prompt_jobs(prompt: Prompt, count: int, record: EndpointRecord) -> list[GenerationJob]:
    """Raises ClientError and MsgspecError."""
    request = replace(msgspec.convert(prompt.asked, GenerationRequest), prompt=prompt.ids)
    jobs = validate_all(multiply(request, count), prompt.ids, record, DEFAULT_SEED)
    for job in jobs:
        job.text = prompt.text
    return jobs
