"""State machine for a request in the gateway that owns it: `step(state, event, now) -> (state, effects)`.

    ADMITTED ─▶ PREFILLING ─▶ (TRANSFERRING ─▶) DECODING ─▶ COMPLETED
        any running state ─▶ MIGRATING ─▶ PREFILLING      a worker was lost; a new attempt starts
                          ─▶ CANCELLING ─▶ CANCELLED      a cancel overrides a migration
                          ─▶ FAILED                       with a typed error
    A running request is also `detached` while it has no reader and its grace period runs.

Invariants, for any order of events (R3): term and attempt never decrease; at most one attempt is live; frames of
another epoch or launch are dropped; tokens are delivered exactly once and in order; terminal states are final.
Committed tokens are discarded only to restart a request whose output no client has seen.
"""

from zlib import crc32

from infctl.domain.backoff import backoff_delay
from infctl.domain.ids import FIRST, Epoch
from infctl.domain.request import events as ev
from infctl.domain.request.events import Break, ErrorType, RequestEffect, RequestEvent
from infctl.domain.request.phases import ON_WORKER as ON_WORKER
from infctl.domain.request.phases import RUNNING as RUNNING
from infctl.domain.request.phases import TERMINAL as TERMINAL
from infctl.domain.request.phases import Phase as Phase
from infctl.domain.value import replace, value

FIRST_RETRY_SECONDS = 0.05  # about one decode step, after which an engine may have room
MAX_RETRY_SECONDS = 1.0  # the most that waiting adds once a worker is back
ABORT_WAIT_SECONDS = 2.0  # a healthy engine confirms within a step, and a cancel must not hang on another
# seconds until a failed launch is tried again; a dead one has left the routing table by then
EXCLUSION_SECONDS = 5.0
# About a second. A new request that waited longer for a descriptor would keep its own from the running streams.
MAX_RETRIES_WITHOUT_RESOURCES = 5

_NO_GROUP = (ErrorType.UNAVAILABLE, ErrorType.MODEL_NOT_FOUND)
# failures caused by the request, not by the worker
_REQUEST_ERRORS = frozenset({Break.ERROR_FRAME})
# immediate failures: if a replacement fails like this, back off before the next one
_IMMEDIATE_FAILURES = frozenset(
    {Break.REFUSED, Break.EOF, Break.RESET, Break.OVERLOADED, Break.ENGINE_FAILED, Break.ABORTED, Break.NOT_RESTORED}
) | {Break.TRANSFER, *ev.OWN_BREAKS}
_GONE = "client (gone)"
CLIENT_GONE = ErrorType.CANCELLED, f"cancelled by {_GONE}"  # the error of a request whose client has hung up


@value
class Request:
    """One request. `committed` counts the tokens that are final.

    `launch` is the live attempt's worker, or ""; `prefill` is its prefill worker until the KV transfer is done. `lost`
    says why the last worker was left, and `excluded` lists launches that failed since the last token. `patience` is the
    timeout for finding a replacement. `waiting`: the retry timer is running. A stream without readers is cancelled at
    `grace_until`.

    With `no_progress`, `deadline` is only the first check: the request goes on for that many seconds more whenever it
    has grown since the last one (`checked`). `deadline_setting` names the header or setting behind the deadline.

    `restartable`: no client has seen its output, so it may start again where it cannot continue.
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
    no_progress: float = 0.0
    checked: int = 0
    deadline_setting: str = ""
    restartable: bool = False
    dequeued: bool = False  # it has waited for a slot
    awaiting_since: float = 0.0  # when this attempt first waited for a launch; 0: it has not
    awaited_at: float = 0.0  # when it last did; `patience` counts from then
    cause: Break | None = None  # of its last failed attempt, unless it has moved since


Step = tuple[Request, tuple[RequestEffect, ...]]


def step(request: Request, event: RequestEvent, now: float) -> Step:
    """Return the next state and its effects. An event that does not apply changes nothing."""
    if type(event) is ev.TokensArrived:
        return _on_tokens(request, event, now)
    if type(event) is ev.Started:  # every request has these, so test them before the match
        return _on_started(request, now)
    if type(event) is ev.WorkerChosen:
        return _on_worker_chosen(request, event, now)
    match event:
        case ev.TermSeen(term):
            return _on_term_seen(request, term)
        case ev.ReaderJoined():
            if request.phase in TERMINAL:
                return request, ()
            joined = replace(request, readers=request.readers + 1, detached=False)
            if request.detached:
                return joined, (ev.Record(),)
            return joined, ()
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
                ev.Announce("stream.taken-over", "", f"term {epoch.term} resumes at token {request.committed}"),
            )
        case ev.TransferDone(epoch, launch) if request.phase is Phase.TRANSFERRING and _is_live(request, epoch, launch):
            return replace(request, phase=Phase.PREFILLING, prefill=""), ()
        case ev.Dequeued(epoch) if _is_searching(request, epoch):
            return _dequeue(request, now)
        case ev.PreparationEnded(epoch, since) if _is_searching(request, epoch):
            dispatch = ev.Dispatch(epoch, request.committed, request.excluded, recovering=True)
            return _after_preparation(request, now - since), (dispatch,)
        case ev.SliceLost(epoch, launch, since) if _is_searching(request, epoch):
            return replace(_after_preparation(request, now - since), phase=Phase.PREFILLING, launch=launch), ()
        case ev.NothingLeft(epoch, reason) if _is_searching(request, epoch):
            return _complete(request, reason)
        case ev.NoWorker(epoch, from_start=True) if _is_searching(request, epoch) and _may_restart(request):
            return _restart(request), (ev.Rewind(), ev.Dispatch(epoch, 0, request.excluded, recovering=True))
        case ev.NoWorker(epoch, error, message) if _is_searching(request, epoch):
            return _on_no_worker(request, error, message, now)
        case ev.LaunchAwaited(epoch, refusal) if _is_searching(request, epoch):
            return _await_launch(request, refusal, now)
        case ev.AttemptFinished(epoch, launch, reason, total) if _is_live(request, epoch, launch):
            if total != request.committed:
                return _migrate(request, launch, Break.GAP, f"finished at {total}, committed {request.committed}", now)
            return _complete(request, reason)
        case ev.AttemptBroken(epoch, launch, kind, why, spends) if epoch == request.epoch and _depends_on(
            request, launch
        ):
            if kind in _REQUEST_ERRORS and not event.try_peer:
                return _fail(request, ErrorType.INVALID_REQUEST, why)
            return _migrate(request, launch, kind, why, now, spends=spends)
        case ev.LaunchLost(launch, kind, why, spends) if _depends_on(request, launch):
            return _migrate(request, launch, kind, why, now, spends=spends)
        case ev.LaunchLost(launch) if request.phase in RUNNING and not request.launch:
            if launch in request.excluded:
                return request, ()
            return replace(request, excluded=(launch, *request.excluded)), ()
        case ev.Blamed(why, is_proven) if request.phase is not Phase.CANCELLING:
            return _fail(request, ErrorType.POISON if is_proven else ErrorType.UNAVAILABLE, why)
        case ev.GatewayFailed(why):
            if request.phase is Phase.CANCELLING:
                return replace(request, phase=Phase.CANCELLED), (ev.Record(),)
            return _fail(request, ErrorType.INTERNAL, why)
        case ev.ReaderLeft():
            return _on_reader_left(request, now)
        case ev.QueueAdvanced():
            return replace(request, checked=-1), ()  # the next check for progress passes
        case ev.OutputSeen():
            return replace(request, restartable=False), ()
        case ev.CancelRequested(by, error):
            return _cancel(request, by, error)
        case ev.MigrateRequested(by, to) if is_movable(request):
            return _move(request, by, to, now)
        case ev.AbortSettled(epoch) if request.phase is Phase.CANCELLING and epoch == request.epoch:
            return replace(request, phase=Phase.CANCELLED), (ev.Record(),)
        case ev.TimerFired(name, epoch):
            return _on_timer(request, name, epoch, now)
    return request, ()


def _on_started(request: Request, now: float) -> Step:
    if request.phase is not Phase.ADMITTED or request.epoch.attempt:
        return request, ()
    epoch = FIRST if request.epoch.term == 1 else Epoch(request.epoch.term, 1)
    return replace(request, epoch=epoch, searching_since=now), (
        ev.SetTimer("deadline", epoch, max(0.0, request.deadline - now)),
        ev.Dispatch(epoch, request.committed, (), recovering=False),
    )


def _dequeue(request: Request, now: float) -> Step:
    """Dispatch again. The wait for a slot does not count against the search for a replacement."""
    recovering = request.phase is Phase.MIGRATING
    dispatch = ev.Dispatch(request.epoch, request.committed, request.excluded, recovering, retry=request.shed)
    return replace(request, searching_since=now, dequeued=True), (dispatch,)


def _after_preparation(request: Request, seconds: float) -> Request:
    """Leave the preparation out of the search for a replacement. It does not start again, or it might never end."""
    awaited_at = request.awaited_at and request.awaited_at + seconds
    return replace(request, searching_since=request.searching_since + seconds, awaited_at=awaited_at)


def _on_worker_chosen(request: Request, event: ev.WorkerChosen, now: float) -> Step:
    epoch = event.epoch
    launch = event.launch
    prefill = event.prefill
    if not _is_searching(request, epoch):
        if _is_live(request, epoch, launch):
            return request, ()
        # dispatched before a cancel, deadline or takeover was known
        return request, (ev.AbortAttempt(epoch, launch, prefill),)
    chosen = replace(request, phase=Phase.TRANSFERRING if prefill else Phase.PREFILLING, launch=launch, prefill=prefill)
    for lost_launch in (launch, prefill):
        if lost_launch and lost_launch in request.excluded:
            return _migrate(chosen, lost_launch, Break.FAULT, "the worker was lost during dispatch", now)
    return chosen, (ev.Record(),)


def _is_live(request: Request, epoch: Epoch, launch: str) -> bool:
    return request.phase in ON_WORKER and epoch == request.epoch and launch == request.launch


def _depends_on(request: Request, launch: str) -> bool:
    """Check whether the live attempt depends on this launch, as its worker or its prefill worker."""
    return request.phase in ON_WORKER and launch != "" and launch in (request.launch, request.prefill)


def _is_searching(request: Request, epoch: Epoch) -> bool:
    """Check whether a dispatch for this epoch is in progress."""
    searching = request.phase in (Phase.ADMITTED, Phase.MIGRATING) and epoch.attempt > 0
    return searching and epoch == request.epoch and not request.waiting


def _on_tokens(request: Request, event: ev.TokensArrived, now: float) -> Step:
    """Handle a frame. This runs for every token: allocate only the new state and one effect."""
    phase = request.phase
    is_current_epoch = event.epoch is request.epoch or event.epoch == request.epoch
    if not is_current_epoch or event.launch != request.launch or phase not in ON_WORKER:
        return request, (ev.Drop("of_launch" if is_current_epoch else "of_epoch", event.count),)
    committed = request.committed
    skip = committed - event.start
    if skip < 0:
        return _migrate(request, event.launch, Break.GAP, f"token {event.start} came after {committed}", now)
    new_tokens = event.count - skip
    if new_tokens <= 0:
        if not event.count:
            return request, ()
        return request, (ev.Drop("known", event.count),)
    if phase is Phase.DECODING and not request.excluded and not request.retries:
        return with_committed(request, committed + new_tokens), (ev.Deliver(skip, new_tokens),)
    decoding = replace(request, phase=Phase.DECODING, committed=committed + new_tokens, excluded=(), retries=0)
    if phase is not Phase.DECODING:
        if request.prefill:  # its response is still in flight
            decoding = replace(decoding, prefill="")
        return decoding, (ev.Deliver(skip, new_tokens), *_first_token_effects(request))
    return decoding, (ev.Deliver(skip, new_tokens),)


def can_skip_step(request: Request, epoch: Epoch, launch: str) -> bool:
    """Check whether more tokens of this attempt would change only the count, so that `step` can be skipped.

    The caller may then deliver them directly and record them later with `with_committed`.
    """
    return (
        request.phase is Phase.DECODING
        and launch == request.launch
        and epoch == request.epoch
        and not request.excluded
        and not request.retries
    )


def with_committed(request: Request, committed: int) -> Request:
    """Return the request with a new committed count."""
    return replace(request, committed=committed)


def _first_token_effects(request: Request) -> tuple[RequestEffect, ...]:
    """Record an attempt's first token, and announce it if the stream has resumed."""
    if request.epoch <= FIRST:
        return (ev.Record(),)
    message = f"attempt {request.epoch.attempt} resumes at token {request.committed}"
    return ev.Record(), ev.Announce("stream.resumed", request.launch, message)


def _migrate(request: Request, lost_launch: str, kind: Break, why: str, now: float, *, spends: bool = True) -> Step:
    """Leave a worker that failed the request. A rejection does not count as a migration."""
    was_decoding = request.phase is Phase.DECODING
    request = replace(request, cause=kind)
    refused = kind in (Break.OVERLOADED, Break.ERROR_FRAME) and not was_decoding
    if kind in ev.OWN_BREAKS:
        refused = request.epoch == FIRST or request.shed  # a stream that lost a worker before goes on searching
        spends = False
    still_searching = request.epoch.attempt > 1 and not was_decoding  # a replacement failed before its first token
    since = request.searching_since if still_searching and not request.awaited_at else now
    restarts = _may_restart(request) and (not request.replayable or kind is Break.NOT_RESTORED)
    if request.committed and not request.replayable and not restarts:
        return _fail(request, ErrorType.NOT_RECOVERABLE, f"the worker was lost ({kind}): {why}")
    is_out_of_retries = kind is Break.NO_RESOURCES and refused and request.retries >= MAX_RETRIES_WITHOUT_RESOURCES
    if is_out_of_retries or (kind in ev.OWN_BREAKS and now - since >= request.patience):
        return _fail(request, ErrorType.UNAVAILABLE, why)
    if refused and now - since >= request.patience:
        return _fail(
            request, ErrorType.OVERLOADED, f"rejected by workers for {request.patience:g} s; last error: {why}"
        )
    spends = spends and not refused
    if spends and request.migrations >= request.migration_limit:
        return _fail(
            request,
            ErrorType.UNAVAILABLE,
            f"migration limit reached ({request.migrations}); last failure: {kind}: {why}",
        )
    epoch = Epoch(request.epoch.term, request.epoch.attempt + 1)
    excluded = (*(e for e in request.excluded if e != lost_launch), lost_launch)
    if kind is Break.NO_RESOURCES:  # this worker is as good as any
        excluded = request.excluded
    moving = replace(
        _restart(request) if restarts else request,
        phase=Phase.MIGRATING,
        epoch=epoch,
        launch="",
        prefill="",
        migrations=request.migrations + 1 if spends else request.migrations,
        lost=f"{kind}: {why}",
        excluded=excluded,
        searching_since=since,
        awaiting_since=0.0,
        awaited_at=0.0,
        retries=request.retries + 1 if still_searching else 0,
        waiting=still_searching and kind in _IMMEDIATE_FAILURES,
        shed=refused and not request.committed,
    )
    effects: list[RequestEffect] = [ev.Rewind()] if restarts else []
    if moving.waiting:
        effects.append(ev.SetTimer("retry", epoch, _retry_delay(request)))
    else:
        effects.append(ev.Dispatch(epoch, moving.committed, excluded, recovering=True, retry=moving.shed))
    effects += [_abort(request), ev.Record()]
    if kind not in _REQUEST_ERRORS:  # or bad requests would count as failed migrations
        message = f"{kind} at token {request.committed}: {why}"
        effects.append(ev.Announce("stream.migrating", lost_launch, message, kind))
    return moving, tuple(effects)


def _may_restart(request: Request) -> bool:
    return request.restartable and request.committed > 0


def _restart(request: Request) -> Request:
    """Return the request without its tokens. The next check for progress passes, since it had made some."""
    return replace(request, committed=0, checked=-1)


def _abort(request: Request) -> ev.AbortAttempt:
    """Abort the live attempt on all its engines."""
    return ev.AbortAttempt(request.epoch, request.launch, request.prefill)


def is_movable(request: Request) -> bool:
    """Check whether the stream is on a worker and could continue on another."""
    return request.phase in ON_WORKER and (request.replayable or not request.committed)


def _move(request: Request, by: str, to: str, now: float) -> Step:
    """Start a planned migration. It is not counted (R8), and falls back to the old worker if no other is available."""
    old_launch = request.launch
    epoch = Epoch(request.epoch.term, request.epoch.attempt + 1)
    moving = replace(
        request,
        phase=Phase.MIGRATING,
        epoch=epoch,
        launch="",
        prefill="",
        lost=f"moved by {by}",
        cause=None,
        excluded=(),
        searching_since=now,
        awaiting_since=0.0,
        awaited_at=0.0,
        retries=0,
        waiting=False,
        shed=False,
    )
    return moving, (
        ev.Dispatch(epoch, request.committed, (old_launch,), recovering=True, to=to),
        _abort(request),
        ev.Record(),
        ev.Announce("stream.moving", old_launch, f"by {by} at token {request.committed}"),
    )


def _on_no_worker(request: Request, error: ErrorType, message: str, now: float) -> Step:
    if request.shed and request.cause in ev.OWN_BREAKS:
        return _fail(request, ErrorType.UNAVAILABLE, request.lost)
    if request.shed:
        # no output yet and every worker is full: reject now instead of searching until the timeout (R11)
        return _fail(request, ErrorType.OVERLOADED, "every ready group is full")
    if request.phase is Phase.ADMITTED and request.dequeued and error in _NO_GROUP:
        # like a request in the queue of an engine that is lost
        request = replace(request, phase=Phase.MIGRATING, lost="its groups were lost while it waited for a slot")
        return request, (ev.Dispatch(request.epoch, request.committed, request.excluded, recovering=True), ev.Record())
    if request.phase is Phase.ADMITTED or error is ErrorType.DEADLINE:
        return _fail(request, error, message)
    if now - max(request.searching_since, request.awaited_at) >= request.patience:
        why = f"{request.lost}; no replacement within {request.patience:g} s: {message}"
        return _fail(request, ErrorType.UNAVAILABLE, why)
    waiting = replace(request, retries=request.retries + 1, waiting=True)
    return waiting, (ev.SetTimer("retry", request.epoch, _retry_delay(request)),)


def _await_launch(request: Request, refusal: str, now: float) -> Step:
    """Look again later. The next check for progress passes, since no worker has had the chance to make any."""
    lost = request.lost or "no group could start it"
    if refusal:
        return _fail(request, ErrorType.UNAVAILABLE, f"{lost}; {refusal}")
    waiting = replace(
        request,
        phase=Phase.MIGRATING,
        lost=lost,
        retries=request.retries + 1,
        waiting=True,
        shed=False,
        checked=-1,
        awaiting_since=request.awaiting_since or now,
        awaited_at=now,
    )
    timer = ev.SetTimer("retry", request.epoch, _retry_delay(request))
    if request.phase is Phase.ADMITTED:
        return waiting, (timer, ev.Record())
    return waiting, (timer,)


def _retry_delay(request: Request) -> float:
    """Return an exponential backoff with per-request jitter."""
    jitter = 0.5 + 0.5 * (crc32(request.id.encode()) & 0xFF) / 0xFF
    return jitter * backoff_delay(request.retries, FIRST_RETRY_SECONDS, MAX_RETRY_SECONDS)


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


def _cancel(request: Request, by: str, error: ErrorType = ErrorType.CANCELLED) -> Step:
    if request.phase is Phase.CANCELLING:
        return request, ()
    epoch = Epoch(request.epoch.term, request.epoch.attempt + 1)
    cancelling = replace(request, phase=Phase.CANCELLING, epoch=epoch, launch="", prefill="")
    effects: tuple[RequestEffect, ...] = (
        ev.Fail(error, f"cancelled by {by}"),
        ev.Record(),
        ev.SetTimer("abort", epoch, ABORT_WAIT_SECONDS),
        ev.Announce("stream.cancelled", request.launch, f"by {by} at token {request.committed}"),
    )
    if request.launch:
        effects = (_abort(request), *effects)
    return cancelling, effects


def _on_reader_left(request: Request, now: float) -> Step:
    if not request.readers:
        return request, ()
    updated = replace(request, readers=max(0, request.readers - 1))
    if updated.readers or updated.phase is Phase.CANCELLING:
        return updated, ()
    if updated.grace <= 0:
        return _cancel(updated, _GONE)
    detached = replace(updated, detached=True, grace_until=now + updated.grace)
    return detached, (ev.SetTimer("grace", updated.epoch, updated.grace), ev.Record())


def _on_timer(request: Request, name: str, epoch: Epoch, now: float) -> Step:
    if name == "deadline":
        if request.phase is Phase.CANCELLING:
            return replace(request, phase=Phase.CANCELLED), (ev.Record(),)
        if request.no_progress and request.committed > request.checked:
            return replace(request, checked=request.committed), (ev.SetTimer(name, epoch, request.no_progress),)
        why = f"no new token for {request.no_progress:g} s" if request.no_progress else "the request's deadline passed"
        if request.deadline_setting:
            why += f" ({request.deadline_setting})"
        return _fail(request, ErrorType.DEADLINE, why)
    if name == "grace" and request.detached and request.readers == 0:
        if (grace_left := request.grace_until - now) > 0:
            # the timer is from an earlier disconnect
            return request, (ev.SetTimer("grace", request.epoch, grace_left),)
        return _cancel(request, "grace")
    if epoch != request.epoch:
        return request, ()
    if name == "retry" and request.phase is Phase.MIGRATING and request.waiting:
        # a full round failed: retry the excluded launches, and later even the last one
        excluded = request.excluded if request.retries <= 1 else request.excluded[-1:]
        if now - request.searching_since >= EXCLUSION_SECONDS:
            excluded = ()
        retrying = replace(request, excluded=excluded, waiting=False)
        return retrying, (ev.Dispatch(request.epoch, request.committed, excluded, recovering=True, retry=request.shed),)
    if name == "abort" and request.phase is Phase.CANCELLING:
        return replace(request, phase=Phase.CANCELLED), (ev.Record(),)
    return request, ()


def _on_term_seen(request: Request, term: int) -> Step:
    """Give up the stream silently when the store shows a higher term: another gateway owns it (R3)."""
    if term <= request.epoch.term or request.phase in TERMINAL:
        return request, ()
    taken = replace(request, phase=Phase.FAILED, epoch=Epoch(term, 0), launch="", prefill="", owned=False)
    effects: tuple[RequestEffect, ...] = (ev.Silence(),)
    if request.launch:
        effects = (_abort(request), *effects)
    return taken, effects
