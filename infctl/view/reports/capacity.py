"""`infctl plan`: predicts the effect of losing groups on running streams, using `domain.routing.moves.capacity`.

Token counts are the gateways' last report, divided evenly where only a sum is known. A group with no measured prefill
rate or KV cache size is assumed to match the slowest and smallest in its pool. Cached prefixes are those that a
stream's gateway knew of when it routed the stream.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from infctl.domain.errors import NotFound
from infctl.domain.model import Role
from infctl.domain.routing.moves.capacity import FailoverEstimate, LostStream, Survivor, absorb
from infctl.store.records.cluster import StreamRecord
from infctl.store.records.gateways import LaunchLoad
from infctl.view.describe.context import TERMINAL
from infctl.view.documents.build import Doc
from infctl.view.documents.columns import Column
from infctl.view.models.base import View, as_document
from infctl.view.models.resources import API_VERSION, ApiVersion, Metadata
from infctl.view.state.contexts import measure_contexts
from infctl.view.state.kv_use import list_readers
from infctl.view.state.labels import nodes_with
from infctl.view.state.nodes import list_groups_by_node
from infctl.view.state.snapshot import Snapshot
from infctl.view.streams.migration import migration_options

WITHIN = 10.0  # seconds of pause that a person reading an answer still sits out


class ShareView(View, frozen=True, kw_only=True):
    """The load one surviving group would take over. `seconds` is null if its prefill rate was never measured."""

    group: str
    streams: int
    tokens: int
    seconds: float | None


class LossStatusView(View, frozen=True, kw_only=True):
    """`survives` is true if every replayable stream migrates within `withinSeconds` and every model is still served,
    and null if a prefill rate is unknown; `why` gives the reason.

    `bound` counts streams that cannot be replayed and `left` those that lack capacity, both keyed by reason.
    `liveContextRatio` is the tokens of live conversations over those that the remaining caches can keep, for the worst
    model. Above 1 the loss is not survived, because steps would wait for their turn.
    """

    groups: list[str]
    survives: bool | None
    why: str | None
    streams: int
    moving: int
    tokens: int
    seconds: float | None
    within_seconds: float
    bound: dict[str, int]
    left: dict[str, int]
    shares: list[ShareView]
    live_context_ratio: float | None


class LossView(View, frozen=True, kw_only=True, tag_field="kind", tag="Loss"):
    """`infctl plan`: the predicted effect of losing the named group, node or set of nodes now."""

    api_version: ApiVersion
    metadata: Metadata
    spec: None
    status: LossStatusView


@dataclass(frozen=True, slots=True)
class Loss:
    """A failure scenario: its name (`what`) and the groups it takes down."""

    what: str
    groups: frozenset[str]


def each_loss(snapshot: Snapshot, label: str = "") -> Iterator[Loss]:
    """Yield a scenario for each serving group, each node with several of them, and each value of `label`.

    Raises NotFound if no node has the label.
    """
    for group in sorted(snapshot.endpoints):
        yield Loss(f"group/{group}", frozenset((group,)))
    groups_by_node = list_groups_by_node(snapshot)
    for node in sorted(snapshot.node_leases):
        groups = frozenset(groups_by_node.get(node, ())) & snapshot.endpoints.keys()
        if len(groups) > 1:
            yield Loss(f"node/{node}", groups)
    values = sorted({value for status in snapshot.node_status.values() if (value := status.labels.get(label))})
    if label and not values:
        raise NotFound(f"no node has the label {label}", hint="infctl get nodes -o wide")
    for value in values:
        groups = frozenset(
            group for node in nodes_with(snapshot, {label: value}) for group in groups_by_node.get(node, ())
        )
        yield Loss(f"{label}={value}", groups & snapshot.endpoints.keys())


def plan(snapshot: Snapshot, losses: Iterable[Loss], within: float = WITHIN) -> list[Doc]:
    """Return one document per scenario, in order."""
    return [as_document(_plan_loss(snapshot, loss, within)) for loss in losses]


def _plan_loss(snapshot: Snapshot, loss: Loss, within: float) -> LossView:
    lost = {endpoint.launch for endpoint in snapshot.endpoints.values() if endpoint.group in loss.groups}
    running = [stream for stream in snapshot.streams.values() if stream.launch in lost and stream.state not in TERMINAL]
    estimate = absorb(_list_lost_streams(snapshot, running, loss.groups), _list_survivors(snapshot, loss.groups))
    survives, reason = _judge_survival(snapshot, loss.groups, estimate, within)
    context_ratio = _measure_contexts_after(snapshot, loss.groups)
    if survives is not False and context_ratio is not None and context_ratio > 1:
        survives = False
        reason = f"live contexts would need {context_ratio:.0%} of the remaining caches"
    status = LossStatusView(
        groups=sorted(loss.groups),
        survives=survives,
        why=reason or None,
        streams=len(running),
        moving=estimate.streams,
        tokens=estimate.tokens,
        seconds=round(estimate.seconds, 3) if estimate.seconds is not None else None,
        within_seconds=within,
        bound=estimate.bound,
        left=estimate.left,
        live_context_ratio=context_ratio,
        shares=[
            ShareView(group=share.group, streams=share.streams, tokens=share.tokens,
                      seconds=round(share.seconds, 3) if share.seconds is not None else None)
            for share in estimate.shares
        ],
    )  # fmt: skip
    return LossView(
        api_version=API_VERSION, metadata=Metadata(name=loss.what, created_at=None), spec=None, status=status
    )


def _measure_contexts_after(snapshot: Snapshot, lost: frozenset[str]) -> float | None:
    ratios = []
    for model in {endpoint.model for endpoint in snapshot.endpoints.values() if endpoint.group in lost}:
        endpoints = [endpoint for endpoint in snapshot.endpoints.values() if endpoint.model == model]
        use = measure_contexts(snapshot, endpoints)
        lost_use = measure_contexts(snapshot, (endpoint for endpoint in endpoints if endpoint.group in lost))
        use.cache_tokens -= lost_use.cache_tokens
        if use.ratio is not None and all(endpoint.cache_tokens for endpoint in endpoints):
            ratios.append(use.ratio)
    return max(ratios, default=None)


def _judge_survival(
    snapshot: Snapshot, lost: frozenset[str], estimate: FailoverEstimate, within: float
) -> tuple[bool | None, str]:
    served = Counter(
        endpoint.model
        for endpoint in snapshot.endpoints.values()
        if endpoint.state == "ready" and endpoint.role != Role.PREFILL
    )
    still_served = Counter(
        endpoint.model
        for endpoint in snapshot.endpoints.values()
        if endpoint.state == "ready" and endpoint.role != Role.PREFILL and endpoint.group not in lost
    )
    if unserved := sorted(served.keys() - still_served.keys()):
        return False, f"no other group serves {', '.join(unserved)}"
    if estimate.left:
        count = sum(estimate.left.values())
        return False, f"{count} stream{'' if count == 1 else 's'} would fail: {next(iter(estimate.left))}"
    if estimate.seconds is None:
        return None, "the prefill rate of the remaining groups has not been measured"
    if estimate.seconds > within:
        return False, f"recomputation would take {estimate.seconds:.1f} s; the limit is {within:g} s"
    return True, ""


def _list_lost_streams(snapshot: Snapshot, running: list[StreamRecord], lost: frozenset[str]) -> Iterator[LostStream]:
    stream_counts = Counter(stream.launch for stream in running)
    reported_tokens = {launch: sum(load.tokens for load in _loads_of(snapshot, launch)) for launch in stream_counts}
    groups = {endpoint.launch: endpoint.group for endpoint in snapshot.endpoints.values()}
    loading = {launch: list_readers(snapshot, groups[launch]) for launch in stream_counts}
    for options in migration_options(snapshot, running, fault=True):
        record = options.stream
        tokens = record.prompt_tokens + max(
            record.committed, reported_tokens[record.launch] // stream_counts[record.launch]
        )
        bound = options.stays if not options.groups and record.contract == "none" else ""
        elsewhere = record.routing.elsewhere if record.routing else {}
        cached = {groups[launch]: count for launch, count in elsewhere.items() if launch in groups}
        yield LostStream(record.stream, tokens, frozenset(options.groups) - lost, bound, cached, loading[record.launch])


def _list_survivors(snapshot: Snapshot, lost: frozenset[str]) -> Iterator[Survivor]:
    rates: dict[str, list[float]] = {}
    caches: dict[str, list[int]] = {}
    pool_loads: dict[str, list[LaunchLoad]] = {}
    used_tokens: Counter[str] = Counter()
    for record in snapshot.streams.values():
        if record.state not in TERMINAL:
            used_tokens[record.launch] += record.prompt_tokens
    for endpoint in snapshot.endpoints.values():
        for load in _loads_of(snapshot, endpoint.launch):
            used_tokens[endpoint.launch] += load.tokens
            pool_loads.setdefault(endpoint.pool, []).append(load)
            if load.prefill_tokens_per_s:
                rates.setdefault(endpoint.pool, []).append(load.prefill_tokens_per_s)
            if load.kv_tokens:
                caches.setdefault(endpoint.pool, []).append(load.kv_tokens)
    for endpoint in snapshot.endpoints.values():
        if endpoint.group in lost or endpoint.state != "ready" or endpoint.role == Role.PREFILL:
            continue
        loads = _loads_of(snapshot, endpoint.launch)
        rate = min((load.prefill_tokens_per_s for load in loads if load.prefill_tokens_per_s), default=None)
        cache = max((load.kv_tokens for load in loads), default=0) or min(caches.get(endpoint.pool, ()), default=0)
        of_pool = pool_loads.get(endpoint.pool, [])
        curve = max(of_pool, key=lambda load: load.depth_cost, default=LaunchLoad())
        if curve.depth_cost:
            rate = 1 / curve.first_token_cost
        yield Survivor(
            endpoint.group,
            places=max(0, endpoint.max_running - sum(load.streams + load.preparing for load in loads)),
            room=max(0, cache - used_tokens[endpoint.launch]) if cache else None,
            rate=rate or min(rates.get(endpoint.pool, ()), default=None),
            depth_cost=curve.depth_cost,
            load_rate=min((load.load_tokens_per_s for load in of_pool if load.load_tokens_per_s), default=0.0),
        )


def _loads_of(snapshot: Snapshot, launch: str) -> list[LaunchLoad]:
    return [load for gateway in snapshot.gateways.values() if (load := gateway.launches.get(launch)) is not None]


def _format_seconds(document: Doc) -> str:
    value = document["status"]["seconds"]
    return "-" if value is None else f"{value:.1f}s"


def _format_contexts(document: Doc) -> str:
    ratio = document["status"]["liveContextRatio"]
    return "-" if ratio is None else f"{ratio:.0%}"


def _format_survival(document: Doc) -> str:
    return {True: "yes", False: "NO", None: "unknown"}[document["status"]["survives"]]


COLUMNS = (
    Column("LOSS OF", lambda d, _: str(d["metadata"]["name"])),
    Column("SURVIVES", lambda d, _: _format_survival(d)),
    Column("STREAMS", lambda d, _: str(d["status"]["streams"]), right=True),
    Column("MIGRATE", lambda d, _: str(d["status"]["moving"]), right=True),
    Column("RECOMPUTE", lambda d, _: str(d["status"]["tokens"]), right=True),
    Column("TIME", lambda d, _: _format_seconds(d), right=True),
    Column("UNRECOVERABLE", lambda d, _: str(sum(d["status"]["bound"].values())), right=True),
    Column("CONTEXTS/KV", lambda d, _: _format_contexts(d), right=True),
    Column("REASON", lambda d, _: d["status"]["why"] or "-", flex=True),
)


def worst_first(documents: list[Doc]) -> list[Doc]:
    order = {False: 0, None: 1, True: 2}
    return sorted(documents, key=lambda d: (order[d["status"]["survives"]], -d["status"]["tokens"]))
