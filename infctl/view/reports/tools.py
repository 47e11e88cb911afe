"""The documents and the page of `infctl tools`."""

import json
from collections.abc import Iterable
from typing import Any

from infctl.domain.tools.execution import State
from infctl.store.records.tools import ToolData, ToolEntry
from infctl.view.describe.page import Page
from infctl.view.models.base import View, as_document
from infctl.view.models.resources import API_VERSION, ApiVersion, Metadata, as_list
from infctl.view.tones import Tone

_MEANING = {
    State.RUNNING: (Tone.PLAIN, "an executor holds its lease"),
    State.SUCCEEDED: (Tone.GOOD, ""),
    State.FAILED: (Tone.BAD, ""),
    State.UNKNOWN: (Tone.WARN, "it may or may not have taken effect"),
    State.RELEASED: (Tone.PLAIN, "the next executor that claims it runs it"),
}


class ToolExecutionSpecView(View, frozen=True, kw_only=True):
    """The call. `arguments` is JSON text that may be cut, and is null in a listing."""

    tool: str
    client: str
    request: str
    idempotent: bool
    arguments: str | None


class ToolExecutionStatusView(View, frozen=True, kw_only=True):
    """`state` is running, succeeded, failed, unknown or released. `result` and `error` are null in a listing."""

    state: str
    attempts: int
    updated_at: str
    resolved_by: str | None
    result: Any
    error: str | None


class ToolExecutionView(View, frozen=True, kw_only=True, tag_field="kind", tag="ToolExecution"):
    """A tool call in the ledger; its name is its idempotency key."""

    api_version: ApiVersion
    metadata: Metadata
    spec: ToolExecutionSpecView
    status: ToolExecutionStatusView


def as_documents(entries: Iterable[ToolEntry], revision: int | None, data: ToolData | None = None) -> dict[str, Any]:
    items = [as_document(_execution_view(entry, data or ToolData())) for entry in entries]
    return as_list("ToolExecution", items, revision)


def _execution_view(entry: ToolEntry, data: ToolData) -> ToolExecutionView:
    record = entry.record
    execution = entry.record.execution
    return ToolExecutionView(
        api_version=API_VERSION,
        metadata=Metadata(name=str(entry.key), created_at=record.created_at),
        spec=ToolExecutionSpecView(
            tool=execution.name,
            client=entry.principal,
            request=entry.key.request,
            idempotent=execution.idempotent,
            arguments=data.arguments or None,
        ),
        status=ToolExecutionStatusView(
            state=entry.state.value,
            attempts=execution.attempts,
            updated_at=record.updated_at,
            resolved_by=record.resolved_by or None,
            result=data.result,
            error=data.error or None,
        ),
    )


def describe(entry: ToolEntry, data: ToolData | None) -> Page:
    """`data` is None if the user may not read it."""
    record = entry.record
    key = str(entry.key)
    page = Page(key, entry.state.value, *_MEANING[entry.state], eventful=False)
    page.fact("Tool", record.execution.name, "idempotent" if record.execution.idempotent else "")
    page.fact("Arguments", data.arguments if data else "hidden from your role")
    page.fact("Client", entry.principal)
    page.fact("Request", entry.key.request)
    page.fact("Attempts", str(record.execution.attempts))
    page.fact("Claimed", record.created_at)
    page.fact("Updated", record.updated_at, record.resolved_by and f"resolved by {record.resolved_by}")
    if data and entry.state is State.SUCCEEDED:
        page.fact("Result", "not recorded" if data.result_omitted else json.dumps(data.result, ensure_ascii=False))
    if data and data.error:
        page.fact("Error", data.error)
    if entry.state is State.UNKNOWN:
        page.step("If it took effect:", "infctl tools resolve", key, "--succeeded")
        page.step("If it did not, and its executor is gone:", "infctl tools resolve", key, "--release")
    return page
