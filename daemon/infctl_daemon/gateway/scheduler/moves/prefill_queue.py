"""Sends moving contexts and long new prompts to their targets, round by round (`domain.routing.moves.slices`).

Invariants: a preparation holds a slot on its target and has at most one slice in flight. Closing it aborts that slice
and frees the slot. A stream's switch is an event of its own machine, so one attempt alone commits tokens (R3).
"""

import asyncio
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from infctl.domain.model import EndpointState
from infctl.domain.request.events import Break
from infctl.domain.routing.cache.prefix import BLOCK
from infctl.domain.routing.moves.slices import (
    MIN_SLICE_TOKENS,
    RECOVERY_ROUND_SECONDS,
    Caching,
    Context,
    Round,
    Source,
    Step,
    decide,
    request_seconds,
)
from infctl.domain.routing.pairs import Route
from infctl.domain.routing.queues.replay_budget import fits, urgency
from infctl.domain.routing.queues.slots import count_slots
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.metrics import BROKEN
from infctl_daemon.gateway.routing.prefix_index import Replica
from infctl_daemon.gateway.routing.watcher import RoutingWatcher
from infctl_daemon.gateway.scheduler.cache.prefix_lookup import PrefixLookup
from infctl_daemon.gateway.scheduler.moves.preparation import Move, Preparation, choose_caching, has_only_ids
from infctl_daemon.gateway.scheduler.moves.slice_request import Slice, SliceFailure, SliceSender
from infctl_daemon.gateway.scheduler.queues.slots import REPORT_SECONDS
from infctl_daemon.gateway.streams.attempt import Attempt
from infctl_daemon.gateway.streams.ports import LiveAttempt
from infctl_daemon.gateway.streams.registry import StreamObserver, StreamRegistry
from infctl_daemon.gateway.streams.stream import Stream

# Then a stream without a worker queues in the engine, or new requests might take the memory that frees up for ever.
MEMORY_WAIT_SECONDS = 30.0
LOAD_RATIO = 10  # a round that has loaded so many tokens for each computed one shows the speed of the KV store
LOAD_WAIT_STEPS = 1.5  # decode steps that such a round waits for, however much it loads
MAX_ROUND_OVERHEAD = 1.5  # over the engine's own recent rate, which lags one slice behind in depth
MIN_SAMPLE_SECONDS = 0.2  # of a round; a shorter one is mostly the wait for a decode step
SLICE_TIMEOUT_SECONDS = 60.0  # after its round is overdue; it may queue behind long prompts, or wait for KV memory


@dataclass(eq=False)
class _Round:
    """The requests in flight on a target. `first_blocks` has the first uncached block of each."""

    began_at: float = 0.0
    seconds: float = 0.0
    tokens: int = 0
    computed: int = 0  # by its slices, as the engine reports
    depths: float = 0.0  # the sum of those tokens' depths
    loaded: int = 0  # from the KV store
    has_switch: bool = False
    has_attempts: bool = False
    slices: dict[Preparation, Slice] = field(default_factory=dict)
    attempts: set[LiveAttempt | None] = field(default_factory=set)
    first_blocks: set[int] = field(default_factory=set)


@dataclass(eq=False)
class _Target:
    """One scheduler of `launch`. `rate` and `round_seconds` are those of its last round with a slice.

    `slowdown`: how much longer that took than its pool's cost curve says, for example on older GPUs.
    """

    launch: str
    replica: Replica
    since: float
    waiting: dict[Preparation, None] = field(default_factory=dict)  # in order of arrival
    round: _Round = field(default_factory=_Round)
    decode_step: Slice | None = None
    rate: float = 0.0
    slowdown: float = 1.0
    round_seconds: float = 0.0
    awaits_queue: bool = False  # our share of the engine's queue is full


@dataclass(eq=False)
class PrefillQueue(StreamObserver):
    """Call `check` a few times a second. The dispatcher takes a finished preparation from `switching`.

    `on_freed` is called when new requests may fit. `on_failure` and `on_copy_ended` get a preparation that has been
    closed. A copy belongs to its caller and may outlast its stream, so it is not among `preparations`.
    """

    context: GatewayContext
    table: RoutingWatcher
    registry: StreamRegistry
    sender: SliceSender
    on_freed: Callable[[], None]
    on_failure: Callable[[Preparation, SliceFailure], None] = lambda preparation, failure: None
    on_copy_ended: Callable[[Preparation, bool], None] = lambda preparation, is_cached: None
    switching: dict[Stream, Preparation] = field(default_factory=dict)
    preparations: dict[Stream, Preparation] = field(default_factory=dict)
    _targets: dict[Replica, _Target] = field(default_factory=dict)
    _tokens_in_flight: Counter[str] = field(default_factory=Counter)  # by model
    _due: set[_Target] = field(default_factory=set)

    def add(self, stream: Stream, move: Move, route: Route, prompt: PrefixLookup) -> Preparation:
        """Start preparing `route` for a stream that has no other preparation, or a copy of its context."""
        worker = route.prefill or route.decoder
        record = self.table.record(worker.launch)
        assert record is not None
        choice = prompt.choice(worker)
        replica = self.table.prefixes[worker.launch][choice.replica or 0]
        blocks, space = prompt.hold_on(replica)
        caching = choose_caching(self.table, stream, route, is_copy=move.switch is None)
        can_be_cut = caching is Caching.SLICES and record.cuts_slices and has_only_ids(stream)
        is_cut = can_be_cut and bool(record.kv_identity or record.has_recurrent_state)
        preparation = Preparation(
            stream=stream, move=move, route=route, choice=choice, replica=replica, blocks=blocks, space=space,
            caching=caching, on_close=self._remove, can_be_cut=can_be_cut, is_cut=is_cut,
            has_recurrent_state=record.has_recurrent_state,
        )  # fmt: skip
        if replica not in self._targets:
            self._targets[replica] = _Target(worker.launch, replica, self.context.now())
            self.table.publish_soon()  # so that peers shorten their rounds
        self._targets[replica].waiting[preparation] = None
        self._reserve(preparation, 1)
        preparation.update_backlog()
        if not preparation.is_copy:
            stream.preparation = self.preparations[stream] = preparation
            self.registry.state_changed(stream)
        self._wake(self._targets[replica])
        return preparation

    def _remove(self, preparation: Preparation) -> None:
        stream = preparation.stream
        target = self._targets[preparation.replica]
        if not preparation.is_copy:
            stream.preparation = None
            del self.preparations[stream]
        del target.waiting[preparation]
        self._close_slice(target, preparation)
        self._reserve(preparation, -1)
        preparation.replica.backlog -= preparation.backlog
        preparation.replica.holds.remove(preparation.blocks, preparation.space)
        self.on_freed()

    def _reserve(self, preparation: Preparation, change: int) -> None:
        preparation.replica.running += change
        if preparation.move.source is Source.LOST:
            preparation.replica.replays += change
        elif preparation.move.source is Source.NONE:
            preparation.replica.sliced_prompts += change
        for launch in preparation.launches:
            self.registry.reserve(launch, change)

    def drop(self, preparation: Preparation) -> None:
        """Close the preparation of a stream that goes on."""
        preparation.close()
        self.registry.state_changed(preparation.stream)

    # queries
    def has_slice(self, preparation: Preparation) -> bool:
        return preparation in self._targets[preparation.replica].round.slices

    def list_slices(self, launch: str) -> list[tuple[Preparation, Slice]]:
        """Return the streams' slices that the launch is computing, without those of copies."""
        rounds = (target.round for target in self._targets.values() if target.launch == launch)
        return [entry for current in rounds for entry in current.slices.items() if not entry[0].is_copy]

    def may_have_stalled_target(self, preparation: Preparation) -> bool:
        request = self._targets[preparation.replica].round.slices.get(preparation)
        return request is not None and request.is_likely_cause and not preparation.is_copy

    def is_target_stalled(self, preparation: Preparation) -> bool:
        """Return whether the preparation's target has stalled.

        A long slice makes a healthy worker suspect too, so its round must be overdue as well.
        """
        is_suspect = EndpointState.SUSPECT in self._read_states(preparation)
        return is_suspect and self._seconds_overdue(self._targets[preparation.replica]) > 0

    def is_target_gone(self, preparation: Preparation) -> bool:
        return not self._read_states(preparation) <= {EndpointState.READY, EndpointState.SUSPECT}

    def _read_states(self, preparation: Preparation) -> set[EndpointState | None]:
        return set(map(self.table.candidates().states.get, preparation.launches))

    def _seconds_overdue(self, target: _Target) -> float:
        expected = max(target.round.seconds, target.round_seconds)
        return self.context.now() - target.round.began_at - 2 * expected - self.context.limits.stall

    def pending_prefill(self, launch: str) -> int:
        """Return the tokens that the launch has to prefill for our attempts and slices."""
        rounds = (target.round for target in self._targets.values() if target.launch == launch)
        return self.registry.pending_prefill(launch) + sum(current.tokens for current in rounds if current.slices)

    def stats(self) -> dict[str, int]:
        sources = Counter(preparation.move.source for preparation in self.preparations.values())
        return {
            "waiting": sources[Source.LOST],
            "preparing": sources[Source.STALLED] + sources[Source.HEALTHY],
            "tokens_in_flight": self._tokens_in_flight.total(),
        }

    # rounds
    def check(self) -> None:
        """Stop waiting for what is overdue, and look again at the streams that were skipped."""
        for target in list(self._targets.values()):
            overdue = self._seconds_overdue(target)
            if overdue > 0:
                target.round.attempts.clear()  # they wait for a grammar, a transfer or memory, which others need not
                self._end_decode_step(target)
            if overdue > SLICE_TIMEOUT_SECONDS:
                for preparation in list(target.round.slices):
                    self._time_out(target, preparation)
            self._wake(target)

    def _time_out(self, target: _Target, preparation: Preparation) -> None:
        if self.table.health_of(target.launch).is_stalled and self.may_have_stalled_target(preparation):
            return  # it has the hang deadline
        if preparation.move.source is Source.NONE:  # a new request may wait for as long as its own timeout allows
            self._close_slice(target, preparation)
            preparation.give_up_caching()
        elif (request := target.round.slices.get(preparation)) is not None:
            request.fail(SliceFailure(target.launch, Break.FROZEN, "a slice got no answer", spends=False))

    def first_token(self, stream: Stream) -> None:
        self._on_attempt_left_queue(stream.attempt)

    def attempt_ended(self, attempt: Attempt) -> None:
        self._on_attempt_left_queue(attempt)

    def _on_attempt_left_queue(self, attempt: LiveAttempt | None) -> None:
        for target in self._targets.values():
            was_last = target.round.attempts == {attempt}
            target.round.attempts.discard(attempt)
            if was_last or (target.awaits_queue and not target.round.seconds):
                self._wake(target)

    def _wake(self, target: _Target) -> None:
        """Advance the target once the streams of the same fault have arrived, and none is in the middle of a step."""
        if target not in self._due:
            self._due.add(target)
            asyncio.get_running_loop().call_soon(self._advance, target)

    def _advance(self, target: _Target) -> None:
        self._due.discard(target)
        if target.round.seconds and not (target.round.slices or target.round.attempts):
            self._end_round(target)
        if target.decode_step is None:
            self._fill_round(target)
        if not (target.waiting or target.round.seconds or target.decode_step or target in self._due):
            del self._targets[target.replica]

    def _end_round(self, target: _Target) -> None:
        ended = target.round
        now = self.context.now()
        seconds = now - ended.began_at
        target.round = _Round(began_at=now)
        self._tokens_in_flight[target.replica.endpoint.model] -= ended.tokens
        if ended.loaded > LOAD_RATIO * ended.computed and seconds:
            waits = LOAD_WAIT_STEPS * self.table.speeds.token_seconds.get(target.launch, 0.0)
            target.replica.costs.load_rate = ended.loaded / max(seconds - waits, seconds / 2)
        elif ended.computed >= MIN_SLICE_TOKENS and seconds:
            target.rate = ended.computed / seconds
            has_other_work = ended.has_attempts or ended.loaded or self._count_gateways(target) > 1
            if seconds >= MIN_SAMPLE_SECONDS and not has_other_work:
                _add_sample(target, ended.computed, ended.depths / ended.computed, seconds)
            target.round_seconds = seconds
        if self.table.recovery_tokens(target.replica.endpoint.model):
            for other in self._targets.values():
                self._wake(other)
        following = next(iter(target.waiting), None)
        if following is None or self.is_target_gone(following):
            return
        has_slice_awaited_decode = ended.computed and not following.has_recurrent_state
        if not has_slice_awaited_decode and self._must_await_decode(target, following):
            target.decode_step = self.sender.await_decode_step(following, lambda _: self._end_decode_step(target))
            self.table.add_foreign(target.launch, 1)

    def _end_decode_step(self, target: _Target) -> None:
        if target.decode_step is not None:
            self._close_request(target, target.decode_step)
            target.decode_step = None

    def _must_await_decode(self, target: _Target, preparation: Preparation) -> bool:
        """Return whether the next round must wait until the target has decoded.

        An engine decodes while our next round is on its way, unless other rounds keep it prefilling.
        """
        if preparation.route.prefill:
            return False
        if preparation.move.source.is_alive:
            return True  # a new request could join two rounds into one pause, and this move is in no hurry
        knows_peers = self.table.cluster_load.peer_load.gateways > 0
        has_several_ranks = preparation.choice.replica is not None
        return has_several_ranks or not knows_peers or self._count_gateways(target) > 1

    def _count_gateways(self, target: _Target) -> int:
        """Count those that send the target rounds. Until their reports have arrived, any that has streams may."""
        peers = self.table.cluster_load.peer_load
        if self.context.now() - target.since < 2 * REPORT_SECONDS:
            return 1 + peers.busy
        return 1 + len(peers.preparing.get(target.launch, ()))

    def _fill_round(self, target: _Target) -> None:
        for preparation in target.waiting:
            preparation.update_backlog()
        is_full_for_moves = False
        for preparation in sorted(target.waiting, key=_order_of):
            is_planned = preparation.move.source is Source.HEALTHY
            is_early = self.context.now() < preparation.move.not_before
            if preparation not in target.waiting or (is_planned and is_full_for_moves) or is_early:
                continue
            try:
                if self._is_ready(target, preparation) and self._take_step(target, preparation) is Step.END_ROUND:
                    if not is_planned:
                        break
                    is_full_for_moves = True
            except Exception as error:
                preparation.stream.on_internal_error(error)
        for preparation in target.waiting:
            if preparation.move.source is Source.LOST and not preparation.has_waited:
                preparation.has_waited = True
                self.context.counters["recoveries_held"] += 1

    def _is_ready(self, target: _Target, preparation: Preparation) -> bool:
        if preparation in target.round.slices or preparation.has_woken or self.is_target_gone(preparation):
            return False
        if _find_first_block(preparation) in target.round.first_blocks:
            return False  # another stream computes the prefix that they share
        if self._has_room(preparation):
            preparation.full_since = None
            return True
        now = self.context.now()
        preparation.full_since = preparation.full_since or now
        return preparation.move.source is Source.LOST and now - preparation.full_since >= MEMORY_WAIT_SECONDS

    def _has_room(self, preparation: Preparation) -> bool:
        """Return whether the target can take a slice now.

        Without a slot or KV memory a slice would wait in the engine's queue, and hold up new requests there.
        """
        if preparation.move.source is Source.NONE:
            return True  # it is one of those, and would lose its place to later ones
        if preparation.move.source is Source.LOST and preparation.computed:
            return True  # new requests would take the memory after each slice, and evict what is done
        if not preparation.replica.has_memory_for(preparation.needed_memory, self.context.now()):
            return False
        if preparation.move.source is Source.LOST:
            return True  # the slot queue has given it a slot
        decoder = preparation.route.decoder
        peers = self.table.cluster_load.peer_load
        running = len(self.registry.attempts_on(decoder.launch))
        if self.table.cluster_load.is_at_crash_limit(decoder, running):
            return False
        running += peers.load.get(decoder.launch, 0) - sum(peers.preparing.get(decoder.launch, ()))
        return running < count_slots(decoder, self.table.mean_streams[decoder.model])

    def _take_step(self, target: _Target, preparation: Preparation) -> Step:
        current = target.round
        decoder = preparation.route.decoder
        now = self.context.now()
        context = preparation.to_context(now)
        rate = _estimate_rate(target, context)
        so_far = Round(rate, current.seconds, target.replica.backlog, self._count_gateways(target), current.has_switch)
        step, end = decide(context, so_far)
        if step in (Step.SKIP, Step.END_ROUND):
            return step
        if step is Step.SWITCH and preparation.is_copy:
            self._end_copy(preparation, is_cached=preparation.caching is not Caching.NONE)
            return step
        load_seconds = 0.0
        if step is Step.SLICE and preparation.may_load:  # without room to compute, several can load in one round
            end = min(end, context.cached + MIN_SLICE_TOKENS)
            load_seconds = (context.tokens - end) / target.replica.costs.load_rate
        new_tokens = end - context.cached
        budget = 0 if context.source is Source.NONE else self.table.recovery_tokens(decoder.model)
        is_in_budget = fits(new_tokens, self._tokens_in_flight[decoder.model], budget)
        target.awaits_queue = self._is_engine_queue_full(target, preparation)
        if target.awaits_queue or not is_in_budget:
            return Step.END_ROUND

        if not current.seconds:
            current.began_at = now
        current.seconds += load_seconds + request_seconds(end, context.cached, rate)
        current.tokens += new_tokens
        self._tokens_in_flight[decoder.model] += new_tokens
        if step is Step.SWITCH:
            self._switch(current, preparation)
        else:
            self._send_slice(target, preparation, end, new_tokens)
        return step

    def _is_engine_queue_full(self, target: _Target, preparation: Preparation) -> bool:
        """Check our share of the engine's queue, which each scheduler has a part of. New requests keep one place."""
        decoder = preparation.route.decoder
        requests = len(target.round.slices) + len(target.round.attempts)
        places = decoder.queue // len(self.table.prefixes[target.launch])
        return self.table.silent.get(decoder.launch, 0) >= decoder.queue or requests >= max(1, places - 1)

    def _switch(self, current: _Round, preparation: Preparation) -> None:
        stream = preparation.stream
        source = preparation.move.source
        if source is Source.STALLED:
            self.context.metrics.count(BROKEN, Break.FROZEN)
        preparation.close()
        self.switching[stream] = preparation
        assert preparation.move.switch is not None
        stream.feed(preparation.move.switch)
        self.switching.pop(stream, None)
        if stream.attempt is not None and stream.attempt.silent:
            current.attempts.add(stream.attempt)
            current.has_attempts = True
            current.has_switch |= source.is_alive

    def _end_copy(self, preparation: Preparation, *, is_cached: bool) -> None:
        preparation.close()
        self.on_copy_ended(preparation, is_cached)

    # slices
    def _send_slice(self, target: _Target, preparation: Preparation, end: int, new_tokens: int) -> None:
        max_prefill = 0
        if preparation.is_cut:
            end = preparation.tokens
            max_prefill = max(new_tokens, MIN_SLICE_TOKENS)
        on_end = partial(self._on_slice_end, target, preparation, was_whole=end == preparation.tokens)
        # After a second token, the only recurrent state that some engines keep lies behind a token that is not ours.
        awaits_decode = self._must_await_decode(target, preparation) and not preparation.has_recurrent_state
        request = self.sender.send(preparation, end, on_end, awaits_decode=awaits_decode, max_prefill=max_prefill)
        target.round.slices[preparation] = request
        self.table.add_foreign(target.launch, 1)
        if (block := _find_first_block(preparation)) is not None:
            target.round.first_blocks.add(block)

    def _on_slice_end(self, target: _Target, preparation: Preparation, request: Slice, *, was_whole: bool) -> None:
        self._close_slice(target, preparation)
        if request.failure is None:
            computed = request.end - request.found_cached
            target.round.computed += computed
            target.round.depths += computed * (request.found_cached + request.end) / 2
            target.round.loaded += request.loaded
            now = self.context.now()
            was_whole = was_whole and not request.was_cut
            preparation.record_slice(request.end, request.found_cached, request.loaded, now, was_whole=was_whole)
            if not (preparation.stream.tokens or preparation.move.source.is_alive):
                job = preparation.stream.job
                job.record_cached(request.found_cached, request.cached_details)
                job.sliced = request.end + 1  # its first output token may equal the prompt's next
        elif preparation.is_copy:
            if request.failure.kind is Break.ERROR_FRAME:
                preparation.give_up_caching()
            self._end_copy(preparation, is_cached=False)
        elif request.failure.kind is Break.ERROR_FRAME and preparation.move.source is not Source.HEALTHY:
            preparation.give_up_caching()  # only its attempt can tell whether the worker refuses the request itself
        else:
            self.drop(preparation)
            self.on_failure(preparation, request.failure)

    def _close_slice(self, target: _Target, preparation: Preparation) -> None:
        if (request := target.round.slices.pop(preparation, None)) is not None:
            self._close_request(target, request)

    def _close_request(self, target: _Target, request: Slice) -> None:
        self.sender.close(request)
        self.table.add_foreign(target.launch, -1)
        self.on_freed()  # first, so that new requests get in before the next round
        self._wake(target)


def _add_sample(target: _Target, tokens: int, depth: float, seconds: float) -> None:
    """Add a round's duration to the target's cost curve.

    A round that has waited long counts with the engine's own rate.

    Its duration would shorten the next slice, which would look slower still. Without it, a wrong curve would stay.
    """
    if target.replica.rate and seconds > MAX_ROUND_OVERHEAD * tokens / target.replica.rate:
        seconds = tokens / target.replica.rate
    curve = target.replica.costs.curve
    curve.add(tokens, depth, seconds)
    target.slowdown = max(1.0, seconds / tokens / curve.seconds_per_token(depth)) if curve.slope else 1.0


def _estimate_rate(target: _Target, context: Context) -> float:
    """Return the prefill rate in the middle of the context's next slice; 0 if it is not known."""
    first_rate = target.replica.rate_at(context.cached, target.rate, target.slowdown)
    longest_slice = min(context.tokens - context.cached, RECOVERY_ROUND_SECONDS * first_rate)
    return target.replica.rate_at(context.cached + longest_slice / 2, target.rate, target.slowdown)


def _order_of(preparation: Preparation) -> tuple[int, ...]:
    """Within a class the least work goes first, so that each context is finished before the next one begins.

    Loads go before that: they are quick, and what is computed meanwhile may evict their blocks from a full store.
    New requests keep their order instead, or a long one might never start.
    """
    stream = preparation.stream
    rank, tokens_left = urgency(stream.caller.options.priority, stream.job.sampling.max_new - len(stream.tokens))
    if preparation.move.source is Source.NONE:
        return preparation.move.source, rank
    return (
        preparation.move.source,
        rank,
        not preparation.may_load,
        preparation.uncached // MIN_SLICE_TOKENS,
        tokens_left,
    )


def _find_first_block(preparation: Preparation) -> int | None:
    """Return the first block that the target lacks, if others could share it."""
    index = preparation.cached // BLOCK
    if preparation.caching is Caching.NONE or index >= len(preparation.blocks):
        return None
    return preparation.blocks[index] ^ preparation.space
