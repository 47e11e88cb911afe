"""The gateway's metric definitions. docs/reference/metrics.md is generated from them."""

from infctl.domain.causes import Cause, Kind
from infctl.domain.model import Contract, EndpointState
from infctl.domain.request.events import Break, ErrorType
from infctl_daemon.runtime.metrics import Catalogue

GATEWAY_LOST = "gateway"  # a fault kind in addition to those of workers
_KINDS = (*(kind for kind in Kind if kind is not Kind.START), GATEWAY_LOST)
_ENDS = ("completed", "cancelled", "handed-over", *(error for error in ErrorType if error is not ErrorType.CANCELLED))

GATEWAY = Catalogue("infctl_gateway_")
_counter = GATEWAY.counter
_gauge = GATEWAY.gauge
_seconds = GATEWAY.seconds

# traffic
STREAMS = _gauge("streams", "Running streams, by recovery contract.", contract=Contract)
MIGRATING = _gauge("migrating_streams", "Streams that lost their worker and have no token from the next one yet.")
DETACHED = _gauge("detached_streams", "Streams whose client disconnected and may still reconnect.")
ENDED = _counter("ended_streams", "Ended streams, by outcome; for failures, the error type.", outcome=_ENDS)
TOKENS = _counter("received_tokens", "Tokens received from engines.", unit="tokens")
FIRST_TOKEN = _seconds("first_token_seconds", "TTFT, measured from the admission of a new request.")
CONNECTIONS = _gauge("client_connections", "Open client connections.")
CONNECTIONS_REFUSED = _counter("refused_client_connections", "Client connections refused at the connection limit.")
WORKERS = _gauge("workers", "Processes that serve clients and answered this scrape.")
WORKER_RESTARTS = _counter("worker_restarts", "Worker processes of this gateway that died or hung.")

# prefix cache
PROMPT_TOKENS = _counter("prompt_tokens", "Prompt tokens of new requests that got a first token.", unit="tokens")
PREDICTED_TOKENS = _counter(
    "predicted_cached_tokens", "Prompt tokens that the router expected in the chosen group's cache.", unit="tokens"
)
CACHED_TOKENS = _counter(
    "cached_tokens", "Prompt tokens that engines found cached. Divide by prompt tokens for the hit rate.", unit="tokens"
)
INDEXED_TOKENS = _gauge("prefix_index_tokens", "Tokens that the prefix index knows to be cached.", unit="tokens")
KV_FEEDS = _gauge("kv_feeds", "Launches whose KV events reach this gateway through their daemon.")
KV_UPDATES = _counter(
    "kv_feed_updates",
    "Replies from KV feeds; gap and old-launch are rejected ones.",
    outcome=("snapshot", "changes", "gap", "old-launch", "failed"),
)
CONVERSATION_MOVES = _counter(
    "conversation_moves",
    "Contexts that were prefilled on another group ahead of their next step.",
    reason=("drain", "balance"),
    outcome=("moved", "dropped", "failed"),
)
WAITING_FOR_TURN = _gauge("cache_waiting_streams", "Those of the waiting streams that wait for room in a cache.")

# overload
ADMITTED = _counter("admitted_requests", "Admitted requests; each choice counts once.")
SHED = _counter("shed_requests", "Requests rejected for lack of capacity.")
SHED_FOR_CPU = _counter("cpu_shed_requests", "Those of the shed requests for which the gateway itself lacked CPU.")
LAG = _seconds("lag_seconds", "Time that a frame waits for the gateway's CPU, sampled four times a second.")
CALLERS_REFUSED = _counter(
    "refused_callers", "Requests rejected by authentication or by an API key's limits.", reason=()
)
QUEUED = _gauge("queued_requests", "Requests waiting for admission.")
WAITING_FOR_SLOT = _gauge("waiting_streams", "Admitted streams waiting for a slot in an engine.")
QUEUE_LIMIT = _gauge("queued_requests_limit", "Maximum length of the admission queue.")
ATTEMPTS = _counter("attempts", "Requests sent to engines. Divide by admitted requests for retry amplification.")
RETRIES = _counter(
    "retries",
    "Retries of requests that a live worker rejected, allowed or refused by the retry budget.",
    outcome=("allowed", "refused"),
)
RETRY_BUDGET = _gauge("retry_budget", "Retries left in the retry budget.")

# faults and migrations
FAULTS = _counter("seen_faults", "Fault notices received for launches in the routing table.", fault=Cause)
NOTICE = _seconds("fault_notice_seconds", "Delay from a fault notice to its arrival here, including clock skew.")
LAST_REQUEST = _seconds(
    "last_request_after_fault_seconds",
    "Time from a fault to the last request sent to the failed launch; 0 if there was none.",
)
MIGRATIONS = _counter(
    "migrations",
    "Streams that lost their worker, by fault kind and outcome.",
    kind=_KINDS,
    outcome=("resumed", "failed", "cancelled", "handed-over"),
)
MIGRATION = _seconds("migration_seconds", "Time from losing a worker to the next worker's first token.", kind=_KINDS)
GAP = _seconds(
    "client_gap_seconds",
    "Pause seen by a client, from the last token before a fault to the first one after it.",
    kind=_KINDS,
)
REPLAYED = _counter("recomputed_tokens", "Prompt and output tokens prefilled again after a fault.", unit="tokens")
REPLAYS_HELD = _counter("held_replays", "Replays that had to wait for their target to prefill in rounds.")
REPLAYS_WAITING = _gauge("waiting_replays", "Streams that lost their worker and wait for another, or for its prefill.")
POISON = _counter("poisonous_requests", "Requests failed because they crashed or hung engines.")
TAKEOVERS = _counter("takeovers", "Attempts to take over requests from lost gateways.", outcome=("won", "lost"))

# prefill/decode pairs
TRANSFERS = _counter(
    "kv_transfers",
    "KV transfers between live workers; mismatched means that a completion did not fit its attempt and was dropped.",
    outcome=("completed", "failed", "stalled", "mismatched"),
)
PAIR_CANARIES = _counter(
    "pair_canaries",
    "Canaries through the KV transfer of a pair; failed means that there was no answer.",
    outcome=("passed", "failed", "wrong"),
)

# delivery
DROPPED = _counter(
    "dropped_tokens",
    "Tokens discarded as duplicates, or as coming from an earlier epoch or another launch.",
    reason=("known", "of_epoch", "of_launch"),
    unit="tokens",
)
SEQUENCE_GAPS = _counter("sequence_gaps", "Streams replayed because an engine skipped tokens. Must stay 0.")
RETURNS = _counter(
    "client_returns",
    "Client reconnects; relayed means that another gateway owns the stream.",
    outcome=("shown", "relayed", "refused"),
)
CANCEL_TO_IDLE = _seconds(
    "cancel_to_idle_seconds", "Time from aborting a request until the engine no longer reports it."
)
WASTED = _counter(
    "wasted_tokens",
    "Tokens that engines generated after an abort, estimated from their inter-token latency.",
)
ORPHANS = _counter("orphan_alarms", "Times that an engine had requests that no gateway owned.")

# workers, as this gateway sees them
ENDPOINTS = _gauge("endpoints", "Routable groups, by state; ready and suspect ones get requests.", state=EndpointState)
SLEEPING = _gauge("sleeping_pools", "Pools that are scaled to zero or waking up, and accept requests.")
SURVIVES = _gauge(
    "survives_largest_loss",
    "1 if every model could survive the loss of its busiest group; see infctl plan.",
)
LOSS_TIME = _gauge(
    "largest_loss_seconds", "Estimated time to recover the busiest group's streams, at measured rates.", unit="seconds"
)
QUARANTINED = _gauge("quarantined_launches", "Launches kept out of routing until they prove healthy.")
BROKEN = _counter("broken_attempts", "Failed attempts; unauthorized means that the route was stale.", how=Break)
BREAKERS = _counter("opened_breakers", "Times that a worker's circuit breaker opened.")
STALLED = _counter("stalled_streams", "Streams that stalled while others on the same worker made progress.")
NETWORK = _counter("network_holds", "Times that many connections failed at once, so no worker was blamed.")

# etcd
SNAPSHOT_AGE = _gauge("snapshot_age_seconds", "Time since etcd last confirmed the routing table.", unit="seconds")
STORE_AWAY = _gauge("store_away", "1 while the gateway receives no updates from etcd.")
LEASE_HELD = _gauge("lease_held", "1 while the gateway's own lease is known to be valid.")
LEASES_LOST = _counter("lost_leases", "Times that the gateway lost its lease.")
JOURNAL_LAG = _gauge("journal_waiting_writes", "Journal writes waiting to be sent to etcd.")
JOURNAL_WRITTEN = _counter("journal_writes", "Values written to etcd.")
JOURNAL_DROPPED = _counter("journal_dropped_writes", "Journal writes that were dropped.")

# per pool
POOL_CONTEXTS = _gauge(
    "pool_live_context_ratio",
    "Tokens of the pool's live conversations over those that its ready caches can keep. Above 1, steps may take turns.",
    pool=(),
)

# per model
MODEL_GROUPS = _gauge("model_groups", "Ready groups that generate tokens for the model.", model=())
MODEL_SURVIVES = _gauge(
    "model_survives_largest_loss", "1 if the model could survive the loss of its busiest group.", model=()
)

# per API key, counted when a request ends
KEY_REQUESTS = _counter(
    "key_requests",
    "Generation requests; each counts once, whatever its choices and migrations.",
    key=(),
    model=(),
    outcome=("completed", "cancelled", "refused", "failed"),
)
KEY_PROMPT_TOKENS = _counter("key_prompt_tokens", "Prompt tokens, cached or not.", unit="tokens", key=(), model=())
KEY_CACHED_TOKENS = _counter("key_cached_tokens", "Prompt tokens that were cached.", unit="tokens", key=(), model=())
KEY_OUTPUT_TOKENS = _counter("key_output_tokens", "Output tokens of all choices.", unit="tokens", key=(), model=())
HISTORY_DROPPED = _counter("history_dropped_rows", "Requests that could not be written to the history.")
ACCESS_LOG_DROPPED = _counter("access_log_dropped_lines", "Lines that could not be written to the access log.")

# per group; last, so that they are dropped first if there are too many series
GROUP_SLOWDOWN = _gauge(
    "group_slowdown_ratio",
    "How many times slower than its peers a straggler decodes; absent for other groups.",
    pool=(),
    group=(),
)
GROUP_STREAMS = _gauge("group_streams", "This gateway's streams on the group.", pool=(), group=())
GROUP_ATTEMPTS = _counter("group_attempts", "Requests sent to the group's current launch.", pool=(), group=())
