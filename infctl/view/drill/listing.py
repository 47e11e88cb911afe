"""The list of available drills, each with its latest result."""

from collections.abc import Iterable
from typing import Any

from infctl.domain.drill.model import Drill
from infctl.view.drill.report import DrillReportView
from infctl.view.models.base import View, as_document
from infctl.view.models.resources import API_VERSION, ApiVersion, Metadata, as_list


class DrillKindSpecView(View, frozen=True, kw_only=True):
    """The drill's title, description and faults."""

    title: str
    about: str
    faults: list[str]


class DrillKindStatusView(View, frozen=True, kw_only=True):
    """The latest run on this machine; null if there is none."""

    verdict: str | None
    at: str | None
    runs: int


class DrillKindView(View, frozen=True, kw_only=True, tag_field="kind", tag="Drill"):
    """One drill."""

    api_version: ApiVersion
    metadata: Metadata
    spec: DrillKindSpecView
    status: DrillKindStatusView


def as_documents(drills: Iterable[Drill], reports: Iterable[DrillReportView]) -> dict[str, Any]:
    """Return the list document in the order of `drills`. `reports` must be oldest first."""
    runs: dict[str, list[DrillReportView]] = {}
    for report in reports:
        runs.setdefault(report.spec.drill, []).append(report)
    items = [as_document(_drill_view(drill, runs.get(drill.name, []))) for drill in drills]
    return as_list("Drill", items)


def _drill_view(drill: Drill, runs: list[DrillReportView]) -> DrillKindView:
    last = runs[-1] if runs else None
    return DrillKindView(
        api_version=API_VERSION,
        metadata=Metadata(name=drill.name, created_at=None),
        spec=DrillKindSpecView(title=drill.title, about=drill.about, faults=[str(fault) for fault in drill.faults]),
        status=DrillKindStatusView(
            verdict=last.status.verdict if last else None, at=last.metadata.created_at if last else None, runs=len(runs)
        ),
    )
