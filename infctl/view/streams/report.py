"""The page and document of `infctl streams show`, which combine a stream's record with its gateway's view.

Values that could not be queried are null, never estimated.
"""

from datetime import datetime

from infctl.store.records.cluster import StreamRecord
from infctl.view.describe.context import TERMINAL, PageContext
from infctl.view.describe.page import Page
from infctl.view.describe.stream import MEANS, PROMISES, STATE_TONES, add_preparation
from infctl.view.documents.build import preparation_view, stream_view
from infctl.view.humanize import clock, duration
from infctl.view.models.base import View
from infctl.view.models.resources import API_VERSION, ApiVersion, Metadata, PreparationView, StreamStatusView
from infctl.view.streams.gateway_models import AttemptInfo, StreamInfo
from infctl.view.tones import Tone


class TermView(View, frozen=True, kw_only=True):
    """`upto` is the number of tokens committed when the term ended, or so far."""

    term: int
    upto: int


class AttemptView(View, frozen=True, kw_only=True):
    """One attempt on one launch. `fromToken`: tokens committed before it. `silenceSeconds`: the pause that clients saw
    before its first token, or null if none were waiting. `left`: why another attempt followed.
    """

    term: int
    attempt: int
    group: str
    launch: str
    node: str | None
    began_at: str
    from_token: int
    tokens: int
    silence_seconds: float | None
    left: str | None


class GatewayWordView(View, frozen=True, kw_only=True):
    """State known only to the owning gateway. Tokens are `received` from engines, `committed` to the response,
    `journalled` in etcd (null without a journal), `shown` to readers and `written` to each reader's connection.
    `attempts` are this gateway's; `attemptsForgotten` counts earlier ones.
    """

    phase: str
    owned: bool
    priority: str
    most_tokens: int
    received_tokens: int
    committed_tokens: int
    journalled_tokens: int | None
    shown_tokens: int
    written_tokens: list[int]
    migration_limit: int
    recomputed_tokens: int
    dropped_tokens: int
    preparation: PreparationView | None
    deadline_left_seconds: float | None
    grace_left_seconds: float | None
    attempts: list[AttemptView]
    attempts_forgotten: int


class ContentView(View, frozen=True, kw_only=True):
    """The output that the client has received so far."""

    token_ids: list[int]
    text: str


class StreamReportStatusView(View, frozen=True, kw_only=True):
    """`record` comes from etcd. `gateway` is null if the owner is unreachable or no longer has the stream."""

    record: StreamStatusView
    terms: list[TermView]
    gateway: GatewayWordView | None
    content: ContentView | None


class StreamReportView(View, frozen=True, kw_only=True, tag_field="kind", tag="StreamReport"):
    """`infctl streams show`: a stream from its record and from its gateway."""

    api_version: ApiVersion
    metadata: Metadata
    spec: None
    status: StreamReportStatusView


def report(record: StreamRecord, info: StreamInfo | None) -> StreamReportView:
    view = stream_view(record.stream, record)
    content = info.content if info else None
    return StreamReportView(
        api_version=API_VERSION,
        metadata=view.metadata,
        spec=None,
        status=StreamReportStatusView(
            record=view.status,
            terms=[TermView(term=term, upto=upto) for term, upto in record.chain],
            gateway=_gateway_view(info) if info else None,
            content=ContentView(token_ids=content.token_ids, text=content.text) if content else None,
        ),
    )


def _gateway_view(info: StreamInfo) -> GatewayWordView:
    return GatewayWordView(
        phase=info.state,
        owned=info.owned,
        priority=info.priority,
        most_tokens=info.most_tokens,
        received_tokens=info.received,
        committed_tokens=info.committed,
        journalled_tokens=info.journalled,
        shown_tokens=info.shown,
        written_tokens=info.written,
        migration_limit=info.migration_limit,
        recomputed_tokens=info.recomputed_tokens,
        dropped_tokens=info.dropped_tokens,
        preparation=preparation_view(info.preparation, is_live=True),
        deadline_left_seconds=_to_seconds(info.deadline_left_ms),
        grace_left_seconds=_to_seconds(info.grace_left_ms),
        attempts=[_attempt_view(attempt) for attempt in info.attempts],
        attempts_forgotten=info.attempts_forgotten,
    )


def _attempt_view(attempt: AttemptInfo) -> AttemptView:
    return AttemptView(
        term=attempt.term,
        attempt=attempt.attempt,
        group=attempt.group,
        launch=attempt.launch,
        node=attempt.node or None,
        began_at=attempt.began_at,
        from_token=attempt.start,
        tokens=attempt.tokens,
        silence_seconds=_to_seconds(attempt.silence_ms),
        left=attempt.left or None,
    )


def _to_seconds(ms: float | None) -> float | None:
    return None if ms is None else round(ms / 1000.0, 3)


def page_of(ctx: PageContext, record: StreamRecord, info: StreamInfo | None) -> Page:
    """Build a stream's page, preferring the gateway's view to the older record."""
    state = (info or record).state
    error = (info or record).error
    live = state not in TERMINAL
    tone = STATE_TONES.get(state, Tone.GOOD)
    page = Page(f"stream/{record.stream}", state, tone, error or MEANS.get(state, ""))
    page.fact("Model", record.model, f"weights {record.revision[:12]}" if record.revision else "")
    page.fact("Client", f"key {record.principal}" if record.principal else "", f"priority {record.priority}")
    page.fact("Contract", f"{record.contract}: {PROMISES.get(record.contract, '')}".rstrip(": "),
              f"reason {record.contract_reason}" if record.contract_reason else "")  # fmt: skip
    page.fact("Owner", f"gateway/{record.owner}", f"epoch {record.term}.{info.attempt if info else record.attempt}")
    page.fact("Started", ctx.ago(record.started_at), _format_deadlines(info))
    if info:
        page.fact("Tokens", f"{record.prompt_tokens} in the prompt", f"{info.committed} of at most {info.most_tokens}")
        page.fact("Positions", f"received {info.received}", f"committed {info.committed}",
                  f"journalled {info.journalled}" if info.journalled is not None else f"journal {record.journal}",
                  f"shown {info.shown}")  # fmt: skip
        if live:
            page.fact("Readers", str(len(info.written)), *(f"written {count}" for count in info.written))
        page.fact("Migrations", f"{info.migrations} of {info.migration_limit} used",
                  f"{info.recomputed_tokens} tokens recomputed" if info.recomputed_tokens else "",
                  f"{info.dropped_tokens} late tokens dropped" if info.dropped_tokens else "")  # fmt: skip
        if live and state == "MIGRATING" and not info.preparation:
            page.fact("Lost", info.lost)
    else:
        page.fact("Tokens", f"{record.prompt_tokens} in the prompt", f"{record.committed} recorded")
        page.fact("Migrations", str(record.migrations))
    add_preparation(page, (info or record).preparation, is_live=info is not None)
    if record.finish_reason:
        page.fact("Finish", record.finish_reason)
    if len(record.chain) > 1:
        page.table("Terms", ("TERM", "UP TO"), [(str(t), str(upto)) for t, upto in record.chain], right="TERM")
    if info:
        page.table(
            f"Attempts ({info.attempts_forgotten} earlier ones not retained)"
            if info.attempts_forgotten
            else "Attempts",
            ("EPOCH", "STARTED", "GROUP", "LAUNCH", "FROM", "TOKENS", "PAUSE", "ENDED BY"),
            [_attempt_row(attempt, ctx.now) for attempt in info.attempts],
            right="FROM TOKENS PAUSE",
        )
    ctx.add_events(page, f"stream/{record.stream}")
    if live:
        page.step("Follow its progress:", "infctl streams tail", record.stream)
    return page


def _attempt_row(attempt: AttemptInfo, now: datetime) -> tuple[str, ...]:
    silence = "-" if attempt.silence_ms is None else f"{attempt.silence_ms:.0f}ms"
    return (
        f"{attempt.term}.{attempt.attempt}",
        clock(attempt.began_at, now),
        attempt.group,
        attempt.launch,
        str(attempt.start),
        str(attempt.tokens),
        silence,
        attempt.left or "-",
    )


def _format_deadlines(info: StreamInfo | None) -> str:
    deadlines = []
    if info is not None and info.deadline_left_ms is not None:
        deadlines.append(f"deadline in {duration(info.deadline_left_ms / 1000.0)}")
    if info is not None and info.grace_left_ms is not None:
        deadlines.append(f"client has {info.grace_left_ms / 1000.0:.0f}s to reconnect")
    return ", ".join(deadlines)
