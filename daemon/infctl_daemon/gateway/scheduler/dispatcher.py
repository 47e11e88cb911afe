"""Creates streams and starts their attempts. The request machine decides when, and the router decides where."""

import ssl
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from msgspec import structs

from infctl.domain.engine.embedding import can_serve
from infctl.domain.ids import FIRST, Epoch, engine_rid
from infctl.domain.model import CONTINUED, EndpointState, Variant
from infctl.domain.request import events as ev
from infctl.domain.request import machine
from infctl.domain.request.events import ErrorType
from infctl.domain.request.replay import Continue, FinishHere, plan_replay, required
from infctl.domain.request.trace_context import TraceParent
from infctl.domain.routing.moves.slices import Caching, Source
from infctl.domain.routing.pairs import Route
from infctl.domain.routing.selection import NoRoute, why_not
from infctl.store import stamp
from infctl.store.records.cluster import EndpointRecord
from infctl.store.records.routing_choice import RoutingChoice
from infctl_daemon.gateway.context import NO_PROGRESS, GatewayContext
from infctl_daemon.gateway.metrics import ATTEMPTS
from infctl_daemon.gateway.request.context import RequestContext
from infctl_daemon.gateway.request.detokenize import detokenizer_of
from infctl_daemon.gateway.request.generation import GenerationJob
from infctl_daemon.gateway.request.logprobs import PROMPT_LOGPROBS_FIELD
from infctl_daemon.gateway.request.options import JournalMode
from infctl_daemon.gateway.request.prepared import PreparedRequest, RecoveryContract, ServedVariant
from infctl_daemon.gateway.request.timeline import Stage
from infctl_daemon.gateway.routing.circuit_breakers import CircuitBreakers
from infctl_daemon.gateway.routing.engine_client import EngineClient
from infctl_daemon.gateway.routing.table import RoutingTable
from infctl_daemon.gateway.scheduler.blame.isolation import Isolation
from infctl_daemon.gateway.scheduler.blame.suspects import Suspects
from infctl_daemon.gateway.scheduler.cache.prefix_lookup import Booking, PrefixLookup
from infctl_daemon.gateway.scheduler.moves.prefill_queue import PrefillQueue
from infctl_daemon.gateway.scheduler.moves.preparation import Move, choose_caching
from infctl_daemon.gateway.scheduler.prepare import pin
from infctl_daemon.gateway.scheduler.queues.admission import Admission
from infctl_daemon.gateway.scheduler.queues.launch_watch import LaunchWatch
from infctl_daemon.gateway.scheduler.queues.replay_queue import ReplayQueue
from infctl_daemon.gateway.scheduler.queues.slot_queue import Line, is_replay
from infctl_daemon.gateway.scheduler.router import Router
from infctl_daemon.gateway.streams.attempt import Attempt, FailureSink, PrefillAttempt, wants_meta
from infctl_daemon.gateway.streams.ports import LiveAttempt, Placement, Queued
from infctl_daemon.gateway.streams.registry import StreamObserver, StreamRegistry
from infctl_daemon.gateway.streams.relay_attempt import RelayAttempt
from infctl_daemon.gateway.streams.stream import Stream
from infctl_daemon.gateway.streams.transfer import bind
from infctl_daemon.gateway.upstream.frames import FrameReader
from infctl_daemon.gateway.upstream.last_seen import LastSeen
from infctl_daemon.gateway.upstream.poller import Poller
from infctl_daemon.gateway.upstream.pool import ConnectionPool
from infctl_daemon.gateway.upstream.relay import encode_relayed
from infctl_daemon.gateway.upstream.request import EngineRequest, address, bootstrap_fields
from infctl_engine.protocol import Options, checksum, steps_of

NO_PROMPT_LOGPROBS_ON_PAIRS = "prefill/decode pairs cannot return log probabilities of the prompt"
BARRED = "it may have crashed an engine, so it does not go to the last ready group"


@dataclass(eq=False)
class Dispatcher(StreamObserver):
    """`trace_of` returns the trace context for an attempt. `engine_tls` is used for engines with https URLs."""

    context: GatewayContext
    table: RoutingTable
    registry: StreamRegistry
    router: Router
    admission: Admission
    replays: ReplayQueue
    suspects: Suspects
    isolation: Isolation
    breakers: CircuitBreakers
    engines: EngineClient
    failures: FailureSink
    poller: Poller
    pool: ConnectionPool
    last_seen: LastSeen
    engine_tls: ssl.SSLContext | None
    trace_of: Callable[[Stream, Epoch], TraceParent | None]
    launches: LaunchWatch
    prefill_queue: PrefillQueue
    _bookings: dict[LiveAttempt | None, Booking] = field(default_factory=dict)

    def new_stream(
        self,
        state: machine.Request,
        job: GenerationJob,
        served: ServedVariant,
        contract: RecoveryContract,
        caller: RequestContext,
    ) -> Stream:
        """Return a stream that is tied to the variant which its prompt was made for. It is not registered yet."""
        stream = Stream(self.context, self, self.registry, state, job, detokenizer_of(job, served), contract, caller)
        pin(stream, served)
        return stream

    def admit(
        self,
        stream_id: str,
        job: GenerationJob,
        contract: RecoveryContract,
        caller: RequestContext,
        prepared: PreparedRequest,
    ) -> Stream:
        """Register a stream for one job of a new request."""
        limits = self.context.limits
        timeout, setting = self.context.timeout(caller.options.deadline)
        journalled = prepared.journal is not JournalMode.OFF and not prepared.blocker  # a journal cannot be rewound
        state = machine.Request(
            id=stream_id,
            deadline=prepared.arrived_at + timeout,
            replayable=contract[0] in CONTINUED,
            restartable=not (prepared.batch.stream or journalled),
            migration_limit=limits.migrations,
            grace=limits.detach_grace if caller.options.resume else 0.0,
            patience=min(30.0, timeout),
            no_progress=timeout if setting == NO_PROGRESS else 0.0,
            deadline_setting=setting,
        )
        stream = self.new_stream(state, job, prepared.served, contract, caller)
        self.registry.add(stream)
        return stream

    def choose_variant(self, prepared: PreparedRequest) -> Variant | None:
        """Return the variant of the worker that the router would choose among those of all variants."""
        state = machine.Request(id="", deadline=prepared.arrived_at)
        draft = self.new_stream(state, prepared.jobs[0], prepared.served, prepared.contracts[0], prepared.caller)
        return self.router.choose_variant(draft, has_one_choice=len(prepared.jobs) == 1)

    def dispatch(
        self, stream: Stream, effect: ev.Dispatch
    ) -> Attempt | ev.NoWorker | ev.LaunchAwaited | ev.Blamed | FinishHere | Queued:
        """Find a worker and send it what is left of the request."""
        outcome = self.suspects.admit(stream) or self._dispatch(stream, effect)
        if is_replay(stream):  # for its client, the recovery began with the last token
            was_decoding = stream.timeline.stage is Stage.DECODE
            stream.timeline.enter(Stage.RECOVERY, stream.last_token_at if was_decoding else self.context.now())
        else:
            stream.timeline.enter(self._find_stage(stream, outcome), self.context.now())
        if isinstance(outcome, Queued):
            self.replays.remove_waiting(stream)
        else:
            self.admission.slot_queue.release(stream)
        if isinstance(outcome, ev.LaunchAwaited):
            self.replays.add_waiting(stream)
        if isinstance(outcome, ev.NoWorker):
            return self.launches.judge(stream, outcome, is_barred=bool(self.isolation.find_barred_launches(stream)))
        return outcome

    def _find_stage(self, stream: Stream, outcome: object) -> Stage:
        if not isinstance(outcome, Attempt | Queued):
            return Stage.LAUNCH
        line = self.admission.slot_queue.line_of(stream) if isinstance(outcome, Queued) else None
        if line is None:
            return Stage.PREFILL  # at once, or in slices
        return Stage.TURN if line in (Line.TURN, Line.DUE) else Stage.SLOT

    def _dispatch(
        self, stream: Stream, effect: ev.Dispatch
    ) -> Attempt | ev.NoWorker | ev.LaunchAwaited | FinishHere | Queued:
        job = stream.job
        epoch = effect.epoch
        prompt = self.router.lookup(stream)
        if (prepared := self.prefill_queue.switching.pop(stream, None)) is not None:
            prompt.use_replica(prepared.route.prefill or prepared.route.decoder, prepared.replica)
            return self._send(stream, epoch, prepared.route, prompt, prepared.choice)
        route = self.router.route(stream, effect, prompt)
        if isinstance(route, Queued):
            self.isolation.restart_wait(stream, has_group=True)
            return route
        if isinstance(route, NoRoute):
            self.isolation.restart_wait(stream, has_group=False)
            self.replays.add_waiting(stream)
            return self._explain(stream, effect, route)
        if not self.isolation.try_start(stream):
            return ev.LaunchAwaited(epoch)
        choice = prompt.choice(route.prefill or route.decoder)
        if (outcome := self._check_route(stream, effect, route, prompt)) is not None:
            return outcome
        self.admission.slot_queue.sent(stream, choice.cached)
        now = self.context.now()
        if is_replay(stream) and not job.sampling.task:  # a relayed request has no prompt that could be sliced
            switch = ev.PreparationEnded(epoch, now)
            move = Move(Source.LOST, switch, stream.placement.launch, stream.state.lost, len(stream.tokens), now)
        elif prompt.would_stall(route.decoder) and self._can_slice(stream, route):
            move = Move(Source.NONE, ev.Dequeued(epoch), "", "", 0, now)
        else:
            return self._send(stream, epoch, route, prompt, choice)
        prompt.settle_on(route.prefill or route.decoder)
        preparation = self.prefill_queue.add(stream, move, route, prompt)
        if move.source is Source.NONE:
            preparation.choice = structs.replace(choice, sliced=True)
            stream.placement = structs.replace(stream.placement, routing=preparation.choice)
        return Queued()

    def _can_slice(self, stream: Stream, route: Route) -> bool:
        """Return whether the context can be prefilled in slices on this route.

        The prefill queue gives up a target that drains, and there may be no other.
        """
        is_draining = self.table.candidates().states.get(route.decoder.launch) is EndpointState.DRAINING
        return not is_draining and choose_caching(self.table, stream, route) is Caching.SLICES

    def _explain(self, stream: Stream, effect: ev.Dispatch, no_route: NoRoute) -> ev.NoWorker:
        model = stream.job.request.model
        error, message = why_not(no_route, model, known=self.table.serves(model))
        if stream.tokens and (needed := required(stream.job.sampling)):
            message += f" with the capabilities {', '.join(sorted(needed))}"
        if error is ErrorType.UNAVAILABLE and self.isolation.find_barred_launches(stream):
            message = f"{BARRED} (digest {self.suspects.digest(stream)})"
        return ev.NoWorker(effect.epoch, error, message, from_start=self.router.restart_helps(stream, effect))

    def _check_route(
        self, stream: Stream, effect: ev.Dispatch, route: Route, prompt: PrefixLookup
    ) -> ev.NoWorker | FinishHere | None:
        """Return why nothing should be sent on this route, if anything."""
        job = stream.job
        epoch = effect.epoch
        worker = route.decoder
        prompt_worker = route.prefill or worker
        # A generation would kill an embedding engine, and a pair serves nothing else.
        is_served = job.relayed_route or can_serve(worker.task, job.sampling.task)
        if not is_served or (job.sampling.task and route.prefill):
            return ev.NoWorker(epoch, ErrorType.UNAVAILABLE, f"group/{worker.group} does not serve this route")
        if effect.retry and not self.admission.may_retry(is_free=not self.breakers.has_failed(worker.launch)):
            return ev.NoWorker(epoch, ErrorType.OVERLOADED, "retry budget exhausted; try again later")
        if stream.tokens and isinstance(plan := self._plan(stream, route), FinishHere):
            return plan
        if route.prefill and job.wants_prompt_logprobs and not stream.tokens:
            return ev.NoWorker(epoch, ErrorType.INVALID_REQUEST, NO_PROMPT_LOGPROBS_ON_PAIRS)
        if not stream.state.no_progress:  # its deadline is fixed
            uncached_tokens, prefill_rate = prompt.least_work(prompt_worker)
            return self.replays.check_deadline(stream, uncached_tokens, prefill_rate)
        return None

    def _plan(self, stream: Stream, route: Route) -> Continue | FinishHere:
        worker = route.decoder
        prompt_worker = route.prefill or worker
        record = self.table.record(worker.launch)
        assert record is not None
        return plan_replay(
            stream.job.sampling,
            prompt_tokens=stream.job.prompt_tokens,
            committed=tuple(stream.tokens),
            eos_ids=frozenset(record.eos_ids),
            context_length=min(worker.context_length, prompt_worker.context_length),
            capabilities=worker.capabilities & prompt_worker.capabilities,
        )

    def _send(
        self, stream: Stream, epoch: Epoch, route: Route, prompt: PrefixLookup, choice: RoutingChoice
    ) -> Attempt | FinishHere:
        """Start an attempt on `route`."""
        plan = self._plan(stream, route)
        if isinstance(plan, FinishHere):
            return plan
        job = stream.job
        table = self.table
        worker = route.decoder
        record = table.record(worker.launch)
        prefill = table.record(route.prefill.launch) if route.prefill is not None else None
        assert record is not None
        rid = engine_rid(stream.id, epoch, self.context.incarnation)
        transfer = None
        if prefill is not None:
            transfer = bind(rid, prefill, record, prompt.tokens if prompt.only_ids else 0, choice.replica)
        fields = _engine_fields(
            stream, choice, bootstrap_fields(prefill, transfer.room) if prefill and transfer else {}
        )
        ids = job.context_ids(stream.tokens)
        request = EngineRequest(rid, ids, job.request.sampling, plan, fields, self.trace_of(stream, epoch))
        options = _plugin_options(stream)
        payload, frames = self._encode(job, request, record, options)
        placement = Placement(
            revision=worker.revision,
            tokenizer_digest=stream.placement.tokenizer_digest,
            engine_version=worker.engine_version,
            group=worker.group,
            launch=worker.launch,
            node=worker.node,
            rid=rid,
            routing=choice,
            transfer=transfer,
        )
        attempt_type = RelayAttempt if job.sampling.task else Attempt
        attempt = attempt_type(stream, epoch, placement, payload, frames, self.registry, self.failures, self.last_seen)
        if plan.carried:
            attempt.expect_receipts(plan.carried, {record.launch, (prefill or record).launch})
        attempt.upstream.start(*address(record.url), self._tls_for(record), self.poller, self.pool)
        self.context.metrics.count(ATTEMPTS)
        self.registry.attempt_started(attempt)
        prompt.settle_on(route.prefill or worker)
        if (booking := prompt.record_sent(route.prefill or worker)) is not None:
            self._bookings[attempt] = booking
        if prefill is not None:
            unparsed = Options(steps=options.steps, rendered=options.rendered, media=options.media)
            attempt.prefill = PrefillAttempt(attempt, prefill.launch, *self._encode(job, request, prefill, unparsed))
            self.registry.join(prefill.launch, attempt)
            attempt.prefill.upstream.start(*address(prefill.url), self._tls_for(prefill))
        self._record_sent(attempt)
        return attempt

    def _encode(
        self, job: GenerationJob, request: EngineRequest, worker: EndpointRecord, options: Options
    ) -> tuple[bytes, FrameReader]:
        """Return the HTTP request for one worker, and the reader of its response."""
        api_key = self.table.api_key(worker.launch)
        if job.sampling.task:
            return encode_relayed(job, worker, api_key, request.trace)
        return request.encode(worker, api_key, options)

    def _record_sent(self, attempt: Attempt) -> None:
        table = self.table
        self.replays.remove_waiting(attempt.stream)
        for launch in attempt.launches:
            self.breakers.sent(launch)
            count, _ = table.dispatched.get(launch, (0, 0.0))
            table.note_dispatch(launch, count + 1, stamp.now_ms())

    def abort(self, launch: str, rid: str, settled: Callable[[], None]) -> None:
        self.engines.abort(launch, rid, settled)

    def _tls_for(self, worker: EndpointRecord) -> ssl.SSLContext | None:
        return self.engine_tls if worker.url.startswith("https:") else None

    def first_token(self, stream: Stream) -> None:
        if (booking := self._bookings.get(stream.attempt)) is not None:
            booking.first_token()
        self.admission.wake()
        self.replays.first_token(stream)
        self.breakers.first_token(stream.placement.launch)

    def attempt_ended(self, attempt: Attempt) -> None:
        if (booking := self._bookings.pop(attempt, None)) is not None:
            booking.end(attempt.stream, self.context.now(), has_output=attempt.prefill is None)

    def load_changed(self, launch: str, count: int, *, freed: bool) -> None:
        if freed:
            self.admission.wake()

    def closed(self, stream: Stream) -> None:
        self.replays.remove_waiting(stream)
        self.admission.slot_queue.forget(stream)
        if stream.finish_reason and stream.state.epoch == FIRST and stream.placement.launch:
            means = self.table.mean_streams
            model = stream.job.request.model
            means[model] = means[model].add(stream.seconds_since_dispatch(), len(stream.tokens))
        elif stream.error is not None and stream.error[0] is ErrorType.OVERLOADED:
            self.admission.count_refusal(stream.job.request.model)
        if (reservation := stream.caller.reservation) is not None:
            reservation.end(stream.job.prompt_tokens + stream.state.committed)


def _engine_fields(stream: Stream, choice: RoutingChoice, bootstrap: dict[str, Any]) -> dict[str, Any]:
    """Return the client's fields with those that depend on the attempt. `bootstrap` is empty except on a pair."""
    fields = stream.job.request.extra | bootstrap
    if stream.tokens and PROMPT_LOGPROBS_FIELD in fields:
        fields[PROMPT_LOGPROBS_FIELD] = -1  # already known, and the input now includes output tokens
    if choice.replica is not None and not bootstrap:
        fields["routed_dp_rank"] = choice.replica
    return fields


def _plugin_options(stream: Stream) -> Options:
    options = Options(always_meta=wants_meta(stream), media=stream.job.request.media_prompt)
    if parser_state := stream.job.request.parser_state:
        deltas = stream.job.deltas[: len(stream.tokens)]
        options.rendered = True
        options.parser_state = parser_state
        options.steps = steps_of(deltas, joined=not stream.job.parsed_differently)
        options.checksum = checksum(deltas)
        # After a takeover the client may be ahead of the journal, at a position that new frames would step over.
        options.each_token = stream.journal is JournalMode.INTERVAL
    return options
