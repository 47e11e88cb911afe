"""The running streams of a gateway, indexed by id and by launch, and the observers of their life cycle."""

from collections import Counter
from collections.abc import Collection, Hashable

from infctl.domain.ids import is_stream_id, request_of
from infctl.domain.request import events as ev
from infctl_daemon.gateway.request.timeline import Stage
from infctl_daemon.gateway.routing.table import RoutingTable
from infctl_daemon.gateway.streams.attempt import Attempt
from infctl_daemon.gateway.streams.ports import LiveAttempt
from infctl_daemon.gateway.streams.stream import Stream


class StreamObserver:
    """Hooks that do nothing by default. They run synchronously, and never once per token."""

    def state_changed(self, stream: Stream) -> None: ...

    def announced(self, stream: Stream, event: ev.Announce) -> None: ...

    def first_token(self, stream: Stream) -> None:
        """Called once for each attempt that produces a token."""

    def attempt_ended(self, attempt: Attempt) -> None: ...

    def load_changed(self, launch: str, count: int, *, freed: bool) -> None:
        """`count` attempts and preparations depend on the launch now; `freed`: an attempt has left."""

    def closed(self, stream: Stream) -> None:
        """The stream has ended, or belongs to another gateway."""


class StreamRegistry:
    """Keeps the routing table's load up to date, and calls `observers` in their order."""

    def __init__(self, table: RoutingTable) -> None:
        self.streams: dict[str, Stream] = {}
        self.observers: list[StreamObserver] = []
        self.reserved: Counter[str] = Counter()  # by launch: the slots held for streams that are moving there
        self._table = table
        self._by_launch: dict[str, dict[Attempt, None]] = {}  # a set would order them by memory address

    def add(self, stream: Stream) -> None:
        self.streams[stream.id] = stream
        if (recorder := stream.context.recorder).on:
            recorder.initial("request", stream.id, stream.state)

    def find(self, request_id: str) -> list[Stream]:
        """Return the stream with this id, or the running streams of the request with this id."""
        if (stream := self.streams.get(request_id)) is not None:
            return [stream]
        if not is_stream_id(request_id) or request_of(request_id):
            return []
        return [stream for name, stream in self.streams.items() if name.startswith(request_id)]

    def attempts_on(self, launch: str) -> Collection[Attempt]:
        """Return the attempts that depend on the launch, for their prefill or their tokens."""
        return self._by_launch.get(launch, ())

    def streams_on(self, launch: str) -> list[Stream]:
        """Return the streams whose tokens come from the launch, the nearest to its end first."""
        streams = [attempt.stream for attempt in self.attempts_on(launch) if attempt.launch == launch]
        return sorted(streams, key=lambda stream: stream.job.sampling.max_new - stream.state.committed)

    def received(self) -> dict[str, dict[Hashable, int]]:
        """Return the tokens that each running attempt has received, by launch."""
        return {
            launch: {attempt: attempt.received for attempt in attempts if attempt.launch == launch}
            for launch, attempts in self._by_launch.items()
        }

    def context_tokens(self, launch: str) -> int:
        """Return the prompt and output tokens of the streams on a launch."""
        streams = (attempt.stream for attempt in self.attempts_on(launch))
        return sum(stream.job.prompt_tokens + len(stream.tokens) for stream in streams)

    def pending_prefill(self, launch: str) -> int:
        """Return the tokens that the launch still has to prefill for us; the decode half of a pair has none."""
        waiting = (
            attempt
            for attempt in self.attempts_on(launch)
            if attempt.silent and (attempt.prefill is None or attempt.launch != launch)
        )
        return sum(attempt.stream.job.prompt_tokens + attempt.base for attempt in waiting)

    # Called by the dispatcher and by attempts.
    def attempt_started(self, attempt: Attempt) -> None:
        self._table.silent[attempt.launch] += 1
        self.join(attempt.launch, attempt)

    def attempt_ended(self, attempt: Attempt) -> None:
        self._mark_dequeued(attempt)
        for observer in self.observers:
            observer.attempt_ended(attempt)
        self.leave(attempt.launch, attempt)

    def join(self, launch: str, attempt: Attempt) -> None:
        self._by_launch.setdefault(launch, {})[attempt] = None
        self._update_load(launch, freed=False)

    def leave(self, launch: str, attempt: Attempt) -> None:
        attempts = self._by_launch.get(launch, {})
        attempts.pop(attempt, None)
        if not attempts:
            self._by_launch.pop(launch, None)
        self._update_load(launch, freed=True)

    def reserve(self, launch: str, change: int) -> None:
        self.reserved[launch] += change
        if not self.reserved[launch]:
            del self.reserved[launch]
        self._update_load(launch, freed=False)

    def _update_load(self, launch: str, *, freed: bool) -> None:
        count = len(self.attempts_on(launch)) + self.reserved.get(launch, 0)
        self._table.set_load(launch, count)
        for observer in self.observers:
            observer.load_changed(launch, count, freed=freed)

    def _mark_dequeued(self, attempt: LiveAttempt) -> bool:
        """Stop counting the attempt as waiting in its engine's queue, and return whether it was."""
        was_silent = attempt.silent
        attempt.silent = False
        if was_silent:
            self._table.silent[attempt.placement.launch] -= 1
        return was_silent

    # Called by streams.
    def state_changed(self, stream: Stream) -> None:
        for observer in self.observers:
            observer.state_changed(stream)

    def announced(self, stream: Stream, event: ev.Announce) -> None:
        for observer in self.observers:
            observer.announced(stream, event)

    def first_token(self, stream: Stream) -> None:
        if stream.attempt is not None and self._mark_dequeued(stream.attempt):
            for observer in self.observers:
                observer.first_token(stream)

    def closed(self, stream: Stream) -> None:
        stream.timeline.enter(Stage.DELIVERY, stream.context.now())
        if self.streams.pop(stream.id, None) is not None:
            for observer in self.observers:
                observer.closed(stream)
