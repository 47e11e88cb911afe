"""Validate one /generate request. SGLang rejects requests in three ways.

A malformed body gets HTTP 400, even for a stream (see `schema`). A well-formed request that cannot be served raises
`Refused`, which a stream gets as HTTP 200 with an error frame. One that only the scheduler rejects (`too_long`) gets an
abort frame.
"""

import contextlib
import json
import math
import random
import re
import uuid
import zlib
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

from infctl_daemon.engine.sim.api.logprobs import LogprobOptions
from infctl_daemon.engine.sim.lora import Adapters, LoraError
from infctl_daemon.engine.sim.sampling.patterns import GRAMMARS, pattern_of
from infctl_engine.slices import MAX_PREFILL

FAKE_HOST = "2.2.2.2"


class Refused(Exception):
    """A well-formed request that the engine will not run (SGLang's ValueError)."""


@dataclass(frozen=True)
class Limits:
    """`context` tokens in all; `vocab` entries; how a text becomes ids."""

    context: int
    vocab: int
    encode: Callable[[str], list[int]]
    deterministic: bool
    stream_interval: int
    adapters: Adapters
    memory: int
    reserved: int = 0  # tokens that speculative decoding sets aside in every request
    speculative: bool = False
    refuses_logprobs: bool = False
    dp_ranks: int = 1
    strict_thinking: bool = False
    plugin: Callable[[], str] = lambda: "working"  # its current mode

    @property
    def room(self) -> int:
        """Tokens that one request may have: the context, or the whole memory where that is less."""
        return min(self.context, self.memory)

    @property
    def longest_prompt(self) -> int:
        """Return the length of the longest prompt that is accepted."""
        return self.room - 6 - self.reserved


@dataclass(frozen=True)
class Generate:
    """One request as the scheduler wants it."""

    rid: str
    stream: bool
    ids: list[int]
    params: dict[str, Any]
    too_long: str | None = None
    logs: LogprobOptions | None = None
    tail: bytes = b""
    receipt: bytes = b""


def one_token(rid: str) -> Generate:
    """The request of a warm-up or a health check."""
    params = {
        "max_new": 1,
        "min_new": 0,
        "stop_ids": [],
        "stops": [],
        "ignore_eos": True,
        "no_stop_trim": False,
        "skip_special": True,
        "every": 1,
        "salt": 0,
        "adjust": (0.0, 0.0, 1.0, {}),
        "logs": None,
        "features": [],
        "space": 0,
        "adapter": None,
    }
    return Generate(rid=rid, stream=False, ids=[0], params=params)


def admit(body: dict[str, Any], limits: Limits) -> Generate:
    """One request of a body that has one prompt and one set of parameters; raises `Refused`."""
    ids = body.get("input_ids")
    text = body.get("text")
    params = body.get("sampling_params") or {}
    prompt: list[int] = ids if ids is not None else limits.encode(text or "")
    rid: str = body["rid"] if isinstance(body.get("rid"), str) else uuid.uuid4().hex
    tail = b""
    if body["return_prompt_token_ids"]:
        tail += b',"prompt_token_ids":' + json.dumps(prompt, separators=(",", ":")).encode()
    if body.get("index") is not None:
        tail += b',"index":%d' % body["index"]
    request = _admit(rid, body["stream"], prompt, params, limits, _logprob_options(body, limits))
    adapter = body.get("lora_path")
    if adapter:
        try:
            limits.adapters.resolve(adapter)
        except LoraError as error:
            raise Refused(str(error)) from error
    request.params["adapter"] = adapter or None
    request.params["cache_salt"] = body.get("cache_salt")
    request.params["cacheable"] = body.get("bootstrap_host") != FAKE_HOST
    if (dp_rank := body.get("routed_dp_rank")) is not None:
        if dp_rank not in range(limits.dp_ranks):
            raise Refused(f"routed_dp_rank={dp_rank} out of range [0, {limits.dp_ranks})")
        request.params["dp_rank"] = int(dp_rank)
    space = [body.get("extra_key"), body.get("cache_salt")]
    request.params["space"] = zlib.crc32(repr(space).encode()) if any(space) else 0
    request.params["budget"] = budget = body.get("max_thinking_tokens")
    if budget is not None and not limits.strict_thinking:
        raise Refused("max_thinking_tokens requires the server to be launched with --enable-strict-thinking")
    if budget is not None and type(budget) is not int:
        raise Refused("max_thinking_tokens must be an integer.")
    with contextlib.suppress(ValueError):
        request.params["pattern"] = pattern_of(params)
    return _carry(replace(request, tail=tail), params.get("custom_params"), limits.plugin())


def _carry(request: Generate, custom: Any, mode: str) -> Generate:
    """Do as the engine plugin: count the last `infctl_k` input ids as output, and add a receipt to the frames."""
    if mode == "missing" or not isinstance(custom, dict):
        return request
    request.params["max_prefill"] = custom.get(MAX_PREFILL)
    if (count := custom.get("infctl_k")) is None:
        return request
    if type(count) is not int or not 0 <= count < len(request.ids):
        return replace(request, too_long="infctl: infctl_k is not a number of input ids")
    if mode == "wrong-receipt":
        count = max(0, count - 1)
    request.params["carried"] = 0 if mode == "forgetful" else count
    return replace(request, receipt=b',"infctl_ack":[%d]' % count)


def _stop_patterns(stop_regex: Any) -> list[str]:
    patterns = stop_regex if isinstance(stop_regex, list) else [stop_regex]
    try:
        return [re.compile(pattern).pattern for pattern in patterns if pattern]
    except (re.error, TypeError) as error:
        raise Refused(f"invalid stop_regex: {error}") from error


def _logprob_options(body: dict[str, Any], limits: Limits) -> LogprobOptions | None:
    """What is asked for of log probabilities; the rest means nothing without return_logprob."""
    ids = body.get("token_ids_logprob") or []
    if not all(isinstance(t, int) and not isinstance(t, bool) for t in ids):
        raise Refused("token_ids_logprob must be a flat list of integers.")
    for token in ids:
        if not 0 <= token < limits.vocab:
            raise Refused(
                f"token_ids_logprob contains out-of-vocabulary token id {token}; valid range is [0, {limits.vocab})."
            )
    if not body.get("return_logprob"):
        return None
    if limits.refuses_logprobs:
        raise Refused("UNO speculative decoding does not support returned logprobs.")
    start = body.get("logprob_start_len")
    top = body.get("top_logprobs_num") or 0
    if isinstance(top, list) or not 0 <= top <= limits.vocab:
        raise Refused(f"top_logprobs must be an integer in [0, {limits.vocab}], got {top!r}.")
    if isinstance(start, list) or (start is not None and start < -1):
        raise Refused(f"logprob_start_len must be an integer >= -1, got {start!r}.")
    return LogprobOptions(-1 if start is None else start, top, tuple(ids), body["return_text_in_logprobs"])


def _get_or_default(params: dict[str, Any], name: str, default: Any) -> Any:
    value = params.get(name)
    return default if value is None else value


def _admit(
    rid: str, stream: bool, ids: list[int], params: dict[str, Any], limits: Limits, logs: LogprobOptions | None
) -> Generate:
    max_output = min(limits.room, limits.memory - 2) - len(ids)
    max_new = params.get("max_new_tokens", 128)
    min_new = _get_or_default(params, "min_new_tokens", 0)
    temperature = _get_or_default(params, "temperature", 1.0)
    top_p = _get_or_default(params, "top_p", 1.0)
    top_k = _get_or_default(params, "top_k", -1)
    if not (math.isfinite(temperature) and temperature >= 0):
        raise Refused(f"temperature must be a non-negative finite number, got {temperature}.")
    if not 0 < top_p <= 1:
        raise Refused(f"top_p must be in (0, 1], got {top_p}.")
    if top_k < 1 and top_k != -1:
        raise Refused(f"top_k must be -1 (disable) or at least 1, got {top_k}.")
    min_p = _get_or_default(params, "min_p", 0.0)
    if not 0 <= min_p <= 1:
        raise Refused(f"min_p must be in [0, 1], got {min_p}.")
    if max_new is not None and max_new < 0:
        raise Refused(f"max_new_tokens must be at least 0, got {max_new}.")
    if min_new < 0 or (max_new is not None and min_new > max_new):
        raise Refused(f"min_new_tokens must be in [0, max_new_tokens({max_new})], got {min_new}.")
    _check_length(len(ids), max_new, limits)
    too_long = None
    if logs is not None and logs.start > len(ids):
        too_long = (
            f"req.logprob_start_len={logs.start} is higher than the number of input tokens "
            f"len(req.origin_input_ids)={len(ids)}. Please use a smaller logprob_start_len."
        )
    stop = _get_or_default(params, "stop", [])
    adjust = _read_adjustments(params, limits)
    stream_interval = _get_or_default(params, "stream_interval", limits.stream_interval) if stream else 50
    return Generate(
        rid=rid,
        stream=stream,
        ids=ids,
        too_long=too_long,
        logs=logs,
        params={
            "max_new": max_output if max_new is None else min(max_new, max_output),
            "min_new": min_new,
            "stop_ids": list(_get_or_default(params, "stop_token_ids", [])),
            "stops": [stop] if isinstance(stop, str) else list(stop),
            "stop_patterns": _stop_patterns(params.get("stop_regex")),
            "ignore_eos": _get_or_default(params, "ignore_eos", False),
            "no_stop_trim": _get_or_default(params, "no_stop_trim", False),
            "skip_special": _get_or_default(params, "skip_special_tokens", True),
            "every": max(1, stream_interval),
            "salt": _salt(temperature, top_k, params.get("sampling_seed"), limits),
            "top_k": top_k if temperature > 0 and top_k > 1 else 0,
            "temperature": temperature,
            "adjust": adjust,
            "features": _features(
                params,
                sampled=temperature > 0 and top_k != 1,
                penalised=adjust[:3] != (0, 0, 1),
                logprobs=logs is not None,
            ),
            "logs": None if logs is None else (logs.start, logs.top, logs.ids),
        },
    )


def _features(params: dict[str, Any], sampled: bool, penalised: bool, logprobs: bool) -> list[str]:
    """List the code paths of a request that SGLang compiles at their first use."""
    used = {
        "sampled": sampled,
        "seeded": sampled and params.get("sampling_seed") is not None,
        "penalised": penalised,
        "grammar": any(params.get(name) for name in GRAMMARS),
        "logprobs": logprobs,
    }
    return [name for name, on in used.items() if on]


def _read_adjustments(params: dict[str, Any], limits: Limits) -> tuple[float, float, float, dict[int, float]]:
    """Penalties and biases; raises `Refused`."""
    for name in ("frequency_penalty", "presence_penalty"):
        value = _get_or_default(params, name, 0.0)
        if not -2 <= value <= 2:
            raise Refused(f"{name} must be in [-2, 2], got {value}.")
    repetition = _get_or_default(params, "repetition_penalty", 1.0)
    if not 0 < repetition <= 2:
        raise Refused(f"repetition_penalty must be in (0, 2] (1.0 = no penalty), got {repetition}.")
    bias: dict[int, float] = {}
    for key, value in _get_or_default(params, "logit_bias", {}).items():
        try:
            token = int(key)
        except ValueError as error:
            raise Refused(str(error)) from error
        if not 0 <= token < limits.vocab:
            raise Refused(f"logit_bias must has keys in [0, {limits.vocab - 1}], got {token}.")
        bias[token] = float(value)
    frequency = _get_or_default(params, "frequency_penalty", 0.0)
    presence = _get_or_default(params, "presence_penalty", 0.0)
    return frequency, presence, repetition, bias


def _check_length(prompt_tokens: int, max_new: int | None, limits: Limits) -> None:
    """Refuse a request that does not fit the context or the KV pool, in SGLang's words."""
    maximum = "This model's maximum context length is {} tokens on this server."
    if prompt_tokens > limits.longest_prompt:
        raise Refused(
            f"Input length ({prompt_tokens} tokens) exceeds the maximum allowed length "
            f"({limits.longest_prompt} tokens). "
            f"{maximum.format(limits.longest_prompt)} Use a shorter input or enable --allow-auto-truncate."
        )
    prompt_tokens += limits.reserved
    if max_new is not None and prompt_tokens + max_new > limits.room:
        raise Refused(
            f"Requested token count exceeds the model's maximum context length. {maximum.format(limits.room)} "
            f"You requested a total of {prompt_tokens + max_new} tokens: {prompt_tokens} tokens from the input "
            f"messages and {max_new} tokens for the completion. Please reduce the number of tokens in the input "
            "messages or the completion to fit within the limit."
        )


def _salt(temperature: float, top_k: int, seed: int | None, limits: Limits) -> int:
    """Return 0 for greedy decoding, else a number derived from the seed, or a random one where no seed applies."""
    if temperature == 0 or top_k == 1:
        return 0
    if limits.deterministic or (seed is not None and not limits.speculative):
        return ((42 if seed is None else seed) * 2 + 1) % 2**64
    return random.getrandbits(62) | 1
