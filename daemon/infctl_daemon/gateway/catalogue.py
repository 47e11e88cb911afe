"""The gateway's metrics: names, labels and what they mean. docs/metrics.md is written from here."""

from __future__ import annotations

from infctl.domain.causes import Cause, Kind
from infctl.domain.model import Contract, EndpointState
from infctl.domain.request_events import Break, ErrorType
from infctl_daemon.runtime.metrics import Catalogue

GATEWAY_LOST = "gateway"  # beside the kinds of faults that workers have
_KINDS = (*(kind for kind in Kind if kind is not Kind.START), GATEWAY_LOST)
_ENDS = ("completed", "cancelled", "handed-over", *(error for error in ErrorType if error is not ErrorType.CANCELLED))

GATEWAY = Catalogue("infctl_gateway_")
_counter, _gauge, _seconds = GATEWAY.counter, GATEWAY.gauge, GATEWAY.seconds

# what it carries
STREAMS = _gauge("streams", "Streams that run, by what their clients were promised for a fault.", contract=Contract)
MIGRATING = _gauge("migrating_streams", "Streams that have lost their worker and have no word from the next one yet.")
DETACHED = _gauge("detached_streams", "Streams without a reader whose client may still come back.")
ENDED = _counter("ended_streams", "Streams that ended, the failed ones by the type of their error.", outcome=_ENDS)
TOKENS = _counter("received_tokens", "Tokens that engines sent.", unit="tokens")
FIRST_TOKEN = _seconds("first_token_seconds", "From sending a new request to an engine to its first token.")
CONNECTIONS = _gauge("client_connections", "Open connections of clients.")
CONNECTIONS_REFUSED = _counter("refused_client_connections", "Connections of clients that were one too many.")

# overload
ADMITTED = _counter("admitted_requests", "Answers that were let in.")
SHED = _counter("shed_requests", "Requests that were refused because there was no room.")
CALLERS_REFUSED = _counter(
    "refused_callers", "Requests refused for who asked: no valid key, or more than the key allows.", reason=()
)
QUEUED = _gauge("queued_requests", "Requests that wait to be let in.")
QUEUE_LIMIT = _gauge("queued_requests_limit", "As many may wait; more are refused.")
ATTEMPTS = _counter("attempts", "Requests sent to engines. By admitted requests: how much retries and replays amplify.")
HEAD_STARTS = _counter(
    "head_starts",
    "Requests that a worker had before they were admitted, as they were like one before; recalled: in vain.",
    outcome=("taken", "recalled"),
)
RETRIES = _counter(
    "retries",
    "Times that a request refused by a living worker asked to be tried again.",
    outcome=("allowed", "refused"),
)
RETRY_BUDGET = _gauge("retry_budget", "So many may be tried again now.")

# faults and moves
FAULTS = _counter("seen_faults", "Fault notices of launches that were in the routing table.", fault=Cause)
NOTICE = _seconds("fault_notice_seconds", "From the notice of a fault on its host to its arrival here, by both clocks.")
LAST_REQUEST = _seconds(
    "last_request_after_fault_seconds",
    "From a fault to the last request that was still sent to the dead launch; 0 where none was.",
)
MIGRATIONS = _counter(
    "migrations",
    "Streams that lost their worker, by the kind of the fault and by what became of them.",
    kind=_KINDS,
    outcome=("resumed", "failed", "cancelled", "handed-over"),
)
MIGRATION = _seconds("migration_seconds", "From the loss of a worker to the first token of the next one.", kind=_KINDS)
GAP = _seconds(
    "client_gap_seconds",
    "How long a client heard nothing: from the last token before a fault to the first one after it.",
    kind=_KINDS,
)
REPLAYED = _counter(
    "recomputed_tokens", "Tokens of prompts and answers that were prefilled again after a fault.", unit="tokens"
)
REPLAYS_HELD = _counter("held_replays", "Times that a replay waited because others were prefilled first.")
REPLAYS_WAITING = _gauge("waiting_replays", "Streams that wait for a worker to go on with them.")
POISON = _counter("poisonous_requests", "Requests that were ended because engines ended when they ran them.")
TAKEOVERS = _counter(
    "takeovers", "Requests of lost gateways that this one tried to go on with.", outcome=("won", "lost")
)

# delivery
DROPPED = _counter(
    "dropped_tokens",
    "Tokens of engines that no client may see: known already, or of an earlier epoch or another launch.",
    reason=("known", "of_epoch", "of_launch"),
    unit="tokens",
)
SEQUENCE_GAPS = _counter(
    "sequence_gaps", "Engines left out tokens of a stream, which was replayed for it. Must stay 0."
)
RETURNS = _counter(
    "client_returns",
    "Clients that came back to an answer; relayed: another gateway has it.",
    outcome=("shown", "relayed", "refused"),
)
CANCEL_TO_IDLE = _seconds(
    "cancel_to_idle_seconds", "From ending a request to an engine that is rid of it, by its own count."
)
WASTED = _counter(
    "wasted_tokens",
    "Tokens that engines made for nobody, from a request's end until they were rid of it; worked out by their pace.",
)
ORPHANS = _counter("orphan_alarms", "Times that an engine held requests that no gateway claimed.")

# workers, as this gateway sees them
ENDPOINTS = _gauge(
    "endpoints", "Groups that are routed to, by state; ready and suspect ones get requests.", state=EndpointState
)
SURVIVES = _gauge(
    "survives_largest_loss",
    "1 while the others could take over the fullest group of every model; infctl plan says more.",
)
LOSS_TIME = _gauge(
    "largest_loss_seconds", "How long the others would need until its streams go on, by measured rates.", unit="seconds"
)
QUARANTINED = _gauge("quarantined_launches", "Launches that get no new request until they prove that they live.")
BROKEN = _counter(
    "broken_attempts", "Attempts that ended before the answer did. unauthorized: the route was stale.", how=Break
)
BREAKERS = _counter("opened_breakers", "Times that a failing worker was sent to rest.")
STALLED = _counter("stalled_streams", "Streams whose worker went on with others and not with them.")
NETWORK = _counter("network_holds", "Times that so many connections broke at once that no worker was blamed.")

# the store
SNAPSHOT_AGE = _gauge("snapshot_age_seconds", "Since the routing table was last known to be fresh.", unit="seconds")
STORE_AWAY = _gauge("store_away", "1 while the store tells no news.")
LEASE_HELD = _gauge("lease_held", "1 while the gateway's own lease is sure to live.")
LEASES_LOST = _counter("lost_leases", "Leases that the store said were gone.")
JOURNAL_LAG = _gauge("journal_waiting_writes", "Values that wait to be written to the store.")
JOURNAL_WRITTEN = _counter("journal_writes", "Values written to the store.")
JOURNAL_DROPPED = _counter("journal_dropped_writes", "Values that were given up.")

# by group, at the end: where there are too many series these are left out
GROUP_STREAMS = _gauge("group_streams", "Streams of this gateway that the group runs.", pool=(), group=())
GROUP_ATTEMPTS = _counter("group_attempts", "Requests sent to the group's present launch.", pool=(), group=())
