"""The records of nodes, pools, groups, launches, endpoints, streams and events."""

from typing import Any

import msgspec

from infctl.domain.group.restart import LONGEST_LOAD
from infctl.domain.operations.planner.spec import Autoscale, Placement, RolloutPolicy, may_sleep
from infctl.domain.routing.cache.turns import CACHE_WAIT_SECONDS
from infctl.store.codec import Record
from infctl.store.records.change_note import ChangeNote
from infctl.store.records.gpus import FindingRecord, GpuCordon, GpuRecord
from infctl.store.records.images import ImageSpec, PullStatus
from infctl.store.records.kv_store import KvStore
from infctl.store.records.models import ModelReport
from infctl.store.records.preparation import PreparationRecord
from infctl.store.records.routing_choice import RoutingChoice
from infctl.store.records.transfer import TransferRecord


class NodeLease(Record, frozen=True, kw_only=True):
    """`nodes/<node>/lease`, leased by the daemon. `address` is the URL of its read-only API, `engines_at` the IP
    address that its engines listen on."""

    node: str
    boot_id: str
    incarnation: str
    address: str = ""
    engines_at: str = ""
    version: str = ""
    started_at: str = ""
    cache_args: bool = False  # it follows those of a `LaunchPlan`; 0.5.0 does not
    # Only 0.5.0 reads these. It gives a node without them no groups, or launches with fewer features.
    content_revisions: bool = False
    kv_events: bool = False
    engine_plugin: bool = False
    kv_store: bool = False
    kv_slices: bool = False
    images: bool = False
    models: bool = False


class NodeStatus(Record, frozen=True, kw_only=True):
    """`nodes/<node>/status`, durable. `gpu_findings` are those of the whole node; `gpu_driver` its driver's version."""

    node: str
    labels: dict[str, str] = msgspec.field(default_factory=dict)
    cpus: int = 0
    memory_bytes: int = 0
    groups: list[str] = msgspec.field(default_factory=list)
    conditions: list[dict[str, Any]] = msgspec.field(default_factory=list)
    gpus: list[GpuRecord] = msgspec.field(default_factory=list)
    gpu_findings: list[FindingRecord] = msgspec.field(default_factory=list)
    gpu_driver: str = ""
    pulls: dict[str, PullStatus] = msgspec.field(default_factory=dict)  # by pool
    models: ModelReport | None = None
    updated_at: str = ""


class NodeSpec(Record, frozen=True, kw_only=True):
    """`nodes/<node>/spec`, durable, written by infctl."""

    cordoned: bool = False
    reason: str = ""
    actor: str = ""
    # the intent that drained the node; its groups are held while this is set
    drain: str = ""
    gpu_cordons: list[GpuCordon] = msgspec.field(default_factory=list)

    def find_cordon(self, pci: str) -> GpuCordon | None:
        return next((cordon for cordon in self.gpu_cordons if cordon.pci == pci), None)


CANARY_PROMPT = "Aa Bb Cc Dd Ee Ff Gg"  # no near ties follow it, yet damage shows sooner than in counting
LEGACY_CANARY_PROMPT = "The quick brown fox jumps over"  # the default of 0.2.0 and earlier


class PoolSpec(Record, frozen=True, kw_only=True):
    """`pools/<p>/spec`: `model` is the name that clients request.

    `disruptions`: how many groups may be drained at once. `recovery_tokens`: how many tokens may be replayed at once
    (R8); 0: the largest group's load. `canary_answer` is the expected answer, only for `canary_revision` if that is
    set.
    """

    name: str
    model: str
    min_ready: int = 1
    disruptions: int = 1
    recovery_tokens: int = 0
    canary_prompt: str = LEGACY_CANARY_PROMPT
    canary_tokens: int = 8
    canary_answer: list[int] = msgspec.field(default_factory=list)
    canary_revision: str = ""
    aliases: list[str] = msgspec.field(default_factory=list)  # other names for `model`
    routing: str = "cache-aware"
    seed_requests: bool = False  # gateways give a seed to every sampled request without one
    launch_wait: float = 0.0  # how long requests without a worker may wait for a launch that is on its way
    cache_wait: float = CACHE_WAIT_SECONDS  # how long a step may wait for room in a cache; 0: never
    roles: dict[str, RoleSpec] = msgspec.field(default_factory=dict)  # the groups that the controller keeps running
    rollout: RolloutPolicy = msgspec.field(default_factory=RolloutPolicy)
    restarted_at: str = ""  # set by `infctl rollout restart`; `apply` keeps it
    kv_store: KvStore | None = None
    change_note: ChangeNote | None = None

    @property
    def may_sleep(self) -> bool:
        return may_sleep(role.autoscale for role in self.roles.values())


class Voice(msgspec.Struct, frozen=True, kw_only=True):
    """A group's latest canary output. It first gave that `at` a time, in a launch that had `started_at` another."""

    group: str
    output_ids: list[int]
    at: str = ""
    started_at: str = ""


class KnownAnswer(Record, frozen=True, kw_only=True):
    """`pools/<p>/answer`: the expected canary output for one model revision and prompt.

    `output_ids` is provisional until two groups or the operator confirm it. `voices` agree with it, `refused` do not.
    The record describes the most recently changed revision; `revisions` holds that and earlier ones, newest first.
    """

    revision: str
    input_ids: list[int]
    output_ids: list[int]
    confirmed: bool = False
    by_operator: bool = False
    voices: list[Voice] = msgspec.field(default_factory=list)
    refused: list[Voice] = msgspec.field(default_factory=list)
    recorded_by: str = ""
    recorded_at: str = ""
    revisions: list[KnownAnswer] = msgspec.field(default_factory=list)


class ModelCommit(Record, frozen=True, kw_only=True):
    """`pools/<p>/commits/<repo@ref>`, written once: the commit that a Hugging Face branch or tag means in this pool."""

    repo: str
    ref: str
    commit: str
    by: str = ""
    at: str = ""


class FeatureUse(Record, frozen=True, kw_only=True):
    """`pools/<p>/features/<feature>`: when clients last used a sampling feature, to within an hour."""

    feature: str
    at_ms: float


class Restart(msgspec.Struct, frozen=True, kw_only=True):
    first_delay: float = 2.0
    max_delay: float = 60.0
    attempts: int = 5
    interval: float = 600.0
    load_deadline: float = 900.0
    canary_deadline: float = 60.0
    retry_failed: bool = True

    @property
    def longest_load(self) -> float:
        """`load_deadline` begins again whenever a load advances, up to this many seconds in all."""
        return LONGEST_LOAD * self.load_deadline


class Drain(msgspec.Struct, frozen=True, kw_only=True):
    """Seconds from the start of a drain: hand-over at `hand_over`, SIGTERM at `sigterm`, SIGKILL at `deadline`.

    `kill_grace` is the time between the two signals, also for a stop without a drain.
    """

    hand_over: float = 120.0
    deadline: float = 900.0
    kill_grace: float = 30.0

    @property
    def sigterm(self) -> float:
        return self.deadline - self.kill_grace


class Health(msgspec.Struct, frozen=True, kw_only=True):
    """`hang`: how long a stall alone may last before the launch is ended. `warmup`: whether the code paths that
    compile on first use run before the endpoint is published."""

    hang: float = 300.0
    warmup: bool = True


class Host(msgspec.Struct, frozen=True, kw_only=True):
    """One host of a group, with its GPUs by UUID or index in rank order; empty if not pinned."""

    node: str
    gpus: list[str] = msgspec.field(default_factory=list)


class GroupSpec(Record, frozen=True, kw_only=True):
    """`groups/<g>/spec`: one worker group. `engine` is "sglang" or "sim"; `python` the interpreter that has it.

    `node` is the owner, the host of node-rank 0. `hosts` is empty for one host whose GPUs are not named.
    """

    name: str
    pool: str
    node: str
    hosts: list[Host] = msgspec.field(default_factory=list)
    role: str = "unified"
    engine: str = "sglang"
    python: str | None = ""  # None with an image
    image: ImageSpec | None = None
    model_path: str
    tokenizer: str = ""
    revision: str = ""
    tp: int = 1
    pp: int = 1
    dp: int = 1
    ep: int = 1
    max_running: int  # 0: SGLang chooses
    max_queued: int
    context_length: int = 0
    deterministic: bool = False
    engine_plugin: bool = True
    standby: bool = False
    warmup_served: bool = False  # not in `health`, where a new field would change the hash of stored specs
    port: int = 0
    engine_args: list[str] = msgspec.field(default_factory=list)
    env: dict[str, str] = msgspec.field(default_factory=dict)
    restart: Restart = msgspec.field(default_factory=Restart)
    drain: Drain = msgspec.field(default_factory=Drain)
    health: Health = msgspec.field(default_factory=Health)
    created_at: str = ""  # when it was first applied; "" if 0.1.0 did that
    template_hash: str = ""  # of the pool's templates, if the controller made this group

    @property
    def ranks(self) -> int:
        """Scheduler processes of the whole group, one for each GPU. Expert parallelism adds none."""
        return self.tp * self.pp * self.dp

    @property
    def ranks_per_host(self) -> int:
        return self.ranks // len(self.placement)

    @property
    def placement(self) -> tuple[Host, ...]:
        """Every host, the owner first."""
        return tuple(self.hosts) or (Host(node=self.node),)


class RoleSpec(msgspec.Struct, frozen=True, kw_only=True):
    """The replicas of one role of a pool. `template` has an empty name, pool and node, and no hosts."""

    replicas: int
    template: GroupSpec
    spares: int = 0
    placement: Placement = msgspec.field(default_factory=Placement)
    autoscale: Autoscale | None = None


class Generation(Record, frozen=True, kw_only=True):
    """`groups/<g>/generation`: the highest generation so far and its launch. Never deleted (R1).

    `owner` wrote it: the launch's node, or `@infctl`. `fenced`: an operator raised it, so older endpoints get no new
    requests until the launch registers again; running streams continue.
    """

    generation: int
    launch: str
    owner: str = ""
    at: str = ""
    fenced: bool = False
    created_at: str = ""  # of the group whose launches `restarts` counts
    restarts: int = 0
    external_restarts: int = 0  # those of them that followed an external cause


class LaunchRecord(Record, frozen=True, kw_only=True):
    """`groups/<g>/launches/<launch>`."""

    launch: str
    group: str
    node: str
    tp: int = 1
    started_at: str = ""
    ended_at: str = ""
    ended_by: str = ""
    ended_why: str = ""
    is_external: bool = False  # its end says nothing about its template or its requests


class LaunchPlan(Record, frozen=True, kw_only=True):
    """`groups/<g>/launches/<launch>/plan`, durable until the launch is replaced: what every host of it starts.

    `leader` is the IP address of node-rank 0, whose engine answers at `url`; its ranks meet at `rendezvous` there.
    """

    launch: str
    group: str
    owner: str
    spec: GroupSpec
    served_model: str
    revision: str
    leader: str
    rendezvous: int
    url: str
    at: str = ""
    content: str = ""  # the content revision or label; `revision` is the weight version that engines are started with
    commit: str = ""  # where the model is a Hugging Face id
    kv_events: bool = False  # the engine publishes KV events to the owner
    engine_plugin: bool = False  # all ranks load it, or they would disagree about a replay
    kv_store: KvStore | None = None  # all ranks use it, or none
    cache_args: list[str] = msgspec.field(default_factory=list)  # ranks whose caches differ would hang
    kv_slices: bool = False  # only 0.5.0 reads it, and would start its ranks with another page size without it


class RankPart(Record, frozen=True, kw_only=True):
    """`groups/<g>/ranks/<launch>/<node>`, leased by that host: its status in a multi-host launch.

    `state` is waiting, loading, loaded or stuck; `ranks` of `wanted` are running. `doubt` describes a suspected GPU
    fault and `finding` is its id; with `drain`, the launch should stop once its streams finish.
    """

    launch: str
    group: str
    node: str
    node_rank: int
    state: str
    pid: int = 0
    ranks: int = 0
    wanted: int = 0
    message: str = ""
    doubt: str = ""
    finding: str = ""
    drain: bool = False
    advanced_at: str = ""  # when the load last advanced on this host
    at: str = ""


class Condition(msgspec.Struct, frozen=True, kw_only=True):
    """One health condition of a group, unchanged since `since`. `status` is "True", "False" or "Unknown"."""

    type: str
    status: str
    reason: str = ""
    message: str = ""
    since: str = ""


class StandbyStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A group's standby launch. `phase` is pending, starting, waiting, ending, failed or blocked."""

    phase: str
    launch: str = ""
    pid: int = 0
    message: str = ""


class GroupStatus(Record, frozen=True, kw_only=True):
    """`groups/<g>/status`: the owner's latest report. `hint` tells the operator what to do."""

    group: str
    node: str
    phase: str
    generation: int = 0
    launch: str = ""
    pid: int = 0
    processes: int = 0
    restarts: int = 0
    failed_starts: int = 0  # the latest ones in a row that ended with `start_error`: an exception, or else a cause
    start_error: str = ""
    reason: str = ""
    message: str = ""
    hint: str = ""
    conditions: list[Condition] = msgspec.field(default_factory=list)
    spec_revision: int = 0
    launch_hash: str = ""  # of the spec that the launch was started with; "": unknown, or no launch
    kill_at: str = ""  # when a stalled launch will be ended; "" if it is not stalled
    retry_at: str = ""  # when a failed group is tried again; "" if it is not
    is_retry_promising: bool = False  # its last launch became ready, and nothing holds up that try
    kv_use: str = ""  # a `KvUse`; "": unknown, or the launch has no KV store
    kv_store_tokens: int = 0  # how many fit into that store; 0: unknown
    standby: StandbyStatus | None = None
    start_seconds: dict[str, float] = msgspec.field(default_factory=dict)  # of each finished stage of the launch
    updated_at: str = ""


class PromptAffixes(msgspec.Struct, frozen=True):
    """The token ids that an engine puts around a text prompt, such as BOS."""

    prefix: tuple[int, ...] = ()
    suffix: tuple[int, ...] = ()


class HttpOptions(msgspec.Struct, frozen=True, omit_defaults=True):
    """Flags of SGLang's HTTP layer that gateways apply. `labels` are the custom labels allowed in its metrics."""

    include_usage: bool = False
    return_input_ids: bool = False
    return_output_ids: bool = False
    logit_processors: bool = False
    preferred_sampling: dict[str, Any] = {}
    labels: list[str] = []
    labels_header: str = "x-custom-labels"


class EndpointRecord(Record, frozen=True, kw_only=True):
    """`endpoints/<g>`, leased and written by the owner only. `read_api` is the URL of its daemon's read-only API.

    `adapters` are the names of the LoRA adapters that the engine was started with. `context_length` is the most tokens,
    prompt and output together, that the running engine accepts for one request.
    """

    group: str
    pool: str
    node: str
    generation: int
    launch: str
    url: str
    model: str
    revision: str
    tokenizer: str
    tokenizer_digest: str
    context_length: int
    vocab_size: int
    eos_ids: list[int] = msgspec.field(default_factory=list)
    prompt_affixes: PromptAffixes | None = None  # None: not known, so those of tokenizer.json apply
    sampling_defaults: dict[str, float] = msgspec.field(default_factory=dict)
    max_running: int
    max_queued: int
    kv_tokens: int = 0  # the size of each replica's KV cache; 0: unknown
    cache_tokens: int = 0  # what each can keep with its host tier; 0: unknown, or shared storage has more
    role: str = "unified"
    bootstrap_port: int = 0  # of a prefill worker, at the host of `url`: where decode workers find it, new per launch
    state: str = "ready"
    deterministic: bool = False
    adapters: list[str] = msgspec.field(default_factory=list)
    engine_version: str = ""
    # SGLang's parser names for this model; "": reasoning and tool calls are plain text
    reasoning_parser: str = ""
    tool_call_parser: str = ""
    read_api: str = ""
    published_at: str = ""
    # during a drain: since when gateways should migrate running streams; "": not yet
    hand_over_at: str = ""
    conversation_seconds: float = 0.0  # during a drain: how long its warm conversations may go on while they are moved
    hang_seconds: float = 300.0  # `spec.health.hangSeconds` of the launch
    # sent with every request, so that KV in shared storage belongs to one model identity; "": no shared storage
    cache_salt: str = ""
    # the revision under which 0.1.0 stored streams and exports for the same files
    legacy_revision: str = ""
    rank_stopped: bool = False  # a signal has stopped a rank, so the engine is not working on any request
    replicas: int = 1  # data-parallel ones, each with its own prefix cache
    attention_ranks: int = 1  # likewise, within each replica
    kv_feed: bool = False  # `read_api` serves the launch's block hashes
    incremental_output: bool = False  # the group's spec has --incremental-streaming-output, which gateways apply
    http_options: HttpOptions = HttpOptions()
    auto_truncate: bool = False  # the same for --allow-auto-truncate
    # what the launch's plugin was proved to serve (frames, chat) and to restore in a replay (grammar, penalties,
    # stop_regex, thinking_budget, seed)
    capabilities: list[str] = msgspec.field(default_factory=list)
    plugin_problem: str = ""  # why capabilities are missing
    template_hash: str = ""  # the launch's; prefill and decode groups pair only if theirs are equal
    kv_identity: str = ""  # launches with the same one share blocks in the pool's KV store; "": it uses none
    kv_in_memory: bool = False  # that store is in its host's memory, so other hosts cannot read it
    cuts_slices: bool = False  # its plugin ends a slice where the caches end
    has_recurrent_state: bool = False  # it can continue a prefix only where it has kept the state
    silent_steps: int = 0  # decode steps between two frames of a stream, because of `--stream-interval`
    prefix_cache: bool = True  # False: the engine says that it keeps no prefix
    routes: list[str] = msgspec.field(default_factory=list)  # that gateways may relay, such as "POST /v1/score"

    @property
    def total_cache_tokens(self) -> int:
        return self.cache_tokens * max(1, self.replicas * self.attention_ranks)


class Secret(Record, frozen=True, kw_only=True):
    """`secrets/<g>`: the keys of one launch's engine."""

    launch: str
    api_key: str
    admin_key: str = ""  # for its admin routes; "": `api_key` opens those too


class FaultNotice(Record, frozen=True, kw_only=True):
    """`faults/<g>/<launch>`: the launch has ended, and its streams migrate at once. `at_ms` is epoch milliseconds.

    `caused_by` is the fault id of a root cause that was found after the notice was written.
    """

    fault_id: str
    group: str
    launch: str
    generation: int
    reason: str
    evidence: str = ""
    by: str = ""
    at: str = ""
    at_ms: float = 0.0
    caused_by: str = ""
    precedence: int = 0  # a `causes.Precedence`: of several hosts, the highest saw the first exit
    xid: int | None = None  # the one that ended the launch, if the reason is `xid`


class Suspicion(Record, frozen=True, kw_only=True):
    """`suspicions/<g>/<launch>/<gw>`: what a gateway saw on the data path."""

    group: str
    launch: str
    gateway: str
    kind: str
    why: str = ""
    at: str = ""


class StreamRecord(Record, frozen=True, kw_only=True):
    """`streams/<id>`: written at admission, at each change of epoch and at the end.

    `chain` is [(term, upto)]: tokens up to `upto` were committed in `term` or earlier. `incarnation` is the owner's, as
    in `rid`. `owner_peer` is its peer address, and `owner_loopback` identifies the network namespace if that is a
    loopback address. `parent` is the request of which this stream is one choice, or "". `prefill` is the prefill launch
    until the KV transfer is done.
    """

    stream: str
    owner: str
    term: int
    attempt: int
    state: str
    model: str = ""
    contract: str = ""
    contract_reason: str = ""
    rid: str = ""
    group: str = ""
    launch: str = ""
    prefill: str = ""
    revision: str = ""
    tokenizer_digest: str = ""
    engine_version: str = ""
    prompt_tokens: int = 0
    max_tokens: int = 0
    committed: int = 0
    migrations: int = 0
    replayed_tokens: int = 0
    cached_tokens: int = 0
    routing: RoutingChoice | None = None  # of its last attempt
    transfer: TransferRecord | None = None  # of its last attempt, if that ran on a pair
    preparation: PreparationRecord | None = None  # as of its start
    finish_reason: str = ""
    matched: str | int | None = None
    error: str = ""
    detached: bool = False
    owner_url: str = ""
    principal: str = ""
    incarnation: int = 0
    owner_peer: str = ""
    owner_loopback: str = ""
    journal: str = "off"
    priority: str = "standard"
    parent: str = ""
    chain: list[tuple[int, int]] = msgspec.field(default_factory=list)
    started_at: str = ""
    updated_at: str = ""
    deadline_at: str = ""
    # if set, the stream has no deadline and may go this many seconds without a token
    no_progress: float = 0.0
    capabilities: list[str] = msgspec.field(default_factory=list)  # that a worker needs to continue it
    regenerated_from: int | None = None  # the earliest position of a takeover from Valkey, which may have lost tokens

    @property
    def deadline(self) -> str:
        """When the stream is cut, or "" if it has no deadline."""
        return "" if self.no_progress else self.deadline_at


class EventRecord(Record, frozen=True, kw_only=True):
    """`events/<id>`: what happened, to whom, why and by whom. `subject` is an address such as `group/a`."""

    at: str
    kind: str
    subject: str
    actor: str
    reason: str = ""
    fault_id: str = ""
    message: str = ""
    fields: dict[str, Any] = msgspec.field(default_factory=dict)
