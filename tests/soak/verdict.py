"""Which errors a soak allows: each needs a sentence of the manual, and its fault must have touched the request. No I/O.

When a soak fails, fix the product. Do not write a sentence into the manual in order to quote it here.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass

from tests.soak.pauses import find_obstacles
from tests.soak.schedule import ETCD_OUTAGES, GATEWAY_FAULTS, GATEWAY_KILLS, VALKEY_LOSSES, Kind
from tests.soak.settings import NODES, OVERLOAD_CLIENTS, PLAIN_POOL
from tests.soak.timeline import AFTERMATH_SECONDS, Action, Exchange, Injection, Span, Timeline

# The clients' own codes.
DISCONNECTED = "disconnected"
RAN_TWICE = "ran_twice"
EVENTS_GONE = "events_gone"  # a 400 for streaming a stored response that has no journal

# The manual's figures.
MIGRATION_LIMIT = 3
DETACH_GRACE_SECONDS = 15.0
CATCH_UP_SECONDS = 10.0
UNKNOWN_LAUNCH_SECONDS = 30.0
UNPROVEN_REFUSAL_SECONDS = 600.0
WRITE_SECONDS = 1.0  # a background write takes up to 0.25 s on an idle machine

MIN_LIMIT = 16  # one fault may hit every client at once, however short the run


@dataclass(frozen=True)
class Allowance:
    """`sentence` stands in `page` under docs/. At most `fixed` and `share` of a run's requests may end so."""

    name: str
    codes: tuple[str, ...]
    page: str
    sentence: str
    applies: Callable[[Exchange, Timeline], object]
    share: float = 0.005
    fixed: int = MIN_LIMIT


def _find_owner_faults(exchange: Exchange, timeline: Timeline) -> list[Injection]:
    """Return the kills and freezes of the gateways that may have had the stream or the response."""
    original = exchange.earlier or exchange
    return timeline.find(GATEWAY_FAULTS, Span(original.start, exchange.end), original.gateways, aftermath=0)


def _needs_other_gateway(exchange: Exchange, timeline: Timeline) -> bool:
    """Check whether the gateway that was asked lacks the earlier request in its memory."""
    is_owner = exchange.earlier is not None and exchange.earlier.gateways == exchange.gateways
    return not is_owner or any(fault.kind in GATEWAY_KILLS for fault in _find_owner_faults(exchange, timeline))


def _was_unwritten(written_at: float, fault: Injection, timeline: Timeline) -> bool:
    """Check whether the store gave a gateway no time for a background write before its fault."""
    span = Span(written_at, fault.start)
    outages = timeline.find(timeline.store_outages, span)
    return span.measure_uncovered(outage.extend() for outage in outages) < WRITE_SECONDS


def _lost_its_gateway(exchange: Exchange, timeline: Timeline) -> bool:
    can_reconnect = exchange.journal and exchange.request_id
    return not can_reconnect and bool(timeline.find(GATEWAY_KILLS, exchange, exchange.gateways, aftermath=0))


def _was_cancelled_by_takeover(exchange: Exchange, timeline: Timeline) -> object:
    may_lack_lease = timeline.find(ETCD_OUTAGES, exchange) or _find_owner_faults(exchange, timeline)
    return exchange.has_cancelled and may_lack_lease


def _may_have_crashed_an_engine(exchange: Exchange, timeline: Timeline) -> object:
    """Only requests crash engines in a soak. A kill must make no suspect."""
    crashes = timeline.find((Kind.POISON, Kind.OVERLOAD), exchange, [exchange.pool], UNPROVEN_REFUSAL_SECONDS)
    return "may have crashed" in exchange.message and crashes


def _is_barred_after_burst(exchange: Exchange, timeline: Timeline) -> bool:
    """A burst has crashed an engine of its pool, and only one group serves."""
    bursts = timeline.find([Kind.OVERLOAD], exchange, [exchange.pool], UNPROVEN_REFUSAL_SECONDS)
    has_crashed = any(burst.launches for burst in bursts)
    has_one_group = any(shortage.overlaps(exchange) for shortage in timeline.shortages[exchange.pool])
    return "the last ready group" in exchange.message and has_crashed and has_one_group


def _cannot_leave_lost_worker(exchange: Exchange, timeline: Timeline) -> bool:
    return not exchange.can_continue and exchange.has_tokens and timeline.count_lost_workers(exchange) > 0


def _lost_too_many_workers(exchange: Exchange, timeline: Timeline) -> bool:
    return "migration limit" in exchange.message and timeline.count_lost_workers(exchange) > MIGRATION_LIMIT


def _ended_in_outage(exchange: Exchange, timeline: Timeline) -> bool:
    end = Span(exchange.end - WRITE_SECONDS, exchange.end + WRITE_SECONDS)  # outages are sampled
    return any(outage.overlaps(end) for outage in timeline.outages[exchange.pool])


def _had_no_group(exchange: Exchange, timeline: Timeline) -> bool:
    return exchange.pool == PLAIN_POOL and _ended_in_outage(exchange, timeline)


def _had_no_node(exchange: Exchange, timeline: Timeline) -> object:
    """Two nodes were dead while the third was drained, so no launch could be on its way."""
    losses = timeline.find([Kind.KILL_NODES], exchange)
    drains = timeline.find([Kind.DRAIN_NODE], exchange, [f"node/{NODES[0]}"])
    has_waited = exchange.end - exchange.start >= UNKNOWN_LAUNCH_SECONDS
    return losses and drains and has_waited and _ended_in_outage(exchange, timeline)


def _met_overload(exchange: Exchange, timeline: Timeline) -> object:
    return timeline.find([Kind.OVERLOAD], exchange, [exchange.pool])


def _key_met_outage(exchange: Exchange, timeline: Timeline) -> object:
    return exchange.action is Action.IDEMPOTENT and timeline.find(timeline.store_outages, exchange)


def _claim_met_outage(exchange: Exchange, timeline: Timeline) -> object:
    is_away = timeline.find(ETCD_OUTAGES, exchange) or timeline.find(GATEWAY_FAULTS, exchange, exchange.gateways, 0)
    return exchange.action is Action.TOOL_LEDGER and is_away


def _replay_needed_ledger(exchange: Exchange, timeline: Timeline) -> object:
    needs_ledger = "the tool ledger needs etcd" in exchange.message and timeline.find(ETCD_OUTAGES, exchange)
    return needs_ledger and _find_owner_faults(exchange, timeline)


def _cancel_missed_owner(exchange: Exchange, timeline: Timeline) -> object:
    if exchange.action is not Action.CANCEL or not _needs_other_gateway(exchange, timeline):
        return False
    return _find_owner_faults(exchange, timeline) or timeline.find(ETCD_OUTAGES, exchange)


def _cancel_came_after_end(exchange: Exchange, timeline: Timeline) -> object:
    """A gateway forgets a stream that has ended and cannot be resumed, so only the store knows it."""
    if exchange.action is not Action.CANCEL or exchange.earlier.end > exchange.end + WRITE_SECONDS:
        return False
    return timeline.find(timeline.store_outages, exchange, aftermath=AFTERMATH_SECONDS + CATCH_UP_SECONDS)


def _lookup_missed_store_and_owner(exchange: Exchange, timeline: Timeline) -> object:
    outages = timeline.find(timeline.store_outages, exchange, aftermath=AFTERMATH_SECONDS + CATCH_UP_SECONDS)
    return exchange.action is Action.READ_RESPONSE and outages and _find_owner_faults(exchange, timeline)


def _names_stream(exchange: Exchange) -> bool:
    return bool(exchange.journal) or exchange.action in (Action.CANCEL, Action.IDEMPOTENT)


def _lost_gateway_before_record(exchange: Exchange, timeline: Timeline) -> bool:
    if not _names_stream(exchange) or (exchange.journal == "sync" and exchange.has_tokens):
        return False
    original = exchange.earlier or exchange
    faults = [fault for fault in _find_owner_faults(exchange, timeline) if fault.target == original.gateways[0]]
    return any(_was_unwritten(original.first_event_at, fault, timeline) for fault in faults)


def _lost_gateway_before_response(exchange: Exchange, timeline: Timeline) -> bool:
    if exchange.action is not Action.READ_RESPONSE or exchange.earlier is None:
        return False
    kills = [fault for fault in _find_owner_faults(exchange, timeline) if fault.kind in GATEWAY_KILLS]
    return any(_was_unwritten(exchange.earlier.end, kill, timeline) for kill in kills)


def _find_losses(exchange: Exchange, timeline: Timeline) -> list[Injection]:
    return timeline.find(VALKEY_LOSSES, Span((exchange.earlier or exchange).start, exchange.end), aftermath=0)


def _lost_both_copies(exchange: Exchange, timeline: Timeline) -> bool:
    """Valkey lost the data, and its gateway failed before it could write them again."""
    return (_names_stream(exchange) or exchange.action is Action.READ_RESPONSE) and any(
        _was_unwritten(loss.start, fault, timeline)
        for loss in _find_losses(exchange, timeline)
        for fault in _find_owner_faults(exchange, timeline)
    )


def _was_kept_away(exchange: Exchange, timeline: Timeline) -> bool:
    """Faults kept the client from reconnecting for the whole grace period."""
    return any(
        absence.end - absence.start >= DETACH_GRACE_SECONDS
        and absence.measure_uncovered(find_obstacles(exchange, absence, timeline)) < AFTERMATH_SECONDS
        for absence in exchange.absences
    )


ALLOWANCES = (
    Allowance(
        "gateway killed",
        (DISCONNECTED,),
        "concepts/recovery.md",
        "Other clients lose their stream.",
        _lost_its_gateway,
        share=0.03,
    ),
    Allowance(
        "cancelled by a takeover",
        (DISCONNECTED,),
        "clients/cancel.md",
        "An owner that is still alive then closes the connection without an error event.",
        _was_cancelled_by_takeover,
    ),
    Allowance(
        "worker lost under the contract none",
        ("not_recoverable",),
        "concepts/recovery.md",
        "The response ends with `not_recoverable`. A request with no token yet is restarted instead.",
        _cannot_leave_lost_worker,
    ),
    Allowance(
        "fourth worker lost",
        ("unavailable",),
        "design.md",
        "A migration after a fault counts against the request's limit (three)",
        _lost_too_many_workers,
    ),
    Allowance(
        "no group, and no launchWaitSeconds",
        ("unavailable",),
        "operate/one-replica.md",
        "Without it, streams fail after 30 s and new requests get 503.",
        _had_no_group,
        share=0.1,
    ),
    Allowance(
        "no node to launch on",
        ("unavailable",),
        "operate/one-replica.md",
        "Wait up to 30 s for that to change",
        _had_no_node,
    ),
    Allowance(
        "pool full",
        ("overloaded",),
        "concepts/admission.md",
        "What the pool cannot hold is rejected with a retry time.",
        _met_overload,
    ),
    Allowance(
        "retry of a burst",
        ("unavailable",),
        "reference/crash-rules.md",
        "If a burst of new requests crashes an engine, all of them become suspects. In a pool of two, their retries "
        "fail or wait until that engine is back, although the other one has room.",
        _is_barred_after_burst,
        fixed=OVERLOAD_CLIENTS,
    ),
    Allowance(
        "likely cause of a crash",
        ("unavailable",),
        "concepts/crashes.md",
        "Otherwise it fails with `unavailable` until a second replica is ready.",
        _may_have_crashed_an_engine,
        share=0.02,
    ),
    Allowance(
        "poison prompt",
        ("poison",),
        "clients/errors.md",
        "The request crashed engines repeatedly",
        lambda exchange, _: exchange.action is Action.POISON,
        share=0.02,
    ),
    Allowance(
        "idempotency key without the store",
        ("unavailable",),
        "clients/resume.md",
        "While the store is unreachable, requests with a key get a retryable 503.",
        _key_met_outage,
        share=0.04,
    ),
    Allowance(
        "tool ledger without etcd",
        ("unavailable",),
        "clients/tools.md",
        "The claim failed because etcd or the gateways are away.",
        _claim_met_outage,
        share=0.02,
    ),
    Allowance(
        "request with tools lost its gateway and etcd",
        ("unavailable",),
        "clients/tools.md",
        "Without etcd the claims are unknown, so for a request with tools they get a retryable 503.",
        _replay_needed_ledger,
    ),
    Allowance(
        "cancel without the owner",
        ("unavailable",),
        "clients/cancel.md",
        "The owner did not confirm. It is safe to retry.",
        _cancel_missed_owner,
    ),
    Allowance(
        "cancel of an ended stream without the store",
        ("unavailable",),
        "clients/resume.md",
        "For ten seconds after a store outage a resume or cancel gets 503 instead",
        _cancel_came_after_end,
    ),
    Allowance(
        "response without the store and the owner",
        ("unavailable",),
        "clients/responses.md",
        "During a store outage and for ten seconds after it, an id that the gateway cannot find gets 503.",
        _lookup_missed_store_and_owner,
    ),
    Allowance(
        "gateway lost before it wrote the stream",
        ("not_found", "not_recoverable", EVENTS_GONE, RAN_TWICE),
        "clients/resume.md",
        "So a gateway that is killed or frozen may leave no record of a new stream",
        _lost_gateway_before_record,
    ),
    Allowance(
        "gateway lost before it wrote the response",
        ("not_found", "previous_response_not_found"),
        "clients/responses.md",
        "No request waits for that write or fails with it.",
        _lost_gateway_before_response,
    ),
    Allowance(
        "Valkey's data and the gateway lost",
        ("not_found", "previous_response_not_found", "not_recoverable", "position_unknown", EVENTS_GONE, RAN_TWICE),
        "operate/request-store.md",
        "A client notices a loss only if the gateway is gone before it has written the data again",
        _lost_both_copies,
    ),
    Allowance(
        "no reconnect within the grace period",
        ("cancelled",),
        "clients/cancel.md",
        "the request is cancelled once no reader is left and the grace period ends.",
        _was_kept_away,
    ),
)


def find_allowance(exchange: Exchange, timeline: Timeline) -> Allowance | None:
    candidates = (allowance for allowance in ALLOWANCES if exchange.error in allowance.codes)
    return next((allowance for allowance in candidates if allowance.applies(exchange, timeline)), None)


def compute_limit(allowance: Allowance, requests: int) -> int:
    return allowance.fixed + int(allowance.share * requests)


def find_excesses(errors: Counter[Allowance], requests: int) -> list[Allowance]:
    return [allowance for allowance, count in errors.items() if count > compute_limit(allowance, requests)]
