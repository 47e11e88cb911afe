"""The life of one request in the gateway that owns it: `step(state, event, now) -> (state, effects)`.

    ADMITTED ─▶ PREFILLING ─▶ (TRANSFERRING ─▶) DECODING ─▶ COMPLETED
        any running state ─▶ MIGRATING ─▶ PREFILLING      a worker was lost; the attempt rises
                          ─▶ CANCELLING ─▶ CANCELLED      a cancel beats a migration in flight
                          ─▶ FAILED                       honest end with a typed error
    DETACHED stands beside the running states: no reader is left, the grace runs.

Kept true, whatever order events come in (R3): term and attempt never fall; at most one attempt is live; a frame of
another epoch or launch is dropped; tokens are delivered once each and in order; a terminal state never leaves.
"""

from __future__ import annotations

from zlib import crc32

from infctl.domain import request_events as ev
from infctl.domain.ids import FIRST, Epoch
from infctl.domain.phases import ON_WORKER as ON_WORKER
from infctl.domain.phases import RUNNING as RUNNING
from infctl.domain.phases import TERMINAL as TERMINAL
from infctl.domain.phases import Phase as Phase
from infctl.domain.request_events import Break, ErrorType, RequestEffect, RequestEvent
from infctl.domain.value import replace, value

RETRY_FIRST = 0.05
RETRY_MOST = 1.0
ABORT_WAIT = 2.0
# a launch that failed us but lives is asked again after this long; a dead one has left the routing table by then
REPRIEVE = 5.0

# breaks that say something about the request, not about the worker
_NOT_THE_WORKER = frozenset({Break.ERROR_FRAME})
# breaks that come at once, so that the next try would: a replacement that ends so is followed by one after a pause
_HASTY = frozenset({Break.REFUSED, Break.EOF, Break.RESET, Break.OVERLOADED, Break.ENGINE_FAILED, Break.ABORTED})


@value
class Request:
    """One request. `committed` counts the tokens that belong to the stream for ever.

    `launch` names the live attempt's worker, "" while there is none; `prefill` the one that computes the prompt for it,
    until the cache has arrived; `lost` says why the last one went. `excluded` are launches that failed since the last
    token. `patience` bounds the search for a replacement (seconds); `waiting`: no dispatch is under way, the retry
    timer runs. `grace_until` is when a stream without readers is cancelled.
    """

    id: str
    deadline: float
    replayable: bool = True
    migration_limit: int = 3
    grace: float = 0.0
    patience: float = 30.0
    phase: Phase = Phase.ADMITTED
    epoch: Epoch = Epoch(1, 0)
    launch: str = ""
    prefill: str = ""
    committed: int = 0
    migrations: int = 0
    excluded: tuple[str, ...] = ()
    lost: str = ""
    readers: int = 1
    detached: bool = False
    searching_since: float = 0.0
    retries: int = 0
    waiting: bool = False
    shed: bool = False
    grace_until: float = 0.0
    owned: bool = True


Step = tuple[Request, tuple[RequestEffect, ...]]


def step(request: Request, event: RequestEvent, now: float) -> Step:
    """What the request becomes and what is to be done. Total: an event that does not fit changes nothing."""
    if type(event) is ev.TokensArrived:
        return _tokens(request, event, now)
    if type(event) is ev.Started:  # as every request has these, they are not sought among all the others
        return _started(request, now)
    if type(event) is ev.WorkerChosen:
        return _chosen(request, event, now)
    match event:
        case ev.TermSeen(term):
            return _term(request, term)
        case ev.ReaderJoined():
            if request.phase in TERMINAL:
                return request, ()
            joined = replace(request, readers=request.readers + 1, detached=False)
            return joined, (ev.Record(),) if request.detached else ()
    if request.phase in TERMINAL:
        return request, ()
    match event:
        case ev.TakenOver() if request.phase is Phase.ADMITTED and request.epoch.attempt == 0:
            epoch = Epoch(request.epoch.term, 1)
            lost = "its gateway was lost"
            taken = replace(request, phase=Phase.MIGRATING, epoch=epoch, lost=lost, searching_since=now)
            return taken, (
                ev.SetTimer("deadline", epoch, max(0.0, request.deadline - now)),
                ev.Dispatch(epoch, request.committed, (), recovering=True),
                ev.Announce("stream.taken-over", "", f"term {epoch.term} goes on at token {request.committed}"),
            )
        case ev.TransferDone(epoch, launch) if request.phase is Phase.TRANSFERRING and _live(request, epoch, launch):
            return replace(request, phase=Phase.PREFILLING, prefill=""), ()
        case ev.NothingLeft(epoch, reason) if _searching(request, epoch):
            return _complete(request, reason)
        case ev.NoWorker(epoch, error, message) if _searching(request, epoch):
            return _no_worker(request, error, message, now)
        case ev.AttemptFinished(epoch, launch, reason, total) if _live(request, epoch, launch):
            if total != request.committed:
                return _migrate(request, launch, Break.GAP, f"finished at {total}, committed {request.committed}", now)
            return _complete(request, reason)
        case ev.AttemptBroken(epoch, launch, kind, why, spends) if epoch == request.epoch and _carries(request, launch):
            if kind in _NOT_THE_WORKER:
                return _fail(request, ErrorType.INVALID_REQUEST, why)
            return _migrate(request, launch, kind, why, now, spends=spends)
        case ev.LaunchLost(launch, kind, why, spends) if _carries(request, launch):
            return _migrate(request, launch, kind, why, now, spends=spends)
        case ev.LaunchLost(launch) if request.phase in RUNNING and not request.launch:
            if launch in request.excluded:
                return request, ()
            return replace(request, excluded=(launch, *request.excluded)), ()
        case ev.Condemned(why) if request.phase is not Phase.CANCELLING:
            return _fail(request, ErrorType.POISON, why)
        case ev.GatewayFailed(why):
            if request.phase is Phase.CANCELLING:
                return replace(request, phase=Phase.CANCELLED), (ev.Record(),)
            return _fail(request, ErrorType.INTERNAL, why)
        case ev.ReaderLeft():
            return _reader_left(request, now)
        case ev.CancelRequested(by):
            return _cancel(request, by)
        case ev.MigrateRequested(by, to) if movable(request):
            return _move(request, by, to, now)
        case ev.AbortSettled(epoch) if request.phase is Phase.CANCELLING and epoch == request.epoch:
            return replace(request, phase=Phase.CANCELLED), (ev.Record(),)
        case ev.TimerFired(name, epoch):
            return _timer(request, name, epoch, now)
    return request, ()


def _started(request: Request, now: float) -> Step:
    if request.phase is not Phase.ADMITTED or request.epoch.attempt:
        return request, ()
    epoch = FIRST if request.epoch.term == 1 else Epoch(request.epoch.term, 1)
    return replace(request, epoch=epoch, searching_since=now), (
        ev.SetTimer("deadline", epoch, max(0.0, request.deadline - now)),
        ev.Dispatch(epoch, request.committed, (), recovering=False),
    )


def _chosen(request: Request, event: ev.WorkerChosen, now: float) -> Step:
    epoch, launch, prefill = event.epoch, event.launch, event.prefill
    if not _searching(request, epoch):
        if _live(request, epoch, launch):
            return request, ()
        # sent before a cancel, a deadline or another owner was known: nobody waits for it any more
        return request, (ev.AbortAttempt(epoch, launch, prefill),)
    chosen = replace(request, phase=Phase.TRANSFERRING if prefill else Phase.PREFILLING, launch=launch, prefill=prefill)
    for lost in (launch, prefill):
        if lost and lost in request.excluded:
            return _migrate(chosen, lost, Break.FAULT, "the worker was lost while it was chosen", now)
    return chosen, (ev.Record(),)


def _live(request: Request, epoch: Epoch, launch: str) -> bool:
    return request.phase in ON_WORKER and epoch == request.epoch and launch == request.launch


def _carries(request: Request, launch: str) -> bool:
    """The live attempt ends with this launch: it is its worker, or that worker still waits for its cache."""
    return request.phase in ON_WORKER and launch != "" and launch in (request.launch, request.prefill)


def _searching(request: Request, epoch: Epoch) -> bool:
    """A dispatch of this epoch is under way."""
    searching = request.phase in (Phase.ADMITTED, Phase.MIGRATING) and epoch.attempt > 0
    return searching and epoch == request.epoch and not request.waiting


def _tokens(request: Request, event: ev.TokensArrived, now: float) -> Step:
    """The frame path. Runs for every token: no allocation beyond the new state and one effect."""
    phase = request.phase
    ours = event.epoch is request.epoch or event.epoch == request.epoch
    if not ours or event.launch != request.launch or phase not in ON_WORKER:
        return request, (ev.Drop("of_launch" if ours else "of_epoch", event.count),)
    committed = request.committed
    skip = committed - event.start
    if skip < 0:
        return _migrate(request, event.launch, Break.GAP, f"token {event.start} came after {committed}", now)
    fresh = event.count - skip
    if fresh <= 0:
        return request, (ev.Drop("known", event.count),) if event.count else ()
    if phase is Phase.DECODING and not request.excluded and not request.retries:
        return grown(request, committed + fresh), (ev.Deliver(skip, fresh),)
    moved = replace(request, phase=Phase.DECODING, committed=committed + fresh, excluded=(), retries=0)
    if phase is not Phase.DECODING:
        if request.prefill:  # whose answer is still on its way
            moved = replace(moved, prefill="")
        return moved, (ev.Deliver(skip, fresh), *_first_token(request))
    return moved, (ev.Deliver(skip, fresh),)


def straight(request: Request, epoch: Epoch, launch: str) -> bool:
    """Whether the next tokens of this attempt change nothing but their count: `step` would deliver them as they are.

    Most frames are such: who asks here first pays for no event and no effect, and may count some before it is `grown`.
    """
    return (
        request.phase is Phase.DECODING
        and launch == request.launch
        and epoch == request.epoch
        and not request.excluded
        and not request.retries
    )


def grown(request: Request, committed: int) -> Request:
    """The same with more tokens."""
    return replace(request, committed=committed)


def _first_token(request: Request) -> tuple[RequestEffect, ...]:
    """Once for each attempt that speaks: the store learns of it, and people of a stream that goes on."""
    if request.epoch <= FIRST:
        return (ev.Record(),)
    message = f"attempt {request.epoch.attempt} goes on at token {request.committed}"
    return ev.Record(), ev.Announce("stream.resumed", request.launch, message)


def _migrate(request: Request, lost: str, kind: Break, why: str, now: float, *, spends: bool = True) -> Step:
    """Away from a worker that failed the request. One that is full refuses before a word: that spends no migration."""
    spoke = request.phase is Phase.DECODING
    refused = kind is Break.OVERLOADED and not spoke
    again = request.epoch.attempt > 1 and not spoke  # the search for a worker goes on
    since = request.searching_since if again else now
    if request.committed and not request.replayable:
        failed, effects = _fail(request, ErrorType.NOT_RECOVERABLE, f"the worker was lost ({kind}): {why}")
        return failed, effects
    if refused and now - since >= request.patience:
        return _fail(request, ErrorType.OVERLOADED, f"refused for {request.patience:g} s, at last with: {why}")
    spends = spends and not refused
    if spends and request.migrations >= request.migration_limit:
        return _fail(request, ErrorType.UNAVAILABLE, f"moved {request.migrations} times, then {kind}: {why}")
    epoch = Epoch(request.epoch.term, request.epoch.attempt + 1)
    excluded = (*(e for e in request.excluded if e != lost), lost)
    moving = replace(
        request,
        phase=Phase.MIGRATING,
        epoch=epoch,
        launch="",
        prefill="",
        migrations=request.migrations + spends,
        lost=f"{kind}: {why}",
        excluded=excluded,
        searching_since=since,
        retries=request.retries + 1 if again else 0,
        waiting=again and kind in _HASTY,
        shed=refused and not request.committed,
    )
    return moving, (
        ev.SetTimer("retry", epoch, _pause(request))
        if moving.waiting
        else ev.Dispatch(epoch, request.committed, excluded, recovering=True, retry=moving.shed),
        _abort(request),
        ev.Record(),
        ev.Announce("stream.migrating", lost, f"{kind} at token {request.committed}: {why}", kind),
    )


def _abort(request: Request) -> ev.AbortAttempt:
    """The live attempt's end, on every engine that has a part of it."""
    return ev.AbortAttempt(request.epoch, request.launch, request.prefill)


def movable(request: Request) -> bool:
    """Whether the stream can leave a worker that is well: it holds one, and could be continued on another."""
    return request.phase in ON_WORKER and (request.replayable or not request.committed)


def _move(request: Request, by: str, to: str, now: float) -> Step:
    """A planned move spends nothing (R8), and finds the old worker again where no other one takes the stream."""
    left = request.launch
    epoch = Epoch(request.epoch.term, request.epoch.attempt + 1)
    moving = replace(
        request,
        phase=Phase.MIGRATING,
        epoch=epoch,
        launch="",
        prefill="",
        lost=f"moved by {by}",
        excluded=(),
        searching_since=now,
        retries=0,
        waiting=False,
        shed=False,
    )
    return moving, (
        ev.Dispatch(epoch, request.committed, (left,), recovering=True, to=to),
        _abort(request),
        ev.Record(),
        ev.Announce("stream.moving", left, f"by {by} at token {request.committed}"),
    )


def _no_worker(request: Request, error: ErrorType, message: str, now: float) -> Step:
    if request.shed:
        # nothing was said yet and every worker is full: an honest no now beats a hope for half a minute (R11)
        return _fail(request, ErrorType.OVERLOADED, "every ready group is full")
    if request.phase is Phase.ADMITTED or error is ErrorType.DEADLINE:
        return _fail(request, error, message)
    if now - request.searching_since >= request.patience:
        why = f"{request.lost}; no replacement within {request.patience:g} s: {message}"
        return _fail(request, ErrorType.UNAVAILABLE, why)
    waiting = replace(request, retries=request.retries + 1, waiting=True)
    return waiting, (ev.SetTimer("retry", request.epoch, _pause(request)),)


def _pause(request: Request) -> float:
    """Longer each time, and for each request another share of it, so that those who failed together do not come so."""
    own = 0.5 + 0.5 * (crc32(request.id.encode()) & 0xFF) / 0xFF
    return own * min(RETRY_MOST, RETRY_FIRST * 2.0 ** min(request.retries, 10))


def _complete(request: Request, reason: str) -> Step:
    return replace(request, phase=Phase.COMPLETED, launch="", prefill=""), (ev.Finish(reason), ev.Record())


def _fail(request: Request, error: ErrorType, message: str) -> Step:
    effects: tuple[RequestEffect, ...] = (
        ev.Fail(error, message),
        ev.Record(),
        ev.Announce("stream.failed", request.launch, f"{error}: {message}", error),
    )
    if request.launch:
        effects = (_abort(request), *effects)
    return replace(request, phase=Phase.FAILED, launch="", prefill=""), effects


def _cancel(request: Request, by: str) -> Step:
    if request.phase is Phase.CANCELLING:
        return request, ()
    epoch = Epoch(request.epoch.term, request.epoch.attempt + 1)
    cancelling = replace(request, phase=Phase.CANCELLING, epoch=epoch, launch="", prefill="")
    effects: tuple[RequestEffect, ...] = (
        ev.Fail(ErrorType.CANCELLED, f"cancelled by {by}"),
        ev.Record(),
        ev.SetTimer("abort", epoch, ABORT_WAIT),
        ev.Announce("stream.cancelled", request.launch, f"by {by} at token {request.committed}"),
    )
    if request.launch:
        effects = (_abort(request), *effects)
    return cancelling, effects


def _reader_left(request: Request, now: float) -> Step:
    if not request.readers:
        return request, ()
    left = replace(request, readers=max(0, request.readers - 1))
    if left.readers or left.phase is Phase.CANCELLING:
        return left, ()
    if left.grace <= 0:
        return _cancel(left, "client (gone)")
    detached = replace(left, detached=True, grace_until=now + left.grace)
    return detached, (ev.SetTimer("grace", left.epoch, left.grace), ev.Record())


def _timer(request: Request, name: str, epoch: Epoch, now: float) -> Step:
    if name == "deadline":
        if request.phase is Phase.CANCELLING:
            return replace(request, phase=Phase.CANCELLED), (ev.Record(),)
        return _fail(request, ErrorType.DEADLINE, "the request's deadline passed")
    if name == "grace" and request.detached and request.readers == 0:
        if (left := request.grace_until - now) > 0:
            # set by an earlier leave: a reader was back in between
            return request, (ev.SetTimer("grace", request.epoch, left),)
        return _cancel(request, "grace")
    if epoch != request.epoch:
        return request, ()
    if name == "retry" and request.phase is Phase.MIGRATING and request.waiting:
        # a full round failed: launches that were refused before may be back, later even the one that failed last
        excluded = request.excluded if request.retries <= 1 else request.excluded[-1:]
        if now - request.searching_since >= REPRIEVE:
            excluded = ()
        again = replace(request, excluded=excluded, waiting=False)
        return again, (ev.Dispatch(request.epoch, request.committed, excluded, recovering=True, retry=request.shed),)
    if name == "abort" and request.phase is Phase.CANCELLING:
        return replace(request, phase=Phase.CANCELLED), (ev.Record(),)
    return request, ()


def _term(request: Request, term: int) -> Step:
    """A higher term in the store: this gateway is no longer the owner and says nothing more (R3)."""
    if term <= request.epoch.term or request.phase in TERMINAL:
        return request, ()
    taken = replace(request, phase=Phase.FAILED, epoch=Epoch(term, 0), launch="", prefill="", owned=False)
    effects: tuple[RequestEffect, ...] = (ev.Silence(),)
    if request.launch:
        effects = (_abort(request), *effects)
    return taken, effects
