"""What the values under `store.keys` hold. Field names are the ones in etcd (snake_case); times are RFC 3339 UTC.

Durations are seconds unless the name ends in `_ms`. Adding a field with a default is compatible; anything else
raises `v`.
"""

from __future__ import annotations

from typing import Any

import msgspec

from infctl.store.codec import Record
from infctl.store.gpu_records import FindingRecord, GpuRecord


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
    content_revisions: bool = False  # False: a daemon that knows only legacy revisions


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
    updated_at: str = ""


class NodeSpec(Record, frozen=True, kw_only=True):
    """`nodes/<node>/spec`, durable, written by infctl."""

    cordoned: bool = False
    reason: str = ""
    actor: str = ""
    # the intent that drained it; its groups are held as long as this stands
    drain: str = ""


class PoolSpec(Record, frozen=True, kw_only=True):
    """`pools/<p>/spec`: `model` is the name clients ask for.

    `disruptions`: how many of its groups may be down on purpose at once. `recovery_tokens`: how many tokens may be
    prefilled again after faults at once (R8); 0: as many as its largest group holds. `canary_answer` is the
    operator's own word on the answer, of the revision `canary_revision` alone where that is not empty.
    """

    name: str
    model: str
    min_ready: int = 1
    disruptions: int = 1
    recovery_tokens: int = 0
    canary_prompt: str = "The quick brown fox jumps over"
    canary_tokens: int = 8
    canary_answer: list[int] = msgspec.field(default_factory=list)
    canary_revision: str = ""


class Voice(msgspec.Struct, frozen=True, kw_only=True):
    """What one group answered last."""

    group: str
    output_ids: list[int]
    at: str = ""


class KnownAnswer(Record, frozen=True, kw_only=True):
    """`pools/<p>/answer`: what the canary must give, for one model revision and prompt.

    `output_ids` is provisional until two groups or the operator have said it. `voices` gave it, `refused` gave others.
    The record is about the revision that changed last; `revisions` holds it and earlier ones, the newest first.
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


class Restart(msgspec.Struct, frozen=True, kw_only=True):
    first_delay: float = 2.0
    max_delay: float = 60.0
    attempts: int = 5
    interval: float = 600.0
    load_deadline: float = 900.0
    canary_deadline: float = 60.0


class Drain(msgspec.Struct, frozen=True, kw_only=True):
    """Instants of a drain from its start: hand over from `hand_over`, SIGTERM at `sigterm`, SIGKILL at `deadline`.

    `kill_grace` is the time between the two signals, also where a group is stopped without a drain.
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
    """One host's part of a group: its GPUs by UUID or by index, in the order of its ranks; none named: not pinned."""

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
    python: str = ""
    model_path: str
    tokenizer: str = ""
    revision: str = ""
    tp: int = 1
    pp: int = 1
    dp: int = 1
    ep: int = 1
    max_running: int
    max_queued: int
    context_length: int = 0
    deterministic: bool = False
    port: int = 0
    engine_args: list[str] = msgspec.field(default_factory=list)
    env: dict[str, str] = msgspec.field(default_factory=dict)
    restart: Restart = msgspec.field(default_factory=Restart)
    drain: Drain = msgspec.field(default_factory=Drain)
    health: Health = msgspec.field(default_factory=Health)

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


class Generation(Record, frozen=True, kw_only=True):
    """`groups/<g>/generation`: the highest generation ever and the launch it registers. Never deleted (R1).

    `owner` wrote it: the launch's node, or `@infctl`. `fenced`: an operator raised it, and no endpoint of an older
    generation gets new work until the launch is registered anew; the streams that it has go on.
    """

    generation: int
    launch: str
    owner: str = ""
    at: str = ""
    fenced: bool = False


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


class RankPart(Record, frozen=True, kw_only=True):
    """`groups/<g>/ranks/<launch>/<node>`, leased by that host: its part of a launch over several hosts.

    `state` is waiting, loading, loaded or stuck; `ranks` were seen of the `wanted` ones. `doubt`: what is held against
    a GPU of this host, `finding` the id of what was found; with `drain` the launch is to end when its streams have.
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
    at: str = ""


class Condition(msgspec.Struct, frozen=True, kw_only=True):
    """One answer about a group's health since `since`: `status` is True, False or Unknown, as text."""

    type: str
    status: str
    reason: str = ""
    message: str = ""
    since: str = ""


class GroupStatus(Record, frozen=True, kw_only=True):
    """`groups/<g>/status`: the owner's last word on its group. `hint`: what helps, or what makes it begin again."""

    group: str
    node: str
    phase: str
    generation: int = 0
    launch: str = ""
    pid: int = 0
    processes: int = 0
    restarts: int = 0
    reason: str = ""
    message: str = ""
    hint: str = ""
    conditions: list[Condition] = msgspec.field(default_factory=list)
    spec_revision: int = 0
    kill_at: str = ""  # when a stalled launch will be ended; "" if it is not stalled
    updated_at: str = ""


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
    sampling_defaults: dict[str, float] = msgspec.field(default_factory=dict)
    max_running: int
    max_queued: int
    role: str = "unified"
    bootstrap_port: int = 0  # of a prefill worker, at the host of `url`: where decode workers find it, new per launch
    state: str = "ready"
    deterministic: bool = False
    adapters: list[str] = msgspec.field(default_factory=list)
    engine_version: str = ""
    # SGLang's names of how this model writes thinking and calls of tools; "": they are plain text
    reasoning_parser: str = ""
    tool_call_parser: str = ""
    read_api: str = ""
    published_at: str = ""
    # while it drains: since when its gateways are to move running streams to other groups; "": they stay
    hand_over_at: str = ""
    hang_seconds: float = 300.0  # `spec.health.hangSeconds` of the launch
    # sent with every request, so that KV in shared storage belongs to one model identity; "": no shared storage
    cache_salt: str = ""
    # the revision that the first release computes for the same files; "": `revision` is that one
    legacy_revision: str = ""
    rank_stopped: bool = False  # a signal has stopped a rank, so the engine is not working on any request


class Secret(Record, frozen=True, kw_only=True):
    """`secrets/<g>`: the key of one launch's engine."""

    launch: str
    api_key: str


class FaultNotice(Record, frozen=True, kw_only=True):
    """`faults/<g>/<launch>`: this launch is over; its streams move at once. `at_ms` is epoch milliseconds.

    `caused_by`: the fault id of what explains it, where that became known after the notice was written.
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


class Suspicion(Record, frozen=True, kw_only=True):
    """`suspicions/<g>/<launch>/<gw>`: what a gateway saw on the data path."""

    group: str
    launch: str
    gateway: str
    kind: str
    why: str = ""
    at: str = ""


class LaunchLoad(msgspec.Struct, frozen=True, kw_only=True):
    """What a gateway has on one launch: running streams, their tokens so far, and since when the oldest runs.

    The times are of the last minute, null where nothing was heard: to the first token (its median, and what one in
    twenty exceeds) and between tokens. What the engine's own counters told: tokens a second that it prefills, and how
    many its KV cache holds (0: not told).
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


class GatewayRecord(Record, frozen=True, kw_only=True):
    """`gateways/<gw>`, leased; refreshed every 2 s."""

    gateway: str
    incarnation: str
    url: str
    peer: str = ""
    version: str = ""
    streams: int = 0
    queued: int = 0
    snapshot_revision: int = 0
    snapshot_age_ms: float = 0.0
    # every change of an endpoint up to this revision is in the gateway's routing table
    endpoints_revision: int = 0
    launches: dict[str, LaunchLoad] = msgspec.field(default_factory=dict)
    # by launch: of each stream on trial there, now or when it ended, how many engines ended under it (R8)
    trials: dict[str, list[int]] = msgspec.field(default_factory=dict)
    started_at: str = ""
    updated_at: str = ""
    stats: dict[str, Any] = msgspec.field(default_factory=dict)


class StreamRecord(Record, frozen=True, kw_only=True):
    """`streams/<id>`: written at admission, at each change of epoch and at the end.

    `chain` is [(term, upto)]: the tokens up to number `upto` were committed in `term` or before. `incarnation` is the
    owner's, as it stands in `rid`; `owner_peer` where other gateways reach it, and `owner_loopback` which loopback that
    is, if it is one. `parent` is the client's request, of which this stream is one answer ("": itself). `prefill` is
    the launch that computes the prompt for `launch`, until its cache has arrived there.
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
    # engines that ended for no known reason while they ran it, and what it had said on the last of them (R8)
    ends: int = 0
    said: int = 0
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
