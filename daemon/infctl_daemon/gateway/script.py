"""A request as the store keeps it, and read back by a gateway that goes on with it.

What can be gone on with elsewhere is decided at admission and told to the client; nothing here fails at the moment when
it is needed, unless the record was written by a stranger.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
from msgspec.structs import replace

from infctl.domain.model import Contract
from infctl.domain.trace_context import TraceParent
from infctl.store.records import EndpointRecord
from infctl.store.stream_records import Prompt, PromptRecord
from infctl_daemon.gateway.asked import Asked, Bundle, Job, multiply
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.fit import fit_all
from infctl_daemon.gateway.order import SurfaceName

MOST_ANSWERS = 100  # their records change hands in one transaction
MOST_IDS = 64 * 1024  # of all prompts: half a megabyte in the store
MOST_LISTED = 64  # log probabilities of one token
MOST_LISTED_PROMPT = 8 * 1024  # and of all tokens of a prompt
MOST_BYTES = 512 * 1024  # of all else that the client asked for
DEFAULT_SEED = 42  # SGLang's own in deterministic mode; older gateways counted from it and stored no seed


class Unreadable(Exception):
    """The store holds no request that this gateway could go on with."""


def hindrance(bundle: Bundle, jobs: Sequence[Job], contract: Contract) -> str:
    """Why no other gateway could go on with the request: a stable word, "" where one could. `contract`: the weakest."""
    if contract not in (Contract.EXACT, Contract.CONTINUABLE):
        return "not-continuable"
    ids, rest = 0, []
    for job in jobs[:: bundle.per_prompt]:
        ids += len(job.prompt_ids)
        if len(jobs) > MOST_ANSWERS or ids > MOST_IDS or not _can_be_listed(job):
            return "too-large"
        rest.append((replace(job.asked, prompt=""), job.text))
    return "too-large" if len(msgspec.json.encode((rest, replace(bundle, answers=[])))) > MOST_BYTES else ""


def _can_be_listed(job: Job) -> bool:
    """Whether its log probabilities, if it has any, find room beside its tokens."""
    if job.logprobs is None:
        return True
    asked = job.asked.extra
    each = 1 + (asked.get("top_logprobs_num") or 0) + len(asked.get("token_ids_logprob") or ())
    start = asked.get("logprob_start_len")
    listed = len(job.prompt_ids) - start if start is not None and start >= 0 else 0
    return each <= MOST_LISTED and each * listed <= MOST_LISTED_PROMPT


def script_of(
    request: str,
    surface: SurfaceName,
    created: int,
    bundle: Bundle,
    jobs: Sequence[Job],
    *,
    resume: bool,
    sync: bool,
    trace: TraceParent | None = None,
) -> PromptRecord:
    first, *further = [
        Prompt(ids=job.prompt_ids, text=job.text, asked=msgspec.to_builtins(replace(job.asked, prompt="")))
        for job in jobs[:: bundle.per_prompt]
    ]
    return PromptRecord(
        stream=request,
        surface=surface.value,
        created=created,
        ids=first.ids,
        text=first.text,
        asked=first.asked,
        further=further,
        bundle=msgspec.to_builtins(replace(bundle, answers=[])),
        resume=resume,
        sync=sync,
        trace=str(trace or ""),
    )


def read_back(script: PromptRecord, record: EndpointRecord) -> tuple[SurfaceName, Bundle, list[Job]]:
    """`record` is an endpoint of the request's model. Raises Unreadable."""
    try:
        surface = SurfaceName(script.surface)
        bundle = msgspec.convert(script.bundle, Bundle)
        jobs = [
            job
            for prompt in (Prompt(ids=script.ids, text=script.text, asked=script.asked), *script.further)
            for job in _jobs(prompt, bundle.per_prompt, record)
        ]
    except (msgspec.MsgspecError, ValueError) as error:
        raise Unreadable(str(error)) from None
    except ClientError as error:
        raise Unreadable(error.message) from None
    return surface, replace(bundle, answers=[job.asked for job in jobs]), jobs


def _jobs(prompt: Prompt, answers: int, record: EndpointRecord) -> list[Job]:
    """Raises ClientError and MsgspecError."""
    asked = replace(msgspec.convert(prompt.asked, Asked), prompt=prompt.ids)
    jobs = fit_all(multiply(asked, answers), prompt.ids, record, DEFAULT_SEED)
    for job in jobs:
        job.text = prompt.text
    return jobs
