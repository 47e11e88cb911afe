"""Types of the documents that `-o json|yaml` prints; `view/schemas` is generated from them.

Invariant: keys are camelCase, durations are seconds with the unit in the name, and times are RFC 3339 UTC. Every field
is always present, null if unknown. Fields are never removed.
"""

from typing import Any, Literal

from infctl.view.kinds import Kind
from infctl.view.models.base import View
from infctl.view.models.gpu import FindingView, GpuStatusView, NodeGpuView
from infctl.view.models.specs import GroupSpecView, PoolSpecView


class FaultView(View, frozen=True, kw_only=True):
    """A notice that a launch has ended; retained for a few minutes."""

    reason: str
    launch: str
    at: str


class ConditionView(View, frozen=True, kw_only=True):
    """A health condition. `status` is the string True, False or Unknown, unchanged since `since`."""

    type: str
    status: str
    reason: str | None
    message: str | None
    since: str | None


class HostPartView(View, frozen=True, kw_only=True):
    """One host of a multi-host launch. `state` is loading, loaded or stuck, or null if the host has not started its
    ranks or its daemon's lease has expired (`heard` is false). `ranks` of `wantedRanks` were seen; `since` is the time
    of the report.
    """

    node: str
    node_rank: int
    heard: bool
    state: str | None
    message: str | None
    ranks: int | None
    wanted_ranks: int
    pid: int | None
    gpus: list[str]
    since: str | None


type ApiVersion = Literal["infctl/v1"]
API_VERSION: ApiVersion = "infctl/v1"


def as_list(kind: str, items: list[dict[str, Any]], revision: int | None = None) -> dict[str, Any]:
    """Wrap items in a list document, even a single one, so scripts see one shape. `kind` is "" for mixed kinds."""
    return {"apiVersion": API_VERSION, "kind": f"{kind}List", "metadata": {"revision": revision}, "items": items}


class Metadata(View, frozen=True, kw_only=True):
    """`createdAt` is null if unknown."""

    name: str
    created_at: str | None


class ListMetadata(View, frozen=True, kw_only=True):
    """`revision` is the etcd revision at which all items were read, or null if unknown."""

    revision: int | None


class NodeSpecView(View, frozen=True, kw_only=True):
    """The node settings that operators control."""

    cordoned: bool
    reason: str
    actor: str


class NodeStatusView(View, frozen=True, kw_only=True):
    """`phase` is Ready, Cordoned, Draining, Drained or NotResponding (the daemon's lease expired; its groups may still
    run). `gpuFindings` are node-wide findings; `gpuDriver` is the driver version.
    """

    phase: str
    reason: str | None
    address: str | None
    boot_id: str | None
    version: str | None
    labels: dict[str, str]
    cpus: int | None
    memory_bytes: int | None
    groups: list[str]
    conditions: list[dict[str, Any]] | None
    gpus: list[NodeGpuView]
    gpu_driver: str | None
    gpu_findings: list[FindingView]
    updated_at: str | None


class NodeView(View, frozen=True, kw_only=True, tag_field="kind", tag="Node"):
    """A host with a node daemon."""

    api_version: ApiVersion
    metadata: Metadata
    spec: NodeSpecView
    status: NodeStatusView


class GpuView(View, frozen=True, kw_only=True, tag_field="kind", tag="Gpu"):
    """A GPU, as last reported by its node's daemon."""

    api_version: ApiVersion
    metadata: Metadata
    spec: None
    status: GpuStatusView


class RoleStatusView(View, frozen=True, kw_only=True):
    """The controller's groups of one role. `desired` is the replica count after autoscaling, without spares.

    `updated` groups have the target template. `unplaced` groups fit nowhere; `whyUnplaced` gives the reason by node.
    """

    desired: int
    groups: int
    ready: int
    updated: int
    spares: list[str]
    unplaced: int
    why_unplaced: dict[str, str]


class RolloutStateView(View, frozen=True, kw_only=True):
    """`state` is complete, progressing, awaiting-promotion, paused, reverting, reverted or failed, or pending until the
    controller first reports. `observedSpec`: it has seen the pool's latest spec. `target` is the template hash that
    groups converge to, and `stable` the last one that completed. `evidence` is what the last rollout was judged by.
    `onlyReplicas`: it is progressing only because groups restart, move, or are added or removed.
    """

    state: str
    message: str | None
    hint: str | None
    observed_spec: bool
    only_replicas: bool
    target: str | None
    stable: str | None
    evidence: str | None
    updated_at: str | None


class PoolStatusView(View, frozen=True, kw_only=True):
    """`phase`: Ready, Degraded (some ready, fewer than minReady), NotReady, Sleeping or Waking.

    `revisions` are those served now. Groups that fail their requests do not count towards the phase.
    `outdated` counts the groups that run an older spec. Without a template, `roles` is empty and `rollout` null.
    """

    phase: str
    groups: int
    ready: int
    revisions: list[str]
    outdated: int
    roles: dict[str, RoleStatusView]
    rollout: RolloutStateView | None


class PoolView(View, frozen=True, kw_only=True, tag_field="kind", tag="Pool"):
    """The groups that serve one model."""

    api_version: ApiVersion
    metadata: Metadata
    spec: PoolSpecView
    status: PoolStatusView


class StandbyView(View, frozen=True, kw_only=True):
    """A group's next launch. `phase` is pending, starting, waiting, ending, failed or blocked."""

    phase: str
    launch: str | None
    pid: int | None
    message: str | None


class GroupStatusView(View, frozen=True, kw_only=True):
    """The status last reported by the group's owner, the daemon of its node. `hint` suggests a fix.

    `ready`: its endpoint accepts new requests. `ownerHeard`: the owner's lease is alive; otherwise `phase` is stale.
    `observedSpec`: the owner has the latest spec. `hosts`: the hosts of a multi-host launch, owner first. `pid` and
    `processes` refer to the owner's host. `killAt`: when a stalled launch will be terminated.

    `outdated`: it is known to run an older spec or template. `managed`: the controller made it from its pool's
    template. `spare`: it gets requests only while too few other groups are ready. `slow`: a gateway reports it as a
    straggler.

    `startSeconds`: how long each finished stage of the launch's start took.
    """

    phase: str | None
    reason: str | None
    message: str | None
    hint: str | None
    ready: bool
    conditions: list[ConditionView] | None
    owner_heard: bool | None
    generation: int | None
    launch: str | None
    pid: int | None
    processes: int | None
    restarts: int | None
    hosts: list[HostPartView]
    url: str | None
    observed_spec: bool | None
    outdated: bool
    managed: bool
    spare: bool
    slow: bool
    last_fault: FaultView | None
    kill_at: str | None
    retry_at: str | None
    standby: StandbyView | None
    start_seconds: dict[str, float]
    updated_at: str | None


class GroupView(View, frozen=True, kw_only=True, tag_field="kind", tag="Group"):
    """One engine instance with all its ranks. `spec` is null for a deleted group whose records remain."""

    api_version: ApiVersion
    metadata: Metadata
    spec: GroupSpecView | None
    status: GroupStatusView


class EndpointStatusView(View, frozen=True, kw_only=True):
    """`phase` is Ready, Suspect (last resort), Unfit or Draining (no new requests). The highest generation wins."""

    phase: str
    pool: str
    node: str
    generation: int
    launch: str
    url: str
    model: str
    revision: str | None
    tokenizer_digest: str | None
    context_length: int
    vocab_size: int
    max_running: int
    max_queued: int
    deterministic: bool
    capabilities: list[str]


class EndpointView(View, frozen=True, kw_only=True, tag_field="kind", tag="Endpoint"):
    """A launch that accepts requests, published by the group's owner."""

    api_version: ApiVersion
    metadata: Metadata
    spec: None
    status: EndpointStatusView


class PreparationView(View, frozen=True, kw_only=True):
    """A move to `group` that is being prepared. `source` is the state of the worker that the stream leaves: healthy,
    stalled or lost. `prefilledTokens` of the context's `tokens` are there; null unless its gateway was asked.
    """

    group: str
    source: str
    why: str | None
    tokens: int
    prefilled_tokens: int | None


class StreamStatusView(View, frozen=True, kw_only=True):
    """`term` and `attempt` form the epoch. Token counts are as of the last record, which is written when the epoch
    changes. `client` is the name of the request's API key.
    """

    phase: str
    owner: str
    term: int
    attempt: int
    model: str | None
    client: str | None
    contract: str | None
    contract_reason: str | None
    group: str | None
    launch: str | None
    prompt_tokens: int
    committed_tokens: int
    migrations: int
    replayed_tokens: int
    preparation: PreparationView | None
    finish_reason: str | None
    error: str | None
    detached: bool
    deadline_at: str | None
    updated_at: str | None


class StreamView(View, frozen=True, kw_only=True, tag_field="kind", tag="Stream"):
    """One client request, across all the workers that served it."""

    api_version: ApiVersion
    metadata: Metadata
    spec: None
    status: StreamStatusView


class GatewayStatusView(View, frozen=True, kw_only=True):
    """`snapshotAgeSeconds` is the age of the gateway's routing table at its last report."""

    phase: str
    incarnation: str
    url: str
    peer: str | None
    admin: str | None
    version: str | None
    streams: int
    queued: int
    snapshot_revision: int | None
    snapshot_age_seconds: float
    updated_at: str | None


class GatewayView(View, frozen=True, kw_only=True, tag_field="kind", tag="Gateway"):
    """A frontend process."""

    api_version: ApiVersion
    metadata: Metadata
    spec: None
    status: GatewayStatusView


class EventStatusView(View, frozen=True, kw_only=True):
    """`subject` and `actor` are addresses such as `group/a`. Keys inside `fields` are snake_case."""

    type: str
    subject: str
    actor: str
    reason: str | None
    fault_id: str | None
    message: str | None
    fields: dict[str, Any]


class EventView(View, frozen=True, kw_only=True, tag_field="kind", tag="Event"):
    """A cluster event. etcd keeps it for a few minutes, and the gateways' history for 30 days."""

    api_version: ApiVersion
    metadata: Metadata
    spec: None
    status: EventStatusView


class VerdictStatusView(View, frozen=True, kw_only=True):
    """`launches` have crashed. `model`, `client` and `stream` are a request's; `pool` and `limit` a load limit's."""

    type: Literal["Refused", "Isolated", "LoadLimit"]
    message: str
    hint: str
    launches: list[str]
    expires_at: str
    model: str | None
    client: str | None
    stream: str | None
    pool: str | None
    limit: int | None


class VerdictView(View, frozen=True, kw_only=True, tag_field="kind", tag="Verdict"):
    """What gateways do about crashes until it expires: refuse or isolate a request, or limit a pool's load."""

    api_version: ApiVersion
    metadata: Metadata
    spec: None
    status: VerdictStatusView


class ModelCopyView(View, frozen=True, kw_only=True):
    """`removable`: infctl has downloaded it. `message` says why a folder is missing or a download has failed."""

    node: str
    state: Literal["Complete", "Downloading", "Partial", "Missing"]
    size_bytes: int
    removable: bool
    message: str | None


class ModelStatusView(View, frozen=True, kw_only=True):
    """`source` is a Hugging Face id or a path. `pools` need it, if only for a kept revision."""

    source: str
    commit: str | None
    size_bytes: int | None
    pools: list[str]
    copies: list[ModelCopyView]


class ModelView(View, frozen=True, kw_only=True, tag_field="kind", tag="Model"):
    """Weights on the nodes' disks: a commit from Hugging Face, or a folder that a pool's template names."""

    api_version: ApiVersion
    metadata: Metadata
    spec: None
    status: ModelStatusView


type AnyView = (
    NodeView
    | GpuView
    | PoolView
    | GroupView
    | EndpointView
    | StreamView
    | GatewayView
    | EventView
    | VerdictView
    | ModelView
)


class VersionView(View, frozen=True, kw_only=True, tag_field="kind", tag="Version"):
    """`infctl version -o json`."""

    api_version: ApiVersion
    version: str
    python: str
    platform: str


class ChangeView(View, frozen=True, kw_only=True):
    """A changed field; null means absent. `takesEffect` is now, next-launch or moves-the-group."""

    field: str
    before: Any
    after: Any
    takes_effect: str


class DiffView(View, frozen=True, kw_only=True, tag_field="kind", tag="Diff"):
    """What applying a document would do. `outcome`: created, configured or unchanged."""

    api_version: ApiVersion
    address: str
    outcome: str
    changes: list[ChangeView]


class EtcdTlsView(View, frozen=True, kw_only=True):
    """Paths of PEM files, never their contents; null if not set."""

    ca: str | None
    cert: str | None
    key: str | None
    server_name: str | None


class ContextSpecView(View, frozen=True, kw_only=True):
    """Connection settings of a cluster. `etcdTls` and `readTokenFile` are null if not set."""

    endpoints: list[str]
    cluster: str
    etcd_tls: EtcdTlsView | None
    read_token_file: str | None
    protected: bool


class ContextStatusView(View, frozen=True, kw_only=True):
    """`current`: selected in the contexts file. Flags and environment variables can override it."""

    current: bool


class ContextView(View, frozen=True, kw_only=True, tag_field="kind", tag="Context"):
    """A named cluster in the contexts file."""

    api_version: ApiVersion
    metadata: Metadata
    spec: ContextSpecView
    status: ContextStatusView


class EffectiveView(View, frozen=True, kw_only=True):
    """The cluster that a command would connect to now; `origin` names the setting that selects it."""

    endpoints: list[str]
    cluster: str
    origin: str
    etcd_tls: EtcdTlsView | None
    read_token_file: str | None
    protected: bool


class ConfigView(View, frozen=True, kw_only=True, tag_field="kind", tag="Config"):
    """`infctl config view -o json`. `effective` is null if no cluster is selected."""

    api_version: ApiVersion
    path: str
    current_context: str | None
    contexts: list[ContextView]
    effective: EffectiveView | None


OF_KIND: dict[Kind, type[AnyView]] = {
    Kind.NODE: NodeView,
    Kind.GPU: GpuView,
    Kind.POOL: PoolView,
    Kind.GROUP: GroupView,
    Kind.ENDPOINT: EndpointView,
    Kind.STREAM: StreamView,
    Kind.GATEWAY: GatewayView,
    Kind.EVENT: EventView,
    Kind.VERDICT: VerdictView,
    Kind.MODEL: ModelView,
}
