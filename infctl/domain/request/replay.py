"""Plans the request that continues a stream on another worker.

SGLang counts from the start of *its* request. Limits are therefore adjusted for the committed tokens, and grammars,
penalties and the like are restored by the engine plugin, which is told how many input ids are the request's own output.
Features that cannot be carried over are detected at admission (`replayability`), not at the time of the fault.
"""

from dataclasses import dataclass

from infctl.domain.model import Contract
from infctl.domain.value import value

# SGLang 0.5.23 accepts inputs shorter than the context minus 6, and ends output two tokens before the context does
# (both checked by the conformance suite)
CONTEXT_RESERVE = 6
ANSWER_RESERVE = 2
USEFUL_ANSWER = 1024  # tokens: an open-ended request prefers the workers that have room for so many
NEARLY_ALL = 0.95  # of its first token limit: an open-ended answer that got this far may end on a smaller worker


@value
class Sampling:
    """The sampling parameters that a replay must adjust; all others pass through.

    `extras` lists the features in use by their engine names. `open_ended`: the client set no limit, so `max_new`
    shrinks to fit each worker.
    """

    max_new: int
    min_new: int = 0
    temperature: float = 1.0
    seed: int | None = None
    frequency_penalty: float = 0.0
    presence_penalty: float = 0.0
    repetition_penalty: float = 1.0
    logit_bias: tuple[tuple[int, float], ...] = ()
    stop_token_ids: frozenset[int] = frozenset()
    ignore_eos: bool = False
    extras: frozenset[str] = frozenset()
    open_ended: bool = False
    task: str = ""  # of a relayed request: embeddings, rerank or relay


# features that prevent a replay, with the reason for the recovery header
_BLOCKERS = {
    "beam_width": "beam",
    "session_params": "session",
    "input_embeds": "embeds",
    "image_data": "multimodal",
    "video_data": "multimodal",
    "audio_data": "multimodal",
    "return_hidden_states": "hidden-states",
    "lora_path": "adapter",
    "return_routed_experts": "routed-experts",
    "return_indexer_topk": "indexer-topk",
    "return_sampling_mask": "sampling-mask",
    "watermark": "watermark",
    "custom_logit_processor": "logit-processor",
}
GRAMMARS = ("json_schema", "regex", "ebnf", "structural_tag")
# features whose state a worker must restore, with the capability for that and the reason if a pool lacks it
_STATEFUL = {
    **dict.fromkeys(GRAMMARS, ("grammar", "grammar")),
    "stop_regex": ("stop_regex", "stop-regex"),
    "max_thinking_tokens": ("thinking_budget", "thinking-budget"),
}
NO_CAPABILITIES: frozenset[str] = frozenset()


def _state_to_restore(sampling: Sampling) -> list[tuple[str, str]]:
    """Return the capability and the reason for each part of the request's state that only a worker can restore."""
    parts = [_STATEFUL[name] for name in sorted(sampling.extras) if name in _STATEFUL]
    if sampling.repetition_penalty != 1.0:
        parts.append(("penalties", "repetition-penalty"))
    if sampling.presence_penalty != 0.0:
        parts.append(("penalties", "presence-penalty"))
    if parts and sampling.frequency_penalty:
        parts.append(("penalties", "frequency-penalty"))  # the plugin may count it too, so no bias can stand in
    return parts


def required(sampling: Sampling) -> frozenset[str]:
    """Return the capabilities without which a worker cannot continue the request."""
    return frozenset(capability for capability, _ in _state_to_restore(sampling))


def preferred(sampling: Sampling) -> frozenset[str]:
    """Return the capabilities without which a continuation is valid, but less likely to equal an uninterrupted run."""
    wanted = {"penalties": sampling.frequency_penalty, "seed": sampling.temperature > 0 and sampling.seed is not None}
    return frozenset(name for name, used in wanted.items() if used)


def replayability(
    sampling: Sampling,
    *,
    deterministic: bool,
    adapter: bool = False,
    capabilities: frozenset[str] = NO_CAPABILITIES,
    unseen: bool = False,
) -> tuple[Contract, str]:
    """Return a request's recovery contract, and the reason if it is not `exact`.

    `adapter`: it is known which groups have the requested LoRA adapter. `capabilities` are those that the pool can
    promise. `unseen`: the client gets no output before the end.
    """
    fallback = Contract.RESTART_ONLY if unseen else Contract.NONE
    for name in sorted(sampling.extras):
        if name in _BLOCKERS and not (adapter and name == "lora_path"):
            return fallback, _BLOCKERS[name]
    for capability, reason in _state_to_restore(sampling):
        if capability not in capabilities:
            return fallback, reason
    if not deterministic:
        return Contract.CONTINUABLE, "endpoint-not-deterministic"
    if sampling.temperature > 0 and sampling.seed is None:
        return Contract.CONTINUABLE, "sampled-without-seed"
    if sampling.frequency_penalty and "penalties" not in capabilities:
        return Contract.CONTINUABLE, "frequency-penalty"  # a bias only approximates it
    return Contract.EXACT, ""


def context_needed(sampling: Sampling, prompt_tokens: int, committed: int = 0, *, at_least: bool = False) -> int:
    """Return the `context_length` that a worker should have for the request; with `at_least`, must have."""
    if sampling.task:
        return 0  # the tokens are those of many inputs, and the engine checks each
    full_length = prompt_tokens + sampling.max_new
    shortest = prompt_tokens + committed + CONTEXT_RESERVE + 1  # the shortest context that accepts the input
    if not sampling.open_ended:
        return max(full_length, prompt_tokens + CONTEXT_RESERVE + 1)
    needed = min(shortest if at_least else shortest + USEFUL_ANSWER, int(full_length * NEARLY_ALL))
    return max(needed, 0 if committed else shortest, prompt_tokens + sampling.min_new)


@value
class Continue:
    """Send prompt + committed tokens to a worker, with these adjusted limits.

    If `carried` is not 0, the worker must restore the request's state from that many tokens, and confirm it.
    """

    max_new: int
    min_new: int
    logit_bias: tuple[tuple[int, float], ...]
    carried: int = 0


@dataclass(frozen=True, slots=True)
class FinishHere:
    """Nothing is left to generate: end the stream as `reason` ("stop" or "length"), without a worker."""

    reason: str
    matched: int | None = None


def plan_replay(
    sampling: Sampling,
    *,
    prompt_tokens: int,
    committed: tuple[int, ...],
    eos_ids: frozenset[int],
    context_length: int,
    capabilities: frozenset[str] = NO_CAPABILITIES,
) -> Continue | FinishHere:
    """Plan the next attempt after the `committed` tokens, on a worker with these `capabilities`."""
    generated = len(committed)
    needed = required(sampling) if generated else NO_CAPABILITIES
    if "grammar" in needed and committed[-1] in eos_ids:
        return FinishHere("stop", committed[-1])  # a grammar's end counts even with `ignore_eos`
    if generated and committed[-1] in _stop_ids(sampling, eos_ids) and generated >= sampling.min_new:
        return FinishHere("stop", committed[-1])
    max_new = sampling.max_new - generated
    if not generated and sampling.max_new == 0:
        return Continue(0, 0, sampling.logit_bias)  # only the prompt is of interest
    if max_new <= 0:
        return FinishHere("length")
    if generated and 0 < context_length <= prompt_tokens + generated + CONTEXT_RESERVE:
        return FinishHere("length")
    min_new = max(0, sampling.min_new - generated)
    if sampling.open_ended and context_length:
        max_new = max(min_new, min(max_new, context_length - ANSWER_RESERVE - prompt_tokens - generated))
    if needed or (sampling.frequency_penalty and "penalties" in capabilities):
        return Continue(max_new, min_new, sampling.logit_bias, carried=generated)
    bias = dict(sampling.logit_bias)
    if sampling.frequency_penalty:
        for token in committed:
            bias[token] = bias.get(token, 0.0) - sampling.frequency_penalty
    return Continue(max_new, min_new, tuple(bias.items()))


def _stop_ids(sampling: Sampling, eos_ids: frozenset[int]) -> frozenset[int]:
    """Return the stop token ids; `ignore_eos` disables all of them in the engine, even the request's own."""
    return frozenset() if sampling.ignore_eos else sampling.stop_token_ids | eos_ids
