"""SGLang's `meta_info` for a whole stream. An engine's own describes only one attempt."""

from collections.abc import Sequence
from typing import Any

from infctl_daemon.gateway.request.generation import GenerationJob
from infctl_daemon.gateway.request.logprobs import empty_lists

ABORT_REASON = {"type": "abort", "message": "Aborted", "status_code": None, "err_type": None}


def finish_reason(job: GenerationJob, ids: Sequence[int], reason: str, matched: str | int | None) -> dict[str, Any]:
    """`ignored_stop` is where the output `ids` would have ended without `ignore_eos`."""
    if reason == "abort":
        return ABORT_REASON
    if reason != "length":
        return {"type": reason, "matched": matched}
    stops = job.sampling.stop_token_ids.union(job.eos_ids) if job.sampling.ignore_eos else ()
    ignored = ({"position": position} for position, token in enumerate(ids if stops else (), 1) if token in stops)
    return {"type": reason, "length": len(ids), "ignored_stop": next(ignored, None)}


def weight_versions(revision: str, count: int) -> dict[str, Any]:
    """Build SGLang's fields for the version of the weights. All `count` tokens of a stream come from one revision."""
    return {"weight_version": revision, "weight_versions": [{"version": revision, "start": 0, "end": count}]}


def meta_info(
    job: GenerationJob,
    engine: dict[str, Any],
    name: str,
    revision: str,
    count: int,
    finish: dict[str, Any] | None,
    start: int = 0,
) -> dict[str, Any]:
    """Return the `engine`'s fields, corrected for a stream of `count` tokens whose id is `name`.

    Log probabilities begin at token `start`.
    """
    meta = {
        "reasoning_tokens": 0,
        **({} if count else empty_lists(job.request.extra)),
        **(engine if job.logprobs is None else job.logprobs.into(engine, count, start)),
        "id": name,
        "finish_reason": finish,
        "prompt_tokens": job.prompt_tokens,
        **(weight_versions(revision, count) if finish else {"weight_version": revision}),
        "cached_tokens": job.cached,
        "cached_tokens_details": job.cached_details,
        "completion_tokens": engine.get("completion_tokens", count) if "beam_results" in engine else count,
    }
    meta.pop("infctl_ack", None)  # the engine plugin's receipt
    return meta
