"""`infctl plan`: predicts the effect of losing groups on running streams, using `domain.routing.capacity`.

Token counts are the gateways' last report, divided evenly where only a sum is known. A group with no measured prefill
rate or KV cache size is assumed to match the slowest and smallest in its pool. Cached prefixes are those that a
stream's gateway knew of when it routed the stream.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from infctl.domain.errors import NotFound
from infctl.domain.model import Role
from infctl.domain.routing.capacity import FailoverEstimate, LostStream, Survivor, absorb
from infctl.store.gateway_records import LaunchLoad
from infctl.store.records import StreamRecord
from infctl.view.describe.context import TERMINAL
from infctl.view.documents.build import Doc, as_document
from infctl.view.documents.columns import Column
from infctl.view.models.base import View
from infctl.view.models.resources import API_VERSION, ApiVersion, Metadata
from infctl.view.state.drains import placed
from infctl.view.state.labels import nodes_with
from infctl.view.state.snapshot import Snapshot
from infctl.view.streams.migration import seats

WITHIN = 10.0  # seconds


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


def each_loss(s: Snapshot, label: str = "") -> Iterator[Loss]:
    """Yield a scenario for each serving group, each node with several of them, and each value of `label`.

    Raises NotFound if no node has the label.
    """
    for group in sorted(s.endpoints):
        yield Loss(f"group/{group}", frozenset((group,)))
    on = placed(s)
    for node in sorted(s.node_leases):
        groups = frozenset(on.get(node, ())) & s.endpoints.keys()
        if len(groups) > 1:
            yield Loss(f"node/{node}", groups)
    values = sorted({value for status in s.node_status.values() if (value := status.labels.get(label))})
    if label and not values:
        raise NotFound(f"no node has the label {label}", hint="infctl get nodes -o wide")
    for value in values:
        groups = frozenset(group for node in nodes_with(s, {label: value}) for group in on.get(node, ()))
        yield Loss(f"{label}={value}", groups & s.endpoints.keys())


def plan(s: Snapshot, losses: Iterable[Loss], within: float = WITHIN) -> list[Doc]:
    """Return one document per scenario, in order."""
    return [as_document(_plan(s, loss, within)) for loss in losses]


def _plan(s: Snapshot, loss: Loss, within: float) -> LossView:
    lost = {e.launch for e in s.endpoints.values() if e.group in loss.groups}
    running = [r for r in s.streams.values() if r.launch in lost and r.state not in TERMINAL]
    after = absorb(_displaced(s, running, loss.groups), _survivors(s, loss.groups))
    survives, why = _verdict(s, loss.groups, after, within)
    status = LossStatusView(
        groups=sorted(loss.groups),
        survives=survives,
        why=why or None,
        streams=len(running),
        moving=after.streams,
        tokens=after.tokens,
        seconds=round(after.seconds, 3) if after.seconds is not None else None,
        within_seconds=within,
        bound=after.bound,
        left=after.left,
        shares=[
            ShareView(group=x.group, streams=x.streams, tokens=x.tokens,
                      seconds=round(x.seconds, 3) if x.seconds is not None else None)
            for x in after.shares
        ],
    )  # fmt: skip
    return LossView(
        api_version=API_VERSION, metadata=Metadata(name=loss.what, created_at=None), spec=None, status=status
    )


def _verdict(s: Snapshot, lost: frozenset[str], after: FailoverEstimate, within: float) -> tuple[bool | None, str]:
    served = Counter(e.model for e in s.endpoints.values() if e.state == "ready" and e.role != Role.PREFILL)
    without = Counter(
        e.model for e in s.endpoints.values() if e.state == "ready" and e.role != Role.PREFILL and e.group not in lost
    )
    if gone := sorted(served.keys() - without.keys()):
        return False, f"no other group serves {', '.join(gone)}"
    if after.left:
        count = sum(after.left.values())
        return False, f"{count} stream{'' if count == 1 else 's'} would fail: {next(iter(after.left))}"
    if after.seconds is None:
        return None, "the prefill rate of the remaining groups has not been measured"
    if after.seconds > within:
        return False, f"recomputation would take {after.seconds:.1f} s; the limit is {within:g} s"
    return True, ""


def _displaced(s: Snapshot, running: list[StreamRecord], lost: frozenset[str]) -> Iterator[LostStream]:
    on = Counter(r.launch for r in running)
    told = {launch: sum(load.tokens for load in _loads(s, launch)) for launch in on}
    groups = {e.launch: e.group for e in s.endpoints.values()}
    for seat in seats(s, running, fault=True):
        record = seat.stream
        tokens = record.prompt_tokens + max(record.committed, told[record.launch] // on[record.launch])
        bound = seat.stays if not seat.groups and record.contract == "none" else ""
        elsewhere = record.routing.elsewhere if record.routing else {}
        cached = {groups[launch]: count for launch, count in elsewhere.items() if launch in groups}
        yield LostStream(record.stream, tokens, frozenset(seat.groups) - lost, bound, cached)


def _survivors(s: Snapshot, lost: frozenset[str]) -> Iterator[Survivor]:
    rates: dict[str, list[float]] = {}
    caches: dict[str, list[int]] = {}
    held: Counter[str] = Counter()
    for record in s.streams.values():
        if record.state not in TERMINAL:
            held[record.launch] += record.prompt_tokens
    for one in s.endpoints.values():
        for load in _loads(s, one.launch):
            held[one.launch] += load.tokens
            rates.setdefault(one.pool, []).extend([load.prefill_tokens_per_s] if load.prefill_tokens_per_s else [])
            caches.setdefault(one.pool, []).extend([load.kv_tokens] if load.kv_tokens else [])
    for one in s.endpoints.values():
        if one.group in lost or one.state != "ready" or one.role == Role.PREFILL:
            continue
        own = _loads(s, one.launch)
        rate = min((x.prefill_tokens_per_s for x in own if x.prefill_tokens_per_s), default=None)
        cache = max((load.kv_tokens for load in own), default=0) or min(caches.get(one.pool, ()), default=0)
        yield Survivor(
            one.group,
            places=max(0, one.max_running - sum(load.streams for load in own)),
            room=max(0, cache - held[one.launch]) if cache else None,
            rate=rate or min(rates.get(one.pool, ()), default=None),
        )


def _loads(s: Snapshot, launch: str) -> list[LaunchLoad]:
    return [load for g in s.gateways.values() if (load := g.launches.get(launch)) is not None]


def _seconds(document: Doc) -> str:
    value = document["status"]["seconds"]
    return "-" if value is None else f"{value:.1f}s"


def _survives(document: Doc) -> str:
    return {True: "yes", False: "NO", None: "unknown"}[document["status"]["survives"]]


COLUMNS = (
    Column("LOSS OF", lambda d, _: str(d["metadata"]["name"])),
    Column("SURVIVES", lambda d, _: _survives(d)),
    Column("STREAMS", lambda d, _: str(d["status"]["streams"]), right=True),
    Column("MIGRATE", lambda d, _: str(d["status"]["moving"]), right=True),
    Column("RECOMPUTE", lambda d, _: str(d["status"]["tokens"]), right=True),
    Column("TIME", lambda d, _: _seconds(d), right=True),
    Column("UNRECOVERABLE", lambda d, _: str(sum(d["status"]["bound"].values())), right=True),
    Column("REASON", lambda d, _: d["status"]["why"] or "-", flex=True),
)


def worst_first(documents: list[Doc]) -> list[Doc]:
    order = {False: 0, None: 1, True: 2}
    return sorted(documents, key=lambda d: (order[d["status"]["survives"]], -d["status"]["tokens"]))
