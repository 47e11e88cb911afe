"""A stream on its way to another worker: its target, and how much of its context is there already (ADR 27)."""

import math
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from infctl.domain.request import events as ev
from infctl.domain.routing.cache.prefix import BLOCK
from infctl.domain.routing.moves.slices import Caching, Context, Source
from infctl.domain.routing.pairs import Route
from infctl.store.records.preparation import PreparationRecord
from infctl.store.records.routing_choice import RoutingChoice
from infctl_daemon.gateway.request.media import NOT_IN_IDS
from infctl_daemon.gateway.routing.prefix_index import Replica
from infctl_daemon.gateway.routing.table import RoutingTable
from infctl_daemon.gateway.streams.stream import Stream

MAX_CACHE_MISSES = 2  # in a row; one may be an eviction, but two show that the target keeps no prefix


@dataclass(frozen=True, slots=True)
class Move:
    """Why a stream leaves the launch `origin`, where it had `committed` tokens by then.

    The event `switch` makes it start its next attempt. Without one, the stream stays and its context is only copied,
    for the next step of its conversation. `avoid` are the targets that have failed this move.
    `is_named`: an operator wants this very stream moved, even if it would finish sooner.
    `since`: when its source stalled or, if that is lost, when it got its target.
    `not_before`: until then, a fault notice may show that it has crashed its last target.
    """

    source: Source
    switch: ev.RequestEvent | None
    origin: str
    why: str
    committed: int
    since: float = 0.0
    to: str = ""
    avoid: tuple[str, ...] = ()
    is_named: bool = False
    not_before: float = 0.0


@dataclass(eq=False, kw_only=True)
class Preparation:
    """`replica` is the cache that computes the context, which has these `blocks` in the namespace `space`.

    `backlog` is its share of that replica's backlog, and `uncached` what that was computed from. If it `is_cut`, each
    slice has the whole context, and the engine ends it soon after what it has found in its caches and the KV store.
    One that `can_be_cut` becomes so once the target has turned out to have more of it than we knew.
    """

    stream: Stream
    move: Move
    route: Route
    choice: RoutingChoice
    replica: Replica
    blocks: list[int]
    space: int
    caching: Caching
    on_close: Callable[[Preparation], None]
    can_be_cut: bool = False
    is_cut: bool = False
    has_recurrent_state: bool = False
    backlog: int = 0
    uncached: int = 0
    confirmed: int = 0
    has_waited: bool = False
    computed: int = 0  # by its own slices; the target may evict these tokens, so it does not report them as used
    full_since: float | None = None  # while it waits for a slot or KV memory
    _sliced_at: float = field(default=0.0, init=False)  # when its last slice ended
    _catch_ups: int = field(default=0, init=False)
    _cache_misses: int = field(default=0, init=False)

    @property
    def launches(self) -> tuple[str, ...]:
        """The target's launches. The last one computes the context."""
        return tuple(worker.launch for worker in (self.route.decoder, self.route.prefill) if worker)

    @property
    def tokens(self) -> int:
        return self.stream.job.prompt_tokens + len(self.stream.tokens)

    @property
    def cached(self) -> int:
        """The tokens that the target should have, also from other streams."""
        if self.caching is Caching.NONE:
            return 0
        return max(self.confirmed, self.replica.cache.match(self.blocks, self.space) * BLOCK)

    @property
    def needed_memory(self) -> int:
        """The KV tokens that it needs beyond those that the target has reported as used."""
        may_include_own_slice = self.replica.polled_at <= self._sliced_at
        return self.uncached if may_include_own_slice else self.uncached + self.computed

    @property
    def has_woken(self) -> bool:
        """Whether its stalled source has sent tokens since."""
        return self.move.source is Source.STALLED and len(self.stream.tokens) > self.move.committed

    @property
    def may_load(self) -> bool:
        """Whether the KV store has delivered other contexts, and has not been asked for this one."""
        return self.is_cut and not self.confirmed and self.replica.costs.load_rate > 0

    @property
    def is_copy(self) -> bool:
        return self.move.switch is None

    def close(self) -> None:
        self.on_close(self)

    def update_backlog(self) -> None:
        """Update this stream's share of its target's backlog.

        A prefix that was on its way when this stream was routed is in another stream's share.
        """
        self.uncached = backlog = self.tokens - self.cached
        if self.caching is not Caching.NONE:
            backlog = min(backlog, self.tokens - self.choice.cached)
        self.replica.backlog += backlog - self.backlog
        self.backlog = backlog

    def to_context(self, now: float) -> Context:
        return Context(
            source=self.move.source,
            caching=self.caching,
            tokens=self.tokens,
            cached=self.confirmed if self.has_recurrent_state else self.cached,  # the index knows nothing of states
            confirmed=0 if self.is_copy and not self._catch_ups else self.confirmed,  # no switch prefills its tail
            catch_ups=self._catch_ups,
            seconds_left=self._estimate_seconds_left(now),
            stalled_seconds=now - self.move.since,
        )

    def _estimate_seconds_left(self, now: float) -> float:
        """Return when it reaches its token limit, at its attempt's pace so far. A silence may last as long again."""
        stream = self.stream
        if self.move.is_named or stream.attempt is None or stream.attempt.received < 2:
            return math.inf
        decode_seconds = time.time() - stream.history.attempts[-1].first_token_ms / 1000.0
        tokens_left = stream.job.sampling.max_new - stream.state.committed  # `state` also updates `last_token_at`
        return tokens_left * decode_seconds / (stream.attempt.received - 1) + now - stream.last_token_at

    def record_slice(self, end: int, found_cached: int, loaded: int, now: float, *, was_whole: bool) -> None:
        """Record that the target has the first `end` tokens. It `found_cached` so many, of which it `loaded` some."""
        has_missed = found_cached < self.confirmed / 2
        if self.confirmed:
            self.replica.note_slice(now, has_missed=has_missed)
        self._cache_misses = self._cache_misses + 1 if has_missed else 0
        self._catch_ups += was_whole
        self._sliced_at = now
        if self.can_be_cut and found_cached > self.cached + BLOCK:
            self.is_cut = True
        self.confirmed = end
        self.computed = min(end, self.computed + loaded + end - found_cached)
        if self._cache_misses >= MAX_CACHE_MISSES:
            self.give_up_caching()
        else:
            self.replica.cache.add(self.blocks[: end // BLOCK], self.space, now)

    def give_up_caching(self) -> None:
        self.caching = Caching.NONE
        self.confirmed = self.computed = 0

    def to_record(self) -> PreparationRecord | None:
        if self.move.source is Source.NONE:
            return None  # it is no move, and the stream's routing tells of it
        return PreparationRecord(
            group=self.route.decoder.group,
            source=self.move.source.name.lower(),
            why=self.move.why,
            tokens=self.tokens,
            prefilled=self.cached,
        )


def has_only_ids(stream: Stream) -> bool:
    """Return whether token ids alone describe the stream's context.

    An engine cannot cut a slice that has media, because that might split an image.
    """
    request = stream.job.request
    return not request.images and not any(map(request.extra.get, NOT_IN_IDS))


def choose_caching(table: RoutingTable, stream: Stream, route: Route, *, is_copy: bool = False) -> Caching:
    """Return how the context can reach the cache of the worker that computes it."""
    request = stream.job.request
    launch = (route.prefill or route.decoder).launch
    record = table.record(launch)
    if record is None or not all(replica.is_worth_slicing(stream.context.now()) for replica in table.prefixes[launch]):
        return Caching.NONE
    if not record.prefix_cache or not (is_copy or stream.state.replayable) or stream.job.sampling.task:
        return Caching.NONE
    if not stream.tokens and stream.job.wants_prompt_logprobs:  # SGLang computes a prompt again for those
        return Caching.NONE
    # A prefill worker caches only what it transfers, so each slice would transfer the whole prefix again.
    if route.prefill or any(not image.position for image in request.images):
        return Caching.WHOLE
    return Caching.SLICES
