"""Does a request fit the model that will serve it: what comes out of here may be sent to an engine.

Nothing that can kill an engine passes (ids outside the vocabulary, `min_p` in deterministic mode, more alternatives
than tokens), and what a replay must adjust is told apart from what travels unchanged.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from msgspec.structs import replace

from infctl.domain import value
from infctl.domain.replay import ANSWER_RESERVE, CONTEXT_RESERVE, Sampling
from infctl.store.records import EndpointRecord
from infctl_daemon.gateway.asked import Asked, Job, multiply
from infctl_daemon.gateway.errors import ClientError, invalid
from infctl_daemon.gateway.logprobs import Logprobs

_NOT_REPLAYABLE_TOP = frozenset({"input_embeds", "image_data", "video_data", "audio_data", "session_params",
                                 "return_hidden_states", "lora_path", "max_thinking_tokens",
                                 "return_routed_experts"})  # fmt: skip
_NOT_REPLAYABLE_SAMPLING = frozenset({"json_schema", "regex", "ebnf", "structural_tag", "stop_regex", "beam_width"})
_NUMBERS = frozenset({"temperature", "top_p", "min_p", "frequency_penalty", "presence_penalty", "repetition_penalty"})
MAX_ALTERNATIVES = 64  # log probabilities beside the chosen one; each costs a tuple a token on the wire


def fit(asked: Asked, prompt_ids: list[int], *, context_length: int, vocab_size: int, deterministic: bool) -> Job:
    """Check a request against the model that will serve it. Raises ClientError."""
    if not prompt_ids:
        raise invalid("the prompt is empty", "prompt")
    check_length(len(prompt_ids), context_length)
    for token in (min(prompt_ids), max(prompt_ids)):
        if not 0 <= token < vocab_size:
            raise invalid(f"token id {token} is outside the vocabulary of {vocab_size}", "prompt")
    room = context_length - ANSWER_RESERVE - len(prompt_ids)
    max_new = room if asked.max_new is None else asked.max_new
    if not asked.limit_given:
        max_new = min(max_new, room)  # a default is no wish: it is cut to what fits
    if max_new < (0 if asked.may_be_empty else 1):
        raise invalid("max_tokens must be at least 1", "max_tokens")
    if max_new + len(prompt_ids) > context_length:
        raise invalid(
            f"{len(prompt_ids)} prompt tokens and {max_new} new ones are more than the context of {context_length}",
            "max_tokens",
            code="context_length_exceeded",
        )
    sampling = _sampling(asked, max_new, vocab_size, deterministic=deterministic)
    if asked.extra:
        _check_logprobs(asked.extra, vocab_size, len(prompt_ids))
    stop = asked.sampling.get("stop") or ()
    stops = (stop,) if isinstance(stop, str) else tuple(stop)
    return Job(asked, prompt_ids, sampling, stops, Logprobs() if asked.extra.get("return_logprob") else None)


def fit_all(answers: Sequence[Asked], prompt_ids: list[int], record: EndpointRecord, base_seed: int) -> list[Job]:
    """Check the answers to one prompt, which differ only in their seeds. Raises ClientError.

    A deterministic engine gives every unseeded request the same seed, so several answers get seeds from `base_seed` on.
    """
    if len(answers) > 1 and record.deterministic and answers[0].sampling.get("sampling_seed") is None:
        seeded = replace(answers[0], sampling={**answers[0].sampling, "sampling_seed": base_seed})
        answers = multiply(seeded, len(answers))
    first = fit(
        answers[0],
        prompt_ids,
        context_length=record.context_length,
        vocab_size=record.vocab_size,
        deterministic=record.deterministic,
    )
    jobs = [first]
    for asked in answers[1:]:
        sampling = value.replace(first.sampling, seed=asked.sampling.get("sampling_seed"))
        jobs.append(Job(asked, prompt_ids, sampling, first.stops, None if first.logprobs is None else Logprobs()))
    return jobs


def too_long(context_length: int, new: int) -> ClientError:
    """Return the error for a prompt that was not counted to its end. `new` is the client's limit on new tokens."""
    what = f"the prompt and {new} new tokens are" if new > 0 else "the prompt is"
    param = "max_tokens" if 2 * new > context_length else "prompt"
    return invalid(f"{what} more than the context of {context_length} tokens", param, code="context_length_exceeded")


def check_length(tokens: int, context_length: int) -> None:
    """Raises ClientError for a prompt that leaves no room for an answer."""
    if tokens >= context_length - CONTEXT_RESERVE:
        raise invalid(
            f"the prompt has {tokens} tokens, the context holds {context_length}",
            "prompt",
            code="context_length_exceeded",
        )


def _check_logprobs(extra: dict[str, Any], vocab_size: int, prompt: int) -> None:
    """An engine ends on more alternatives than its vocabulary has, on a list of counts, on a start below -1."""
    if type(extra.get("return_logprob", False)) is not bool:
        raise invalid("return_logprob is true or false", "return_logprob")
    most = min(MAX_ALTERNATIVES, vocab_size)
    top = extra.get("top_logprobs_num")
    if top is not None and (type(top) is not int or not 0 <= top <= most):
        raise invalid(f"top_logprobs_num must be between 0 and {most}", "top_logprobs_num")
    start = extra.get("logprob_start_len")
    if start is not None and (type(start) is not int or not -1 <= start <= prompt):
        raise invalid(f"logprob_start_len must be between -1 and the prompt's {prompt} tokens", "logprob_start_len")
    picked = extra.get("token_ids_logprob")
    if picked is not None and (
        not isinstance(picked, list) or not all(type(t) is int and 0 <= t < vocab_size for t in picked)
    ):
        raise invalid("token_ids_logprob must be ids of the vocabulary", "token_ids_logprob")


def _sampling(asked: Asked, max_new: int, vocab_size: int, *, deterministic: bool) -> Sampling:
    """Only what was given is looked at: most requests name few of the fields."""
    given = asked.sampling
    known: dict[str, Any] = {}
    for name, number in given.items():
        if name not in _NUMBERS or number is None:
            continue
        if type(number) is not float and (type(number) is not int or number.bit_length() > 64):
            raise invalid(f"{name} must be a number", name)
        if name in ("temperature", "top_p", "min_p") and number < 0:
            raise invalid(f"{name} must not be negative", name)
        if name not in ("top_p", "min_p"):
            known[name] = float(number)
    if deterministic and given.get("min_p"):
        raise invalid("min_p ends an engine in deterministic mode (SGLang #33695)", "min_p")
    min_new = given.get("min_new_tokens") or 0
    if not isinstance(min_new, int) or min_new < 0 or min_new > max_new:
        raise invalid(f"min_tokens must be between 0 and max_tokens ({max_new})", "min_tokens")
    if stop_ids := given.get("stop_token_ids"):
        if not isinstance(stop_ids, list) or not all(isinstance(t, int) and 0 <= t < vocab_size for t in stop_ids):
            raise invalid("stop_token_ids must be ids of the vocabulary", "stop_token_ids")
        known["stop_token_ids"] = frozenset(stop_ids)
    if bias := given.get("logit_bias"):
        known["logit_bias"] = _bias(bias, vocab_size)
    if asked.extra or not _NOT_REPLAYABLE_SAMPLING.isdisjoint(given):
        extras = {n for n in _NOT_REPLAYABLE_TOP & asked.extra.keys() if asked.extra[n]}
        known["extras"] = frozenset(extras | {n for n in _NOT_REPLAYABLE_SAMPLING & given.keys() if given[n]})
    if asked.max_new is None or not asked.limit_given:
        known["open_ended"] = True
    seed, ignore_eos = given.get("sampling_seed"), bool(given.get("ignore_eos"))
    return Sampling(max_new, min_new, seed=seed, ignore_eos=ignore_eos, **known)


def _bias(given: Any, vocab_size: int) -> tuple[tuple[int, float], ...]:
    try:
        bias = tuple((int(k), float(v)) for k, v in given.items())
    except (AttributeError, OverflowError, TypeError, ValueError):
        raise invalid("logit_bias maps token ids to numbers", "logit_bias") from None
    if any(not 0 <= token < vocab_size for token, _ in bias):
        raise invalid("logit_bias names a token outside the vocabulary", "logit_bias")
    return bias
