"""What a gateway reports about itself and its load."""

from typing import Any

import msgspec

from infctl.domain.operations.planner.cluster import ModelUse
from infctl.domain.routing.blame.poison import PoisonCounts
from infctl.store.codec import Record
from infctl.store.records.conversations import ConversationReport
from infctl.store.records.key_usage import KeyUsage

KV_FEED_LOST = "kv-feed-lost"


class GatewayProblem(msgspec.Struct, frozen=True, kw_only=True):
    """What went wrong with a launch in about the last minute. `kind` is `KV_FEED_LOST`, or why an attempt failed."""

    kind: str
    launch: str
    is_over: bool = True


class LaunchLoad(msgspec.Struct, frozen=True, kw_only=True):
    """A gateway's load on one launch: running streams, their tokens so far, and the start of the oldest.

    TTFT (p50 and p95) and ITL cover the last minute; null without samples. The prefill rate and the KV cache size (0:
    unknown) come from the engine's counters.
    """

    streams: int = 0
    tokens: int = 0
    oldest_at_ms: float = 0.0
    tokens_per_s: float = 0.0
    ttft_ms: float | None = None
    ttft_p95_ms: float | None = None
    itl_ms: float | None = None
    prefill_tokens_per_s: float | None = None
    kv_tokens: int = 0
    # of about the last minute's prompts: all tokens, those expected in the prefix cache, and those found there
    prompt_tokens: int = 0
    predicted_tokens: int = 0
    cached_tokens: int = 0
    # attempts that ended in about the last minute, and those of them that the worker failed
    attempts: int = 0
    failures: int = 0
    waiting: int = 0  # this gateway's requests there that have no first token yet
    kv_usage: float | None = None  # the share of the engine's KV memory in use
    unpaired: int = 0  # 1: half of a pair that has passed the pair canary with none of its possible partners
    just_sent: int = 0  # those of `waiting` that were sent less than a second ago
    # in about the last minute: requests that any group could have taken and that got a token here, and probes answered
    served: int = 0
    probes: int = 0
    slowdown: float | None = None  # of a lasting straggler: how many times slower it decodes than its peers
    preparing: int = 0  # streams that are moving here and hold a slot; not among `streams`
    move_seconds: float = 0.0  # of a draining launch: the prefill that other groups would need for its streams
    conversations: int = 0  # of a draining launch: those that still get their steps there, until they have been moved
    # The live contexts that are at home there or wait for room, as far as it knows those of all gateways
    context_tokens: int = 0
    waiting_for_turn: int = 0  # its own streams that wait for room there
    # Of its pool: the seconds to prefill the first token, what each earlier token adds, and the KV store's speed
    first_token_cost: float = 0.0
    depth_cost: float = 0.0
    load_tokens_per_s: float = 0.0
    keeps_no_slices: bool = False  # so contexts go there whole


class GatewayRecord(Record, frozen=True, kw_only=True):
    """`gateways/<gw>`, leased; refreshed every 2 s."""

    gateway: str
    incarnation: str
    url: str
    certificate: str = ""  # what it serves at `url`, as PEM; of several workers, only the first fills it
    peer: str = ""
    loopback: str = ""  # identifies its loopback interface, in case `peer` is on it
    version: str = ""
    streams: int = 0
    queued: int = 0
    open_requests: int = 0  # HTTP requests, also those that are still being uploaded or prepared
    open_migrations: int = 0  # `migrate` intents that it is working on
    drained: bool | None = None
    start_problem: str = ""  # why it could not start again
    replaced_by: str = ""  # the gateway that took its ports; it only finishes its streams
    worker_of: str = ""  # the gateway, if this is the record of one of its several workers
    queued_by_model: dict[str, int] = msgspec.field(default_factory=dict)  # `queued`, and streams that wait for a slot
    demands: dict[str, list[tuple[int, int, float]]] = msgspec.field(default_factory=dict)  # `Demand`s by model
    poison: dict[str, PoisonCounts] = msgspec.field(default_factory=dict)  # by model
    refused_per_s: dict[str, float] = msgspec.field(default_factory=dict)  # by model, because its groups were full
    model_use: dict[str, ModelUse] | None = None  # of the models that may sleep
    sends_probes: bool = False  # it follows `PoolStatus.on_trial`
    # Only 0.5.0 reads these. Without them it cuts a drain short, and stores long prompts whole.
    reads_drain_grace: bool = False
    reads_split_records: bool = False
    snapshot_revision: int = 0
    snapshot_age_ms: float = 0.0
    # every change of an endpoint up to this revision is in the gateway's routing table
    endpoints_revision: int = 0
    launches: dict[str, LaunchLoad] = msgspec.field(default_factory=dict)
    crash_loads: dict[str, int] = msgspec.field(default_factory=dict)  # its streams on launches that have just ended
    recoveries: list[tuple[str, str, str]] = msgspec.field(default_factory=list)  # each a `Recovery` in progress
    avoided: dict[str, str] = msgspec.field(default_factory=dict)  # ready launches that it does not choose, and why
    unregistered: list[str] = msgspec.field(default_factory=list)  # launches that answer, but have lost their lease
    conversations: list[ConversationReport] = msgspec.field(default_factory=list)  # changed since its last record
    problems: list[GatewayProblem] = msgspec.field(default_factory=list)
    usage: list[KeyUsage] = msgspec.field(default_factory=list)
    started_at: str = ""
    updated_at: str = ""
    stats: dict[str, Any] = msgspec.field(default_factory=dict)

    @property
    def requests_in_flight(self) -> int:
        """What a drain waits for. A request may have no stream yet, and a stream may outlast its request."""
        return max(self.streams + self.queued, self.open_requests)

    @property
    def waiting_for_slot(self) -> int:
        """Those of `streams` that no worker has room for yet."""
        match self.stats:
            case {"admission": {"waiting_for_slot": int(count)}}:
                return count
        return 0
