"""The gateway's middle: knows every running stream, finds workers for them, and carries news to those concerned.

It decides nothing about a request (that is `domain.request`) nor about a route (`domain.routing`): it brings the
facts to them and does what they say.
"""

from __future__ import annotations

import asyncio
import dataclasses
import os
import ssl
import time
from collections import defaultdict
from collections.abc import Callable, Coroutine, Iterable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Any

import aiohttp
import structlog

from infctl.domain import request as machine
from infctl.domain import request_events as ev
from infctl.domain.admission import Bounds
from infctl.domain.errors import ConfigError
from infctl.domain.headroom import Carrier
from infctl.domain.ids import Epoch, engine_rid, is_stream_id, request_of, stream_id
from infctl.domain.model import Contract, EndpointState, Limits, Role
from infctl.domain.pairs import Route
from infctl.domain.replay import FinishHere, context_needed, plan_replay, replayability
from infctl.domain.request_events import Break, ErrorType
from infctl.domain.routing import NoRoute, Wanted, pick, why_not
from infctl.domain.value import replace
from infctl.store import stamp
from infctl.store.keys import Keys
from infctl.store.records import EndpointRecord, FaultNotice, LaunchLoad
from infctl_daemon.gateway.admission import Admission
from infctl_daemon.gateway.asked import MAX_STREAMS, Job
from infctl_daemon.gateway.attempt import Attempt
from infctl_daemon.gateway.breakers import Breakers
from infctl_daemon.gateway.caller import Caller
from infctl_daemon.gateway.calls import Call, Calls
from infctl_daemon.gateway.chronicle import Chronicle
from infctl_daemon.gateway.detok import Detokenizer
from infctl_daemon.gateway.dossier import Dossiers
from infctl_daemon.gateway.engine_request import address, request_body, request_head
from infctl_daemon.gateway.engines import Engines
from infctl_daemon.gateway.fence import Fence
from infctl_daemon.gateway.fleet import Fleet
from infctl_daemon.gateway.heard import Heard
from infctl_daemon.gateway.journal import Journal
from infctl_daemon.gateway.ledger import Ledger
from infctl_daemon.gateway.logprobs import ABOUT_THE_PROMPT
from infctl_daemon.gateway.muted import Muted
from infctl_daemon.gateway.order import Promise
from infctl_daemon.gateway.partings import Partings
from infctl_daemon.gateway.precedents import Precedents
from infctl_daemon.gateway.prefill_half import NOT_BY_PAIRS, PrefillHalf, meeting
from infctl_daemon.gateway.prefills import Prefills
from infctl_daemon.gateway.pulse import PulseWatch
from infctl_daemon.gateway.recovery import Recovery
from infctl_daemon.gateway.rounds import Rounds
from infctl_daemon.gateway.spares import Spares
from infctl_daemon.gateway.stalls import Stalls
from infctl_daemon.gateway.stream import Stream
from infctl_daemon.gateway.suspects import Suspects
from infctl_daemon.gateway.tell import Tell
from infctl_daemon.gateway.tempo import Pace, Tempo
from infctl_daemon.gateway.variants import Variants
from infctl_daemon.proc.procfs import loopback_id
from infctl_daemon.runtime.log import about
from infctl_daemon.runtime.recorder import Recorder

if TYPE_CHECKING:
    from infctl_daemon.gateway.cancel import Elsewhere
    from infctl_daemon.gateway.joining import Joining
    from infctl_daemon.gateway.takeover import Takeover
    from infctl_daemon.gateway.traces import Traces

log = structlog.get_logger()


def _held(attempts: Iterable[Attempt], model: str = "") -> int:
    """Tokens of their streams, of those that asked for `model` where one is given: prompts and answers."""
    tokens = 0
    for attempt in attempts:
        stream = attempt.stream
        if not model or stream.job.asked.model == model:
            tokens += len(stream.job.prompt_ids) + len(stream.tokens)
    return tokens


class Core:
    """`leases` gives the lease ids for live streams, finished ones and events, and the gateway's own."""

    def __init__(
        self,
        name: str,
        keys: Keys,
        limits: Limits,
        fleet: Fleet,
        journal: Journal,
        ledger: Ledger,
        recorder: Recorder,
        http: aiohttp.ClientSession,
        live_lease: Callable[[], int],
        fading_lease: Callable[[], int],
        own_lease: Callable[[], int],
        bounds: Bounds,
        engine_tls: ssl.SSLContext | None = None,
        renders: aiohttp.ClientSession | None = None,
    ) -> None:
        """`engine_tls` is for engines at https; `http` speaks it, too. So does `renders`, the session for requests that
        may wait long, and must not take the connections of heartbeats.
        """
        self.name = name
        self.url = self.peer = ""  # where clients and other gateways reach us, once we listen
        self.loopback = loopback_id()
        self.ledger = ledger
        self.keys = keys
        self.limits = limits
        self.fleet = fleet
        self.recorder = recorder
        self.incarnation = int.from_bytes(os.urandom(2), "big")
        self.streams: dict[str, Stream] = {}
        self.calls = Calls(lambda: self.limits.resume_window)
        self.dossiers = Dossiers()
        self.partings = Partings()
        self.counters: dict[str, int] = defaultdict(int)
        self.now = asyncio.get_running_loop().time
        self.after = asyncio.get_running_loop().call_soon  # what others need not wait for
        self.chronicle = Chronicle(self)
        self.admission = Admission(fleet, bounds, self.counters, lambda: len(self.streams), self.now)
        self.recovery = Recovery(self)
        self.breakers = Breakers(self.now, self.counters)
        self.tempo = Tempo()
        self.suspects = Suspects(self)
        self.prefills = Prefills(self._unanswered)
        self.stalls = Stalls(self, lambda launch: self._by_launch.get(launch, ()))
        self.muted = Muted(self, self.stalls.handle)
        fleet.resting = self.breakers.resting
        self.heard = Heard(self.now)
        self.pulse = PulseWatch(limits, self.heartbeat, self._stalled, self.heard.last)
        self.http = renders or http
        self._lull = journal.lull
        self.rounds = Rounds(self.heard, journal.lull)
        self.spares = Spares()
        self.precedents = Precedents(fleet.roster, self.now)
        self.variants = Variants(fleet)
        self.engines = Engines(fleet, http)
        self.tell = Tell(self, journal, live_lease, fading_lease, own_lease)
        self._engine_tls = engine_tls
        self._by_launch: dict[str, set[Attempt]] = defaultdict(set)
        self._tasks: set[asyncio.Task[None]] = set()
        self.leaving = False
        self.elsewhere: Elsewhere | None = None
        self.takeover: Takeover | None = None
        self.joining: Joining | None = None
        self.traces: Traces | None = None  # where they are wanted
        self.confirm: Callable[[Stream, ev.AttemptBroken], Coroutine[Any, Any, None]] | None = None
        fleet.on_fault = self._fault

    def adopt_limits(self, limits: Limits) -> None:
        """Timers for what begins from now on; leases keep their length. Raises ConfigError where they do not fit."""
        kept = dataclasses.replace(limits, lease_ttl=self.limits.lease_ttl, resume_window=self.limits.resume_window)
        if problems := kept.problems():
            raise ConfigError("; ".join(sentence for _, sentence in problems))
        self.limits = self.pulse.limits = kept

    # admission
    def new_stream_id(self) -> str:
        return stream_id(int(time.time() * 1000), os.urandom(11))

    def promise(self, job: Job) -> Promise:
        """What holds for the request when a worker is lost."""
        model = job.asked.model
        return replayability(
            job.sampling,
            deterministic=self.fleet.roster().deterministic(model),
            adapter=self.fleet.has_adapter(model, job.adapter),
        )

    def allowed(self, caller: Caller) -> float:
        """How long a request may take, in seconds."""
        return min(self.limits.request_deadline, caller.wishes.deadline or self.limits.request_deadline)

    def admit(
        self, sid: str, job: Job, detokenizer: Detokenizer, promise: Promise, caller: Caller, came_at: float
    ) -> Stream:
        """Take a request that fits its model. Its deadline counts from `came_at`."""
        allowed = self.allowed(caller)
        state = machine.Request(
            id=sid,
            deadline=came_at + allowed,
            replayable=promise[0] in (Contract.EXACT, Contract.CONTINUABLE),
            migration_limit=self.limits.migrations,
            grace=self.limits.detach_grace if caller.wishes.resume else 0.0,
            patience=min(30.0, allowed),
        )
        stream = Stream(self, state, job, detokenizer, promise, caller)
        self.enter(stream)
        return stream

    def enter(self, stream: Stream) -> None:
        """From now on it is one of ours."""
        self.streams[stream.id] = stream
        if self.recorder.on:
            self.recorder.initial("request", stream.id, stream.state)

    def fence(self, state: machine.Request, lost: Callable[[int], None]) -> Fence:
        return Fence(self.keys.stream(state.id), self.name, self.incarnation, state.epoch.term, lost)

    def streams_of(self, request_id: str) -> list[Stream]:
        """The running streams of one client request, known by its own id or by one stream's."""
        if (one := self.streams.get(request_id)) is not None:
            return [one]
        if not is_stream_id(request_id) or request_of(request_id):
            return []
        # asked of every gateway, for each stream that an operator means: not by looking through all there are
        return [s for n in range(MAX_STREAMS) if (s := self.streams.get(f"{request_id}{n:02x}")) is not None]

    def forget(self, stream: Stream) -> None:
        if self.streams.pop(stream.id, None) is None:
            return
        self.dossiers.keep(stream)
        self.chronicle.ended(stream)
        if self.traces is not None:
            self.traces.ended(stream)
        self.calls.stream_ended(stream.id)
        self.ledger.forget(stream)
        self.recovery.forget(stream)
        if stream.finish_reason:
            self.admission.ended(stream.job.asked.model, time.time() - stream.started_ms / 1000.0)
        if (claim := stream.caller.claim) is not None:
            claim.end(len(stream.job.prompt_ids) + stream.state.committed)

    # dispatch
    def dispatch(
        self, stream: Stream, epoch: Epoch, exclude: tuple[str, ...], *, recovering: bool, retry: bool
    ) -> Attempt | ev.NoWorker | ev.NothingLeft:
        """Find a worker and send it what is left of the request."""
        job, recovery = stream.job, self.recovery
        sent, stream.head_start = stream.head_start, None
        cost = len(job.prompt_ids) + len(stream.tokens)
        if retry and not self.admission.may_retry():
            return ev.NoWorker(epoch, ErrorType.OVERLOADED, "too many requests are tried again already")
        if (hindered := recovery.hindrance(stream, epoch, cost, recovering=recovering)) is not None:
            return hindered
        extra = job.asked.extra
        if stream.tokens and ABOUT_THE_PROMPT in extra:
            extra = {**extra, ABOUT_THE_PROMPT: -1}  # known already; and the input holds answer tokens now
        about_prompt = bool(extra.get("return_logprob")) and extra.get(ABOUT_THE_PROMPT, -1) >= 0
        way = (
            self._route(stream, epoch, exclude, recovering=recovering, retry=retry, about_prompt=about_prompt)
            if sent is None
            else Route(sent.worker)
        )
        if isinstance(way, NoRoute):
            recovery.waits(stream, epoch)
            if recovering and not retry and (call := self._switchable(stream)) and call.switch:
                other = self.alternative(stream, exclude, urgent=True)
                if other is not None and other.speaker.variant != (stream.revision, stream.tokenizer_digest):
                    call.switch(call, other.speaker.variant)
            return self._no_worker(epoch, job.asked.model, way)
        found = way.speaker
        record = self.fleet.record(found.launch)
        partner = self.fleet.record(way.prefill.launch) if way.prefill is not None else None
        assert record is not None
        plan = plan_replay(
            job.sampling,
            prompt_tokens=len(job.prompt_ids),
            committed=tuple(stream.tokens),
            eos_ids=frozenset(record.eos_ids),
            context_length=min(found.context_length, (way.prefill or found).context_length),
        )
        if isinstance(plan, FinishHere):
            stream._matched = plan.matched
            return ev.NothingLeft(epoch, plan.reason)
        stream.rid = engine_rid(stream.id, epoch, self.incarnation)
        if partner is not None:
            if about_prompt:
                return ev.NoWorker(epoch, ErrorType.INVALID_REQUEST, NOT_BY_PAIRS)
            extra = {**extra, **meeting(partner, stream.rid)}
        stream.group, stream.launch, stream.node = found.group, found.launch, found.node
        stream.revision, job.tokenizer_path = found.revision, record.tokenizer
        stream.engine_version = found.engine_version
        host, port = address(found.url)
        trace = self.traces.asks(stream, epoch) if self.traces is not None else stream.caller.trace
        body_for = partial(request_body, stream.rid, job.prompt_ids + stream.tokens, job.asked.sampling, plan, extra)
        head = body = b""
        if sent is None:
            body = body_for(record.cache_salt)
            head = request_head(f"{host}:{port}", "/generate", self.fleet.api_key(found.launch), len(body), trace)
        attempt = Attempt(self, stream, epoch, found.launch, len(stream.tokens), head, body, record.vocab_size)
        asked = None if sent is None else sent.take()
        attempt.upstream.start(host, port, self.tls_for(found.url), self.rounds, self.spares, asked)
        # it has left: what is written down of it can wait
        prefill = partner.launch if partner is not None else ""
        recovery.sent(stream, found.launch, cost, recovering=recovering, prefill=prefill)
        self.attempt_started(attempt)
        for launch in filter(None, (found.launch, prefill)):
            self.breakers.sent(launch)
            count, _ = self.fleet.dispatched.get(launch, (0, 0.0))
            self.fleet.note_dispatch(launch, count + 1, stamp.now_ms())
        if partner is not None:
            body = body if partner.cache_salt == record.cache_salt else body_for(partner.cache_salt)
            attempt.prefill = PrefillHalf(attempt, partner, body, trace)
        return attempt

    def _route(
        self,
        stream: Stream,
        epoch: Epoch,
        exclude: tuple[str, ...],
        *,
        recovering: bool,
        retry: bool,
        about_prompt: bool,
    ) -> Route | NoRoute:
        wanted = self.like(stream)
        if epoch.attempt > 1 or epoch.term > 1:
            wanted = self._wanted_again(stream, exclude, recovering=recovering, retry=retry)
        # a stream that lost its worker waits for a ready group first, but a slow one is better than an error
        overdue = recovering and self.now() - stream.state.searching_since >= stream.state.patience / 2
        pin = stream.bound_for if recovering else stream.caller.pin
        workers = self.fleet.roster()
        route = partial(
            (workers.undivided(wanted.model) if about_prompt and not pin else workers).route,
            load=self.fleet.crowd.load,
            pin=pin,
            ignore_caps=recovering and not retry,
            last_resort=not recovering or overdue,
            silent=self.fleet.silent,
            soon=self.fleet.crowd.soon,
        )
        roomy = context_needed(stream.job.sampling, len(stream.job.prompt_ids), len(stream.tokens))
        if roomy > max(wanted.context_length, workers.shortest):
            way = route(replace(wanted, context_length=roomy), last_resort=False)
            if isinstance(way, Route) and (
                recovering or self.fleet.silent.get(way.speaker.launch, 0) < way.speaker.queue
            ):
                return way
        return route(wanted)

    def _wanted_again(self, stream: Stream, exclude: tuple[str, ...], *, recovering: bool, retry: bool) -> Wanted:
        """Return what the worker of a later attempt must be."""
        return replace(
            self.like(stream),
            exclude_launches=frozenset((*exclude, *self.recovery.barred(stream))),
            avoid_node=stream.node if recovering and not retry else "",
        )

    def alternative(self, stream: Stream, exclude: tuple[str, ...], *, urgent: bool) -> Route | None:
        """Return the ready workers that the stream could move to now; full ones count only if it is `urgent`."""
        wanted = self._wanted_again(stream, exclude, recovering=True, retry=False)
        route = self.fleet.roster().route(wanted, self.fleet.crowd.load, ignore_caps=urgent)
        if isinstance(route, NoRoute) and self._switchable(stream):
            wanted = replace(wanted, revision="", tokenizer_digest="", engine_version="")
            route = self.fleet.roster().route(wanted, self.fleet.crowd.load, ignore_caps=urgent)
        return None if isinstance(route, NoRoute) else route

    def _switchable(self, stream: Stream) -> Call | None:
        """Return the stream's request if it has no token yet, so that it can be prepared again for another variant."""
        call = None if stream.tokens else self.calls.find(stream.id)
        return call if call and call.switch and not any(one.tokens for one in call.streams) else None

    def tls_for(self, url: str) -> ssl.SSLContext | None:
        """What a connection to an engine at `url` is made with."""
        return self._engine_tls if url.startswith("https:") else None

    def like(self, stream: Stream) -> Wanted:
        """What any worker of the stream must be, the first one and those after it."""
        job = stream.job
        # where the contract holds some group had the adapter, also while none is there that has it
        bound = stream.contract is not Contract.NONE or self.fleet.has_adapter(job.asked.model, job.adapter)
        return Wanted(
            model=job.asked.model,
            revision=self.fleet.revisions.resolve(stream.revision, job.tokenizer_path),
            tokenizer_digest=stream.tokenizer_digest,
            context_length=context_needed(job.sampling, len(job.prompt_ids), len(stream.tokens), at_least=True),
            deterministic=stream.contract is Contract.EXACT,
            adapter=job.adapter if bound else "",
            engine_version=stream.engine_version,
        )

    def any_worker(self, wanted: Wanted, pin: str = "") -> EndpointRecord | None:
        """Return the least loaded worker for work that is no stream."""
        able = [e for e in self.fleet.endpoints() if not pin or e.group == pin]
        found = pick(able, wanted, self.fleet.crowd.soon, ignore_caps=True, last_resort=True)
        return None if isinstance(found, NoRoute) else self.fleet.record(found.launch)

    def _no_worker(self, epoch: Epoch, model: str, why: NoRoute) -> ev.NoWorker:
        return ev.NoWorker(epoch, *why_not(why, model, known=self.fleet.serves(model)))

    # attempts tell
    def spoke(self, stream: Stream) -> None:
        """The first token of an attempt."""
        if stream.attempt is not None:
            if stream.attempt.silent:
                self.tempo.spoke(stream.attempt, stream.launch, stream.waited(), self.now())
                self.chronicle.spoke(stream)
            self._heard(stream.attempt)
            self.admission.look()
        self.recovery.spoke(stream)
        self.breakers.spoke(stream.launch)

    def attempt_started(self, attempt: Attempt) -> None:
        self.fleet.silent[attempt.launch] += 1
        self._lull.awaited += 1
        self.chronicle.sent()
        self.joins(attempt.launch, attempt)

    def attempt_ended(self, attempt: Attempt) -> None:
        self._heard(attempt)
        self.tempo.ended(attempt, attempt.launch, attempt.upstream.frames.count, self.now())
        self.chronicle.over(attempt)
        self.recovery.landed(attempt.stream)
        self.leaves(attempt.launch, attempt)

    def joins(self, launch: str, attempt: Attempt) -> None:
        """The attempt has a part on the launch."""
        attempts = self._by_launch[launch]
        attempts.add(attempt)
        self._count(launch, len(attempts))

    def leaves(self, launch: str, attempt: Attempt) -> None:
        attempts = self._by_launch[launch]
        attempts.discard(attempt)
        self._count(launch, len(attempts))
        if not attempts:
            del self._by_launch[launch]
        self.admission.look()

    def _heard(self, attempt: Attempt) -> None:
        """It does not stand in its engine's queue any more."""
        if attempt.silent:
            attempt.silent = False
            self.fleet.silent[attempt.launch] -= 1
            self._lull.awaited -= 1

    def _count(self, launch: str, count: int) -> None:
        self.fleet.carries(launch, count)
        if not count:
            self.muted.forget(launch)
            self.prefills.forget(launch)
        self.pulse.streams(launch, count)

    def _unanswered(self, launch: str) -> int:
        """Tokens that the launch has to prefill for attempts without an answer; the decode half of a pair has none."""
        on = self._by_launch.get(launch, ())
        silent = [a for a in on if a.silent and (a.prefill is None or a.launch != launch)]
        return sum(len(attempt.stream.job.prompt_ids) + attempt.base for attempt in silent)

    def received(self) -> dict[str, int]:
        """Tokens that the running attempts had of each launch. Of a pair, the half that decodes has them."""
        return {launch: sum(a.received for a in on if a.launch == launch) for launch, on in self._by_launch.items()}

    def loads(self) -> dict[str, LaunchLoad]:
        """What each launch has of ours: streams, their tokens, the oldest's beginning, how fast it answers."""
        running = self.received()
        paces = self.tempo.paces(running, self.now())
        found: dict[str, LaunchLoad] = {}
        for launch in {**running, **paces}:
            streams = [attempt.stream for attempt in self._by_launch.get(launch, ())]
            pace = paces.get(launch, Pace())
            rate, cache = self.prefills.told(launch)
            found[launch] = LaunchLoad(
                streams=len(streams),
                tokens=sum(len(s.tokens) for s in streams),
                oldest_at_ms=min((s.started_ms for s in streams), default=0.0),
                tokens_per_s=pace.tokens_per_s,
                ttft_ms=pace.ttft_ms,
                ttft_p95_ms=pace.ttft_p95_ms,
                itl_ms=pace.itl_ms,
                prefill_tokens_per_s=round(rate, 1) if rate else None,
                kv_tokens=cache,
            )
        return found

    def largest_load(self, model: str) -> int:
        """Tokens that the fullest launch of the model holds for us: prompts and answers."""
        return max((_held(attempts, model) for attempts in self._by_launch.values()), default=0)

    def carriers(self) -> Iterator[Carrier]:
        """Every ready group with what all gateways have on it; tokens of theirs are taken to be as ours."""
        load = self.fleet.crowd.load
        for endpoint in self.fleet.endpoints():
            if endpoint.state is EndpointState.READY and endpoint.role is not Role.PREFILL:
                launch = endpoint.launch
                ours = self._by_launch.get(launch, ())
                streams = max(len(ours), load.get(launch, 0))
                tokens = _held(ours) * streams // len(ours) if ours else 0
                rate, _ = self.prefills.told(launch)
                yield Carrier(endpoint.model, streams, tokens, endpoint.max_running, rate)

    def streams_on(self, launch: str) -> list[Stream]:
        """Streams whose tokens come from the launch, the nearest to its end first."""
        on = [attempt.stream for attempt in self._by_launch.get(launch, ()) if attempt.launch == launch]
        return sorted(on, key=lambda s: s.job.sampling.max_new - s.state.committed)

    def dropped(self, why: str, count: int) -> None:
        self.counters[f"dropped_{why}"] += count

    # faults
    def _fault(self, notice: FaultNotice) -> None:
        aboard = [attempt.stream for attempt in self._by_launch.get(notice.launch, ())]
        if (record := self.fleet.record(notice.launch)) is not None:
            self.chronicle.noticed(notice)
        self.recovery.ended(notice, aboard)
        self.breakers.worked(notice.launch)
        log.info("fault.seen", **{**about(record), **about(notice)}, why=notice.evidence, streams=len(aboard))

    def _stalled(self, launch: str, why: str, seconds: float, unreachable: float) -> None:
        self.suspects.frozen(launch, why)
        self.stalls.handle(launch, why, seconds, unreachable)

    def aborted(self, stream: Stream, event: ev.AttemptBroken) -> None:
        """An engine ended an attempt, and we did not ask for it: somebody else may own the stream (R3)."""
        if self.confirm is None:
            stream.feed(event)
        else:
            self.spawn(self.confirm(stream, event))

    def worker_suspect(self, launch: str, kind: Break, why: str) -> bool:
        """A connection to the launch failed. True: so did many others, and that is not the workers' doing (R6)."""
        return self.suspects.broke(launch, kind, why)

    async def heartbeat(self, launch: str, timeout: float) -> float | None:
        """The newest scheduler time stamp of a launch (its own clock), None without an answer in time."""
        loads = await self.engines.loads(launch, timeout)
        self.prefills.looked(launch, loads)
        if loads:
            self.fleet.looked(launch, cramped=any(one.num_prealloc_ready_tokens for one in loads))
        self.muted.looked(launch, loads, [a for a in self._by_launch.get(launch, ()) if a.launch == launch])
        return max(one.timestamp for one in loads) if loads else None

    def spawn(self, work: Any) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
