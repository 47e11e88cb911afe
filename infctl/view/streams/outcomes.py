"""The JSON output of `infctl migrate` and `infctl cancel`."""

from collections.abc import Iterable
from typing import Any

from infctl.domain.operations.bulk import Outcome
from infctl.view.models.base import View, as_document
from infctl.view.models.resources import API_VERSION, ApiVersion, Metadata, as_list


class StreamOutcomeStatusView(View, frozen=True, kw_only=True):
    """`outcome` is done, ended, refused, overtaken, failed or open, or planned in a dry run."""

    outcome: str
    message: str | None


class StreamOutcomeView(View, frozen=True, kw_only=True, tag_field="kind", tag="StreamOutcome"):
    """The result of `infctl migrate` or `infctl cancel` for one stream."""

    api_version: ApiVersion
    metadata: Metadata
    spec: None
    status: StreamOutcomeStatusView


def as_documents(outcomes: Iterable[Outcome]) -> dict[str, Any]:
    return as_list("StreamOutcome", [as_document(_outcome_view(outcome)) for outcome in outcomes])


def _outcome_view(outcome: Outcome) -> StreamOutcomeView:
    return StreamOutcomeView(
        api_version=API_VERSION,
        metadata=Metadata(name=outcome.stream, created_at=None),
        spec=None,
        status=StreamOutcomeStatusView(outcome=outcome.fate.value, message=outcome.message or None),
    )
