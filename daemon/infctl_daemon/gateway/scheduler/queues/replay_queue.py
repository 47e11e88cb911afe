"""The order and deadlines of streams that wait for a worker. The rules are in `domain.routing.queues.replay_budget`."""

import asyncio
from collections.abc import Iterable

from infctl.domain.request import events as ev
from infctl.domain.request.events import ErrorType
from infctl.domain.routing.queues.replay_budget import MIN_SAMPLE_TOKENS, BestRate, in_time, urgency
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.streams.stream import Stream


def sort_by_urgency(streams: Iterable[Stream]) -> list[Stream]:
    return sorted(streams, key=_urgency_of)


def _urgency_of(stream: Stream) -> tuple[int, int]:
    return urgency(stream.caller.options.priority, stream.job.sampling.max_new - stream.state.committed)


class ReplayQueue:
    """Wakes the waiting streams when a worker may be free."""

    def __init__(self, context: GatewayContext) -> None:
        self._context = context
        self._prefill_rates: dict[str, BestRate] = {}
        self._waiting: dict[str, Stream] = {}

    def check_deadline(self, stream: Stream, tokens: int, engine_rate: float) -> ev.NoWorker | None:
        """Return the error if `tokens` cannot be prefilled before the deadline, going by the best recent rate."""
        state = stream.state
        now = self._context.now()
        rate = self._prefill_rates.get(stream.job.request.model, BestRate()).trusted(now)
        if not rate or tokens < MIN_SAMPLE_TOKENS or in_time(tokens, max(rate, engine_rate), state.deadline - now):
            return None
        why = f"{tokens} tokens cannot be prefilled before its deadline ({state.deadline_setting})"
        return ev.NoWorker(state.epoch, ErrorType.DEADLINE, why)

    def add_waiting(self, stream: Stream) -> None:
        """Queue a stream that found no worker, to be woken before its retry timer if capacity frees up."""
        self._waiting[stream.id] = stream

    def remove_waiting(self, stream: Stream) -> None:
        """Record that the stream has ended, has found a worker, or waits only for a slot."""
        self._waiting.pop(stream.id, None)

    def first_token(self, stream: Stream) -> None:
        """Update the model's prefill rate."""
        model = stream.job.request.model
        now = self._context.now()
        tokens = stream.job.prompt_tokens + (stream.attempt.base if stream.attempt else 0)
        rate = self._prefill_rates.get(model, BestRate())
        self._prefill_rates[model] = rate.measured(tokens, now - stream.seconds_since_dispatch(), now)

    def wake(self) -> None:
        """Retry the waiting streams, most urgent first, at most once per loop iteration."""
        if self._waiting:
            asyncio.get_running_loop().call_soon(self._retry, self._waiting.values())
            self._waiting = {}

    def _retry(self, streams: Iterable[Stream]) -> None:
        for stream in sort_by_urgency(streams):
            stream.feed(ev.TimerFired("retry", stream.state.epoch))  # one that no longer waits ignores it

    def stats(self) -> dict[str, int]:
        return {"waiting": len(self._waiting)}
