"""Checks and counts what a relayed request asks of the scheduler.

Every route of SGLang turns its body into the same objects for its tokenizer manager. Only there can token ids be told
from other numbers, or a generation from an embedding, without knowing the route.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import math
from collections.abc import AsyncGenerator, Callable
from contextvars import ContextVar
from typing import Any

import msgspec

from infctl_engine.protocol import MAX_BIAS
from infctl_engine.relay_protocol import RelayRequest

Generate = Callable[[Any], AsyncGenerator[Any, None]]
CURRENT: ContextVar[Guard | None] = ContextVar("infctl_relay", default=None)
_INTEGERS = ("max_new_tokens", "min_new_tokens", "top_k", "n")


def install(manager: Any) -> None:
    original = manager.generate_request
    original_validate = manager._validate_one_request  # noqa: SLF001

    def generate_request(obj: Any, *args: Any, **kwargs: Any) -> Any:
        if (guard := CURRENT.get()) is None:
            return original(obj, *args, **kwargs)
        return guard.run(manager, obj, lambda part: original(part, *args, **kwargs))

    def validate(obj: Any, input_ids: Any, *args: Any, **kwargs: Any) -> Any:
        if (guard := CURRENT.get()) is not None:
            guard.check_prompt(obj, input_ids)
        return original_validate(obj, input_ids, *args, **kwargs)

    manager.generate_request = generate_request
    manager._validate_one_request = validate  # noqa: SLF001


class Guard:
    """One relayed request. `is_shed`: the engine has turned one of its prompts away, which another may take."""

    def __init__(self, request: RelayRequest) -> None:
        self.prompt_tokens = 0
        self.cached_tokens = 0
        self.output_tokens = 0
        self.is_shed = False
        self._request = request
        self._places = asyncio.Semaphore(request.max_batch)
        self._manager: Any = None
        self._running: dict[int, Any] = {}  # by `id`, since they are not hashable
        self._counted: dict[str, int] = {}  # output tokens, by request id

    async def run(self, manager: Any, inputs: Any, generate: Generate) -> AsyncGenerator[Any, None]:
        """Raises ValueError, as SGLang does to refuse a request."""
        from sglang.srt.managers.io_struct import GenerateReqInput

        self._manager = manager
        _check_ids(inputs.input_ids, self._request.vocab_size)
        inputs.lora_path = self._request.adapter or inputs.lora_path
        if isinstance(inputs, GenerateReqInput):
            self._prepare_generation(inputs)
            if self._needs_turns(inputs):
                yield await self._run_in_turns(inputs, generate)
                return
        async with contextlib.aclosing(self._follow(inputs, generate)) as outputs:
            async for output in outputs:
                yield output

    def check_prompt(self, prompt: Any, input_ids: Any) -> None:
        """Refuse what ends a scheduler, and shows only once a batch is split and tokenised. SGLang 0.5 checks none."""
        if input_ids is None or len(input_ids) == 0:
            raise ValueError("the prompt must not be empty")
        ranges = (("top_logprobs_num", 0, self._request.vocab_size), ("logprob_start_len", -1, math.inf))
        for name, lowest, highest in ranges:
            value = getattr(prompt, name, None)
            if value is not None and not (isinstance(value, int) and lowest <= value <= highest):
                raise ValueError(f"{name} must be an integer in [{lowest}, {highest}]")

    def count_generated(self) -> int:
        """Return the output tokens so far, including those that the manager holds for a whole answer."""
        held = (len(state.output_ids) - self._counted.get(rid, 0) for rid, state in self._list_states())
        return self.output_tokens + max(0, sum(held))

    def abort(self) -> None:
        """A route that is cancelled between two outputs would leave its prompts running."""
        for rid, _ in self._list_states():
            self._manager.abort_request(rid)

    def _list_states(self) -> list[tuple[str, Any]]:
        rids = (rid for inputs in self._running.values() for rid in _as_list(inputs.rid))
        return [(rid, state) for rid in rids if (state := self._manager.rid_to_state.get(rid))]

    def _prepare_generation(self, inputs: Any) -> None:
        request = self._request
        if not self._manager.is_generation:  # its scheduler would die
            raise ValueError("this model does not generate text; use POST /v1/embeddings or POST /v1/rerank")
        if not isinstance(inputs.token_ids_logprob, list | None):  # SGLang lets a 0 through to its scheduler
            raise ValueError("token_ids_logprob must be a list of token ids")
        if len({isinstance(item, int) for item in inputs.token_ids_logprob or ()}) > 1:
            raise ValueError("token_ids_logprob must have either token ids, or a list of them for each prompt")
        _check_ids([item for item in inputs.token_ids_logprob or () if item is not None], request.vocab_size)
        for sampling in _as_list(inputs.sampling_params):
            _check_sampling(sampling, request, _count_prompts(inputs))
        if isinstance(inputs.cache_salt, list):
            inputs.cache_salt = [self._mix_salt(salt) for salt in inputs.cache_salt]
        else:
            inputs.cache_salt = self._mix_salt(inputs.cache_salt) or None

    def _mix_salt(self, client_salt: object) -> str:
        """Return the salt that the gateway's own routes would send."""
        if not client_salt:
            return self._request.cache_salt
        return "client-" + hashlib.sha256(msgspec.json.encode([self._request.cache_salt, client_salt])).hexdigest()

    def _needs_turns(self, inputs: Any) -> bool:
        is_large = _count_prompts(inputs) > self._request.max_batch
        has_choices = any(sampling.get("n", 1) != 1 for sampling in _as_list(inputs.sampling_params))
        return is_large and not inputs.stream and not has_choices

    async def _run_in_turns(self, batch: Any, generate: Generate) -> list[Any]:
        """The daemon limits the engine's queue, in which each prompt of a batch takes a place."""

        async def run_prompt(number: int) -> Any:
            async with self._places:
                return [output async for output in self._follow(batch[number], generate)][-1]

        batch.normalize_batch_and_arguments()
        tasks = [asyncio.create_task(run_prompt(number)) for number in range(batch.batch_size)]
        try:
            return await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()

    async def _follow(self, inputs: Any, generate: Generate) -> AsyncGenerator[Any, None]:
        self._running[id(inputs)] = inputs
        try:
            async with contextlib.aclosing(generate(inputs)) as outputs:
                async for output in outputs:
                    for result in _as_list(output):
                        self._count(result["meta_info"])
                    yield output
        except Exception as error:
            self.is_shed |= getattr(error, "status_code", None) == 503
            raise
        finally:
            del self._running[id(inputs)]

    def _count(self, meta: dict[str, Any]) -> None:
        rid = meta["id"]
        if rid not in self._counted:
            self.prompt_tokens += meta.get("prompt_tokens") or 0
            self.cached_tokens += meta.get("cached_tokens") or 0
        tokens = meta.get("completion_tokens") or 0
        self.output_tokens += tokens - self._counted.get(rid, 0)
        self._counted[rid] = tokens
        reason = meta.get("finish_reason") or {}
        if reason.get("type") == "abort":  # Ollama's routes would call this answer complete
            self.is_shed |= reason.get("status_code") in (None, 503)
            raise ValueError(reason.get("message") or "the engine aborted the request")


def _as_list(value: Any) -> list[Any]:
    if value is None:
        return []
    return value if isinstance(value, list) else [value]


def _count_prompts(inputs: Any) -> int:
    prompts = _as_list(inputs.text or inputs.input_ids)
    return len(prompts) if prompts and not isinstance(prompts[0], int) else 1


def _check_ids(ids: Any, vocab_size: int) -> None:
    for token in ids or ():
        if isinstance(token, list):
            _check_ids(token, vocab_size)
        elif not isinstance(token, int) or not 0 <= token < vocab_size:
            raise ValueError(f"a token id is outside the model's vocabulary of {vocab_size}")


def _is_number(value: object) -> bool:
    if isinstance(value, int):
        return value.bit_length() <= 64
    return isinstance(value, float) and math.isfinite(value)


def _check_sampling(sampling: dict[str, Any], request: RelayRequest, prompts: int) -> None:
    """Refuse what crashes a scheduler and SGLang does not check itself."""
    for name in _INTEGERS:
        if not isinstance(sampling.get(name), int | None):
            raise ValueError(f"{name} must be an integer")
    bias = sampling.get("logit_bias") or {}
    if not isinstance(bias, dict) or not all(map(_is_number, bias.values())):
        raise ValueError("the values of logit_bias must be finite numbers")
    if any(value > MAX_BIAS for value in bias.values()):
        raise ValueError(f"the values of logit_bias must be at most {MAX_BIAS:g}")
    for name, value in sampling.items():
        if isinstance(value, int | float) and not _is_number(value):
            raise ValueError(f"{name} must be a finite number of at most 64 bits")
    max_n = max(1, request.max_choices // prompts)
    if (sampling.get("n") or 1) > max_n:
        raise ValueError(f"n must be between 1 and {max_n}")
    if request.deterministic and sampling.get("min_p"):
        raise ValueError("min_p is not supported in deterministic mode")
    _check_ids(sampling.get("stop_token_ids"), request.vocab_size)
    sampling.pop("stream_interval", None)  # a long interval would look like a stalled worker
