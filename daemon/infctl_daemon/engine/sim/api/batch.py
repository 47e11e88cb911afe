"""Split a /generate body into requests: one for each prompt and sample.

Ids, order and errors match SGLang's. A batch's id gets the suffixes `_0`, `_1`, …; n > 1 discards the given id, so the
call cannot be aborted by it; the samples of one prompt are adjacent.
"""

import uuid
from dataclasses import dataclass
from typing import Any

from infctl_daemon.engine.sim.api.images import with_images
from infctl_daemon.engine.sim.api.validation import Generate, Limits, Refused, admit

_PER_PROMPT_FIELDS = ("return_logprob", "logprob_start_len", "top_logprobs_num", "lora_path")
_SEED_STRIDE = 0x9E3779B97F4A7C15


class Crashed(Exception):
    """A body that SGLang stumbles over: HTTP 500, or a body cut short."""


@dataclass(frozen=True)
class Plan:
    """What a call asks for. `first` must run before `requests` (they share its prompts in the cache)."""

    requests: list[Generate]
    single: bool
    first: list[Generate]


def plan(body: dict[str, Any], limits: Limits) -> Plan:
    """Raises `Refused` or `Crashed`."""
    text = body.get("text")
    ids = body.get("input_ids")
    sampling = body.get("sampling_params")
    if text is None and ids is None:
        raise Refused("Either text, input_ids or input_embeds should be provided.")
    if ids is not None and not ids:
        raise Refused("input_ids cannot be empty.")
    prompts: list[dict[str, Any]]
    if ids is not None:
        single = not isinstance(ids[0], list)
        prompts = [{"input_ids": i} for i in ([ids] if single else ids)]
    else:
        single = isinstance(text, str)
        prompts = [{"text": t} for t in ([text] if isinstance(text, str) else text or [])]
    samples = _count_samples(sampling)
    if single and samples == 1:
        if isinstance(body.get("rid"), list):
            raise Refused("rid should be a string for a single request.")
        if isinstance(sampling, list):
            raise Crashed
        return Plan([admit(with_images(body, limits), limits)], True, [])
    if isinstance(sampling, list) and len(sampling) != len(prompts):
        raise Crashed
    rids = _make_rids(body.get("rid"), len(prompts)) if samples == 1 else None
    requests: list[Generate] = []
    priming: list[Generate] = []
    for number, prompt in enumerate(prompts):
        params = sampling[number] if isinstance(sampling, list) else sampling or {}
        request_body = {**body, "text": None, "input_ids": None, **prompt, "sampling_params": params, "rid": None}
        for name in _PER_PROMPT_FIELDS:
            if isinstance(body.get(name), list):
                request_body[name] = _value_for_prompt(body[name], number)
        if samples > 1:
            prime = {**request_body, "sampling_params": {**params, "max_new_tokens": 0, "min_new_tokens": 0}}
            priming.append(admit({**prime, "stream": False, "return_logprob": False}, limits))
        for sample in range(samples):
            if sample and params.get("sampling_seed") is not None:  # each sample has a seed of its own
                request_body["sampling_params"] = {
                    **params,
                    "sampling_seed": params["sampling_seed"] + sample * _SEED_STRIDE,
                }
            id_fields = {"rid": rids[number] if rids else None, "index": len(requests) if body["stream"] else None}
            requests.append(admit({**request_body, **id_fields}, limits))
    return Plan(requests, False, priming)


def _count_samples(sampling: Any) -> int:
    """Return how many samples each prompt gets."""
    all_params = sampling if isinstance(sampling, list) else [sampling or {}]
    counts = {1 if params.get("n") is None else params["n"] for params in all_params} or {1}
    if len(counts) > 1:
        raise Refused("The parallel_sample_num should be the same for all samples in sample params.")
    count = int(counts.pop())
    if not 1 <= count <= 4096:
        raise Refused(f"n must be an integer in [1, 4096], got {count}.")
    return count


def _make_rids(rid: Any, count: int) -> list[str]:
    if rid is None:
        return [uuid.uuid4().hex for _ in range(count)]
    if isinstance(rid, str):
        return [f"{rid}_{i}" for i in range(count)]
    if len(rid) != count:
        raise Refused("The specified rids length mismatch with the batch_size for batch processing.")
    return list(rid)


def _value_for_prompt(values: list[Any], number: int) -> Any:
    if number >= len(values):
        raise Crashed
    return values[number]
