"""Admits a replay: restores its grammar and thinking budget, gives the receipt, and extends its stop patterns."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Iterator, Sequence
from typing import Any

COUNT = "infctl_k"
RECEIPT = "infctl_ack"
PROBE_PREFIX = "probe-"  # of the ids of the daemon's probes

Original = Callable[..., Any]
Hooks = dict[str, Callable[..., Any]]  # by target below `sglang.srt`; each gets the original function first

log = logging.getLogger("infctl_engine")


def carried(req: Any) -> Sequence[int]:
    """Return the ids that an admitted replay generated elsewhere; none for any other request."""
    return getattr(req, "infctl_carried", ())


@contextlib.contextmanager
def restoring(req: Any) -> Iterator[None]:
    """Turn an exception into the loss of the request's receipt."""
    try:
        yield
    except Exception:
        log.exception("infctl: cannot restore the state of a replay")
        req.infctl_carried = ()
        (getattr(req, "customized_info", None) or {}).pop(RECEIPT, None)


def _carried_count(req: Any) -> Any:
    params = getattr(getattr(req, "sampling_params", None), "custom_params", None)
    return params.get(COUNT) if isinstance(params, dict) else None


def _is_valid_count(req: Any, k: Any) -> bool:
    """Check that k counts tokens after the prompt. An image's padding is outside the vocabulary."""
    ids = req.origin_input_ids
    return type(k) is int and 0 < k < len(ids) and min(ids[-k:]) >= 0 and max(ids[-k:]) < req.vocab_size


def _admit(req: Any) -> None:
    """Restore a replay, once it has a grammar object of its own or needs none."""
    if (k := _carried_count(req)) is None:
        return
    with restoring(req):
        if req.to_finish is not None or req.finished():
            return
        if not _is_valid_count(req, k):
            req.set_finish_with_abort(f"infctl: {COUNT} is not a number of tokens after the prompt")
            return
        ids = req.origin_input_ids[-k:]
        if req.grammar is not None and (problem := _advance(req.grammar, ids)):
            req.set_finish_with_abort(f"infctl: {problem}")
            return
        req.infctl_carried = ids
        req.customized_info = {**(req.customized_info or {}), RECEIPT: [k]}


def _advance(grammar: Any, ids: Sequence[int]) -> str:
    """Feed the ids to a grammar, which also counts the thinking budget. Return why it cannot continue, or ""."""
    try:
        for token in ids:
            grammar.accept_token(token)
    except Exception:  # each backend has its own type, and its message quotes the user's text
        return "the grammar refuses the carried tokens"
    grammar.current_token = None  # or a decode worker takes the prefill worker's token for already accepted
    return "the carried tokens complete the grammar" if grammar.is_terminated() else ""


def look_up_grammar(original: Original, manager: Any, req: Any, *args: Any, **kwargs: Any) -> Any:
    """Admit a replay unless its grammar must be compiled first.

    SGLang chooses some grammars by how the prompt ends, so it sees the prompt alone meanwhile.
    """
    if (k := _carried_count(req)) is None:
        return original(manager, req, *args, **kwargs)
    input_ids = prompt = None
    with restoring(req):
        if _is_valid_count(req, k):
            input_ids = req.origin_input_ids
            prompt = req.origin_input_ids[:-k]
            req.origin_input_ids = prompt
    queued = original(manager, req, *args, **kwargs)
    if prompt is not None and req.origin_input_ids is prompt:  # an abort replaces the ids
        req.origin_input_ids = input_ids
    if not queued:
        _admit(req)
    return queued


def collect_grammars(original: Original, *args: Any, **kwargs: Any) -> Any:
    """Admit the replays whose grammars are compiled. Until now, the object could still be copied into the cache."""
    ready = original(*args, **kwargs)
    for req in ready:
        _admit(req)
    return ready


def check_stop(original: Original, req: Any, *args: Any, **kwargs: Any) -> Any:
    """Let a stop pattern match text that began before the replay."""
    if not (ids := carried(req)):
        return original(req, *args, **kwargs)
    with restoring(req):
        if req.sampling_params.stop_regex_strs:
            output_ids = req.output_ids
            req.output_ids = ids + output_ids
            try:
                stopped = original(req, *args, **kwargs)
            finally:
                req.output_ids = output_ids
            if stopped and req.finished_len is not None:
                req.finished_len -= len(ids)
            return stopped
    return original(req, *args, **kwargs)


def is_sent_once(original: Original, streamer: Any, key: str, *args: Any, **kwargs: Any) -> Any:
    """Send the receipt once. A value for each token would pad the frames of all requests in the batch."""
    return key == RECEIPT or original(streamer, key, *args, **kwargs)


def send_to_decode(original: Original, buffers: Any, req: Any, *args: Any, **kwargs: Any) -> Any:
    """Keep a prefill worker's receipt out of the KV transfer, which rejects it. The decode worker gives its own."""
    info = getattr(req, "customized_info", None)
    if not info or RECEIPT not in info:
        return original(buffers, req, *args, **kwargs)
    req.customized_info = {key: value for key, value in info.items() if key != RECEIPT} or None
    try:
        return original(buffers, req, *args, **kwargs)
    finally:
        req.customized_info = info


HOOKS: Hooks = {
    "constrained.grammar_manager.GrammarManager.process_req_with_grammar": look_up_grammar,
    "constrained.grammar_manager.GrammarManager.get_ready_grammar_requests": collect_grammars,
    "managers.schedule_batch.Req._check_str_based_finish": check_stop,
    "managers.scheduler_components.output_streamer.SchedulerOutputStreamer.is_request_level_customized_info_key": (
        is_sent_once
    ),
    "disaggregation.utils.MetadataBuffers.set_buf": send_to_decode,
}
