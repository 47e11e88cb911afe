"""Follows one request from its arrival, and describes it as a row of the history at any time."""

import re
from dataclasses import dataclass

from aiohttp import web

from infctl.domain.request.events import ErrorType
from infctl.store.records.history import RUNNING, RequestRow
from infctl_daemon.gateway.auth.principal import principal_of
from infctl_daemon.gateway.request.timeline import Stage, Timeline
from infctl_daemon.gateway.streams.abort import ARRIVAL
from infctl_daemon.gateway.streams.request_registry import ClientRequest
from infctl_daemon.gateway.streams.stream import Stream

_ENGINE_ID = re.compile(rb'"id": ?"([^"]+)"')
_ENGINE_ID_BYTES = 512  # it is among the first fields of a response
_OUTCOMES = {
    ErrorType.CANCELLED: "cancelled",
    ErrorType.CONFLICT: "refused",
    ErrorType.INVALID_REQUEST: "refused",
    ErrorType.MODEL_NOT_FOUND: "refused",
    ErrorType.OVERLOADED: "refused",
    ErrorType.UNAUTHORIZED: "refused",
}


@dataclass(slots=True, eq=False)
class OpenRequest:
    """A request that has not been counted yet. `request` is set until its first response ends.

    `error` and `code` are those that its client got in place of a response. `listed_id` is the id of its last row.
    """

    serial: int
    started_at: str
    api: str
    timeline: Timeline
    request: web.Request | None = None
    client_request: ClientRequest | None = None
    error: ErrorType | None = None
    code: str | None = None
    listed_id: str = ""

    def to_row(self, now: float, *, has_ended: bool) -> RequestRow:
        """The row lacks its gateway, and before admission its model and perhaps its id."""
        row = RequestRow(started_at=self.started_at, api=self.api, outcome="completed" if has_ended else RUNNING)
        timeline = self.timeline
        error = self.error
        if self.client_request is not None:
            streams = self.client_request.streams
            _add_streams(row, self.client_request)
            timeline = max(streams, key=_ended_at).timeline
            if errors := [stream.error[0] for stream in streams if stream.error is not None]:
                # the failure of one choice cancels the others
                error = error or min(errors, key=lambda error: error is ErrorType.CANCELLED)
        elif self.request is not None:
            principal = principal_of(self.request)
            if principal.key_id or error is not ErrorType.UNAUTHORIZED:  # its key may have been revoked meanwhile
                row.key = principal.name
            row.id = (ARRIVAL in self.request and self.request[ARRIVAL].id) or ""
        if error is not None and has_ended:
            row.outcome = _OUTCOMES.get(error, "failed")
            row.error = self.code or error.value
        _add_times(row, timeline, now)
        return row

    def list_aliases(self) -> list[str]:
        """Return the ids that its client may have seen in place of ours: its own, or an engine's."""
        if self.client_request is None:
            arrival = self.request.get(ARRIVAL) if self.request is not None else None
            return list(arrival.rids) if arrival else []
        aliases = list(self.client_request.batch.rids)
        relayed = self.client_request.streams[0].job.response
        if relayed and (match := _ENGINE_ID.search(relayed.body, 0, _ENGINE_ID_BYTES)):
            aliases.append(match[1].decode(errors="replace"))
        return aliases


def _ended_at(stream: Stream) -> float:
    return stream.timeline.entered_at if stream.timeline.stage is Stage.DELIVERY else float("inf")


def _add_streams(row: RequestRow, client_request: ClientRequest) -> None:
    """Count as the response's `usage` does, except for prompts that no engine has answered."""
    streams = client_request.streams
    per_prompt = client_request.batch.per_prompt
    row.id = row.request_id = client_request.id
    row.key = client_request.principal.name
    row.model = client_request.batch.model
    row.group = streams[0].placement.group
    row.term = streams[0].fence.term
    row.choices = len(streams)
    for stream in streams:
        row.output_tokens += len(stream.tokens)
        row.migrations += stream.state.migrations
        if (first_token_at := stream.timeline.first_token_at) is not None:
            ttft_ms = round((first_token_at - stream.timeline.started_at) * 1000)
            row.ttft_ms = ttft_ms if row.ttft_ms is None else min(row.ttft_ms, ttft_ms)
    for first in range(0, len(streams), per_prompt):
        if any(stream.tokens or stream.finish_reason for stream in streams[first : first + per_prompt]):
            row.prompt_tokens += streams[first].job.prompt_tokens
            row.cached_tokens += streams[first].job.cached


def _add_times(row: RequestRow, timeline: Timeline, now: float) -> None:
    timeline_seconds = dict(timeline.seconds)
    timeline_seconds[timeline.stage] = timeline_seconds.get(timeline.stage, 0.0) + now - timeline.entered_at
    for stage, seconds in timeline_seconds.items():
        milliseconds = round(seconds * 1000)
        setattr(row, stage, milliseconds)
        row.duration_ms += milliseconds
    row.requests_ahead = timeline.requests_ahead
