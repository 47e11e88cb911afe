"""Which errors the manual allows, given a request's contract and the faults that overlapped it. No I/O."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from tests.soak.cluster import RESUME_SECONDS
from tests.soak.report import Injection
from tests.soak.schedule import Kind

DISCONNECTED = "disconnected"  # the client's own code for a connection that broke
EVENTS_GONE = "retrieve it without stream"  # ends the error for a stored response that has no journal
AFTERMATH_SECONDS = 5.0  # for processes to notice a kill, or to reconnect to etcd
MIGRATION_LIMIT = 3
POISON_CRASHES = 3
MIN_SUCCESS_SHARE = 0.9

STORE_OUTAGES = (Kind.KILL_ETCD, Kind.FREEZE_ETCD)
_CRASHES = (Kind.KILL_RANK, Kind.KILL_GROUP, Kind.KILL_NODE)


@dataclass
class Exchange:
    """A request as its client saw it, over all its connections. `error` is a code, or "".

    `needs_store`: it depends on etcd. `earlier` is the request whose stream or stored response it names.
    `longest_absence`: the seconds that a reconnect took.
    """

    start: float
    needs_store: bool = False
    is_resumable: bool = False
    earlier: Exchange | None = None
    gateways: list[str] = field(default_factory=list)
    request_id: str = ""
    contract: str = ""
    bodies: list[Any] = field(default_factory=list)
    is_complete: bool = False
    has_cancelled: bool = False
    longest_absence: float = 0.0
    error: str = ""
    message: str = ""


def is_error_allowed(exchange: Exchange, injections: Sequence[Injection]) -> bool:
    """`injections` are the faults that overlapped the exchange or its earlier request."""
    original = exchange.earlier or exchange
    kinds = [injection.kind for injection in injections]
    crashes = sum(kind in _CRASHES for kind in kinds)
    worker_faults = crashes + kinds.count(Kind.FREEZE_RANK)
    has_store_outage = any(kind in STORE_OUTAGES for kind in kinds)
    gateway_kills = [injection for injection in injections if injection.kind is Kind.KILL_GATEWAY]
    owner_faults = [
        injection
        for injection in injections
        if injection.kind in (Kind.KILL_GATEWAY, Kind.FREEZE_GATEWAY) and injection.target in original.gateways
    ]
    # The journal is written in the background, so a gateway that dies or freezes early or without etcd may leave none.
    may_lack_journal = any(
        fault.target == original.gateways[0] and (has_store_outage or fault.start < original.start + AFTERMATH_SECONDS)
        for fault in owner_faults
    )
    has_expired = exchange.longest_absence >= RESUME_SECONDS
    cannot_resume = exchange.is_resumable and (may_lack_journal or has_expired)
    # Until its background write, only the owner knows a stream or a response.
    is_earlier_unreachable = exchange.earlier is not None and (bool(owner_faults) or has_store_outage)
    match exchange.error:
        case "disconnected" if exchange.has_cancelled and (has_store_outage or owner_faults):
            return True  # the owner had lost its lease, so the cancel was a takeover, after which it is silent (R3)
        case "disconnected":
            can_reconnect = exchange.is_resumable and exchange.request_id
            return not can_reconnect and any(kill.target == exchange.gateways[-1] for kill in gateway_kills)
        case "not_recoverable":
            return cannot_resume or (exchange.contract.startswith("none") and worker_faults > 0)
        case "not_found" | "previous_response_not_found":
            return cannot_resume or is_earlier_unreachable
        case "invalid_request" if exchange.message.endswith(EVENTS_GONE):
            return cannot_resume  # the client then checks the stored response
        case "cancelled":
            return has_expired
        case "unavailable":
            # A frozen gateway finds that its call to etcd has timed out, as may one for an earlier request's record.
            was_frozen = any(
                fault.kind is Kind.FREEZE_GATEWAY and fault.target in exchange.gateways for fault in injections
            )
            uses_store = exchange.needs_store or exchange.earlier is not None
            lacks_store = uses_store and (has_store_outage or was_frozen)
            return lacks_store or is_earlier_unreachable or worker_faults > MIGRATION_LIMIT
        case "journal_impossible":
            return exchange.message.endswith("not-continuable")  # the client checks why its contract is that weak
        case "poison":
            return crashes >= POISON_CRASHES
    return False
