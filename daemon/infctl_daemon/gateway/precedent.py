"""Requests that are alike: an application sends the same head and the same settings with one prompt after the other.

Kept true: two requests of one `kind` differ in nothing that the gateway reads but their prompt and their limit on new
tokens, so what was found out about the rest of one holds for the other. The order that a precedent gives is the one
that the usual way would have made; where that is a close thing, it gives none. Nothing is refused here: of a
field that a body names twice only the last value is seen.
"""

from __future__ import annotations

import re
from typing import Any

import msgspec
from msgspec.structs import replace

from infctl.domain import value
from infctl.domain.replay import CONTEXT_RESERVE
from infctl_daemon.gateway.asked import Job
from infctl_daemon.gateway.frame_shapes import read_object
from infctl_daemon.gateway.framing import LENGTH
from infctl_daemon.gateway.logprobs import ABOUT_THE_PROMPT
from infctl_daemon.gateway.order import Order
from infctl_daemon.gateway.sse import encode
from infctl_daemon.gateway.wishes import JournalMode

LARGEST = 16 * 1024  # bytes of a request: one of no known kind is decoded in vain
_GENERATE, _COMPLETIONS = b"POST /generate HTTP/1.1\r\n", b"POST /v1/completions HTTP/1.1\r\n"
_OF_PROXIES = re.compile(rb"\n(?i:x-request-id|x-forwarded-for|x-real-ip|x-amzn-trace-id): [ -~]{1,200}\r(?=\n)")

Kind = tuple[bytes, str, bytes]  # the head, the prompt's field, the other fields


class Parts(msgspec.Struct):
    """Nothing of `prompt` is checked yet; `limit` None: the request names none."""

    kind: Kind
    prompt: Any
    limit: int | None


def split(data: bytes) -> tuple[bytes, bytes] | None:
    """Of one whole HTTP request for tokens: its head without what is another each time, and its body."""
    if len(data) > LARGEST or not data.startswith((_GENERATE, _COMPLETIONS)):
        return None
    end = data.find(b"\r\n\r\n") + 2
    said = LENGTH.search(data, 0, end)
    if said is None or int(said[1]) != len(data) - end - 2:
        return None
    return _OF_PROXIES.sub(b"", data[: said.start()] + data[said.end() : end], count=8), data[end + 2 :]


def take_apart(head: bytes, body: bytes) -> Parts | None:
    """Of what `split` gives; None where the body is no JSON object."""
    try:
        fields = read_object(body)
        if head.startswith(_GENERATE):
            name = "text" if fields.get("input_ids") is None else "input_ids"
            limit = _take_number(fields.get("sampling_params"), "max_new_tokens")
        else:
            name, limit = "prompt", _take_number(fields, "max_tokens")
        prompt = fields.pop(name, None)
        return Parts((head, name, encode(fields)), prompt, limit)
    except (msgspec.MsgspecError, ValueError, RecursionError):
        return None


def _take_number(fields: Any, name: str) -> int | None:
    if type(fields) is not dict or type(number := fields.get(name)) is not int:
        return None
    fields[name] = 0
    return number


class Precedent:
    """An order without its prompt. Those that follow it share its settings, which nobody changes."""

    def __init__(self, order: Order) -> None:
        """One that `can_be_followed`."""
        (job,) = order.jobs
        self._is_text = isinstance(job.asked.prompt, str)
        self._job = Job(replace(job.asked, prompt=""), [], job.sampling, job.stops)
        self._order = replace(order, bundle=replace(order.bundle, answers=[]), jobs=[])

    def order(self, prompt: Any, limit: int | None, came_at: float) -> Order | None:
        """Of another request of its kind."""
        like, job = self._order, self._job
        record, sampling = like.served.record, job.sampling
        if limit is None:
            limit = job.asked.max_new
        if type(prompt) is not (str if self._is_text else list) or limit is None or limit < max(1, sampling.min_new):
            return None
        ids: Any = like.served.tokenizer.encode(prompt).ids if self._is_text else prompt
        if {*map(type, ids)} != {int} or min(ids) < 0 or max(ids) >= record.vocab_size:
            return None
        if len(ids) + limit + CONTEXT_RESERVE >= record.context_length:
            return None
        if limit != sampling.max_new:
            sampling = value.replace(sampling, max_new=limit)
        asked = replace(job.asked, prompt=prompt, max_new=limit)
        bundle = replace(like.bundle, answers=[asked])
        return replace(like, bundle=bundle, jobs=[Job(asked, ids, sampling, job.stops)], came_at=came_at)


def can_be_followed(order: Order) -> bool:
    """It is for one answer, of which nothing else depends on the prompt or the worker; and nothing is to be asked of
    the store or taken from a limit before a worker hears of it.
    """
    caller, job = order.caller, order.jobs[0]
    if len(order.jobs) > 1 or order.bundle.echo or job.sampling.extras or job.logprobs is not None:
        return False
    wishes, limits = caller.wishes, caller.allowance.limits
    if limits.requests_per_minute or limits.tokens_per_minute or limits.concurrent or order.journal is JournalMode.SYNC:
        return False
    about_the_prompt = (job.asked.extra.get(ABOUT_THE_PROMPT) or 0) > 0
    return not (about_the_prompt or wishes.key or wishes.deadline or caller.pin or caller.trace)
