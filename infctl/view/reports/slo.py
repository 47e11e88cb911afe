"""Documents and tables of `infctl slo`."""

from collections.abc import Sequence
from datetime import datetime

import msgspec

from infctl.domain.ids import is_launch_id
from infctl.domain.operations.slo import UNITS, Indicator, ObjectiveResult
from infctl.store.stamp import text_of
from infctl.view.documents.build import Doc
from infctl.view.documents.columns import Column
from infctl.view.explain.bystanders import BystandersView, bystander_views
from infctl.view.humanize import age, duration
from infctl.view.models.base import View, as_document
from infctl.view.models.resources import API_VERSION, ApiVersion, Metadata

MAX_FAULTS = 10  # faults in a table


class ObjectiveSpecView(View, frozen=True, kw_only=True):
    """The objective as set in the policy. `withinSeconds` is null if it has no time limit."""

    target: float
    within_seconds: float | None
    window_seconds: float


class SpentView(View, frozen=True, kw_only=True):
    """A fault that consumed error budget: `bad` units, or `share` of the budget. `fault` is a fault or launch id."""

    fault: str
    group: str | None
    cause: str | None
    at: str
    bad: int
    share: float


class ObjectiveStatusView(View, frozen=True, kw_only=True):
    """`good` is the measured share of `total` faults, streams or tokens (`unit`); null without faults. `burn` is the
    fraction of the error budget consumed. `kept` is null without data. There is no data before `since`, however long
    the window. `bystanders` are listed under requestRto only, and use no budget.
    """

    kept: bool | None
    good: float | None
    unit: str
    total: int
    bad: int
    burn: float
    budget_left: float
    since: str | None
    spent_by: list[SpentView]
    bystanders: list[BystandersView]


class ObjectiveView(View, frozen=True, kw_only=True, tag_field="kind", tag="Objective"):
    """One service level objective and its measured status."""

    api_version: ApiVersion
    metadata: Metadata
    spec: ObjectiveSpecView
    status: ObjectiveStatusView


def objectives(results: Sequence[ObjectiveResult], since_ms: float | None, now_ms: float) -> list[Doc]:
    """Build the documents; `since_ms` is None if there is no data."""
    return [as_document(_objective_view(result, since_ms, now_ms)) for result in results]


def _objective_view(result: ObjectiveResult, since_ms: float | None, now_ms: float) -> ObjectiveView:
    objective = result.objective
    budget = result.total * (1.0 - objective.target)
    since = None if since_ms is None else text_of(max(since_ms, now_ms - objective.window * 1000.0))
    spent = [
        SpentView(
            fault=spender.damage.fault,
            group=spender.damage.group or None,
            cause=spender.damage.cause or None,
            at=text_of(spender.damage.at_ms),
            bad=spender.bad,
            share=round(spender.bad / budget, 4),
        )
        for spender in result.spent
    ]
    return ObjectiveView(
        api_version=API_VERSION,
        metadata=Metadata(name=objective.aim.value, created_at=None),
        spec=ObjectiveSpecView(
            target=objective.target, within_seconds=objective.limit, window_seconds=objective.window
        ),
        status=ObjectiveStatusView(
            kept=None if since_ms is None else result.is_met,
            good=None if result.good is None else round(result.good, 6),
            unit=UNITS[objective.aim],
            total=result.total,
            bad=result.bad,
            burn=round(result.burn, 4),
            budget_left=round(max(0.0, 1.0 - result.burn), 4),
            since=since,
            spent_by=spent,
            bystanders=list_bystanders([result]),
        ),
    )


def list_bystanders(results: Sequence[ObjectiveResult]) -> list[BystandersView]:
    """Return those in the window of requestRto, which is the objective for pauses."""
    return bystander_views(
        impact for result in results if result.objective.aim is Indicator.REQUEST_RTO for impact in result.impacts
    )


def _format_target(document: Doc) -> str:
    spec = document["spec"]
    within = spec["withinSeconds"]
    return _format_percent(spec["target"]) + (f" within {within:g}s" if within is not None else "")


def _format_percent(share: float | None) -> str:
    """Format a share as a percentage, never rounding up to 100%."""
    if share is None:
        return "-"
    percent = share * 100.0
    text = f"{percent:.3f}".rstrip("0").rstrip(".")
    return "99.999%" if text == "100" and share < 1.0 else f"{text}%"


def _format_total(document: Doc) -> str:
    status = document["status"]
    count = status["total"]
    return f"{count} {status['unit'][:-1] if count == 1 else status['unit']}"


def _format_budget(document: Doc) -> str:
    status = document["status"]
    if status["kept"] is None:
        return "unknown"
    return f"{int(status['budgetLeft'] * 100)}%" if status["kept"] else "SPENT"


COLUMNS = (
    Column("OBJECTIVE", lambda d, _: str(d["metadata"]["name"])),
    Column("TARGET", lambda d, _: _format_target(d)),
    Column("MEASURED", lambda d, _: _format_percent(d["status"]["good"]), right=True),
    Column("OF", lambda d, _: _format_total(d)),
    Column("BURN", lambda d, _: f"{d['status']['burn']:.2f}", right=True),
    Column("BUDGET LEFT", lambda d, _: _format_budget(d), right=True),
)
SPENDERS = ("FAULT", "AGE", "GROUP", "CAUSE", "SPENT")


def spenders(documents: Sequence[Doc], now: datetime) -> list[tuple[str, ...]]:
    """Return a row for each of the costliest faults, listing every budget it consumed."""
    by_fault: dict[str, tuple[float, SpentView, list[str]]] = {}
    for document in documents:
        for raw in document["status"]["spentBy"]:
            spender = msgspec.convert(raw, SpentView)
            cost = f"{spender.share:.0%} of {document['metadata']['name']}"
            max_share, _, costs = by_fault.setdefault(spender.fault, (0.0, spender, []))
            by_fault[spender.fault] = (max(max_share, spender.share), spender, [*costs, cost])
    worst = sorted(by_fault.values(), key=lambda item: (-item[0], item[1].fault))
    return [
        (spender.fault, age(spender.at, now), spender.group or "-", spender.cause or "-", ", ".join(costs))
        for _, spender, costs in worst[:MAX_FAULTS]
    ]


def explained(documents: Sequence[Doc]) -> str:
    """Return a fault id that `infctl explain` may know, or ""."""
    spent = [spender for document in documents for spender in document["status"]["spentBy"]]
    fault_ids = (spender["fault"] for spender in spent if not is_launch_id(spender["fault"], spender["group"] or ""))
    return next((name for name in fault_ids if "/" not in name), "")


def covered(since_ms: float | None, now_ms: float, longest: float) -> str:
    """Return a note if the data covers less than the `longest` window (seconds), else ""."""
    if since_ms is None:
        return "no data: no gateway is running and no fault is recorded"
    covered_seconds = (now_ms - since_ms) / 1000.0
    return (
        "" if covered_seconds >= longest else f"covers the last {duration(covered_seconds)}; there is no earlier data"
    )
