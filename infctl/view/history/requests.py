"""A remembered request as a document, and as a row of `infctl streams ls --since`."""

from infctl.store.records.history import RUNNING, RequestRow
from infctl.view.documents.columns import Column
from infctl.view.humanize import clock, latency
from infctl.view.models.base import View
from infctl.view.models.resources import API_VERSION, ApiVersion, Metadata


class TimesView(View, frozen=True, kw_only=True):
    """Where a request's time went. The parts add up to its duration; of several choices, they are the slowest one's.

    `launch`, `admission`, `slot` and `turn` are the gateway's queues. `prefill` includes any wait in the engine.
    """

    prepare_seconds: float
    launch_seconds: float
    admission_seconds: float
    slot_seconds: float
    turn_seconds: float
    prefill_seconds: float
    decode_seconds: float
    recovery_seconds: float
    delivery_seconds: float


class RequestStatusView(View, frozen=True, kw_only=True):
    """`outcome` is running, completed, cancelled, refused or failed. `client` is the name of its API key.

    `requestsAhead` were running or waiting for its model when it arrived. With `lowerBound`, its gateway went away
    before its end, so it may have had more tokens and time.
    """

    outcome: str
    error: str | None
    client: str | None
    api: str
    model: str | None
    group: str | None
    gateway: str
    choices: int
    prompt_tokens: int
    cached_tokens: int
    output_tokens: int
    lower_bound: bool
    migrations: int
    requests_ahead: int
    ttft_seconds: float | None
    duration_seconds: float
    queued_seconds: float
    times: TimesView


class RequestView(View, frozen=True, kw_only=True, tag_field="kind", tag="Request"):
    """One client request with all its choices, from the gateways' history."""

    api_version: ApiVersion
    metadata: Metadata
    spec: None
    status: RequestStatusView


def request_view(row: RequestRow) -> RequestView:
    times = {name: getattr(row, name.replace("_seconds", "_ms")) / 1000 for name in TimesView.__struct_fields__}
    status = RequestStatusView(
        outcome=row.outcome,
        error=row.error or None,
        client=row.key or None,
        api=row.api,
        model=row.model or None,
        group=row.group or None,
        gateway=row.gateway_id,
        choices=row.choices,
        prompt_tokens=row.prompt_tokens,
        cached_tokens=row.cached_tokens,
        output_tokens=row.output_tokens,
        lower_bound=row.is_cut,
        migrations=row.migrations,
        requests_ahead=row.requests_ahead,
        ttft_seconds=None if row.ttft_ms is None else row.ttft_ms / 1000,
        duration_seconds=row.duration_ms / 1000,
        queued_seconds=row.queued_ms / 1000,
        times=TimesView(**times),
    )
    metadata = Metadata(name=row.id, created_at=row.started_at)
    return RequestView(api_version=API_VERSION, metadata=metadata, spec=None, status=status)


def _text(title: str, key: str, *, wide: bool = False) -> Column:
    return Column(title, lambda document, _: document["status"][key] or "-", wide)


def _count(title: str, key: str, *, wide: bool = False) -> Column:
    return Column(title, lambda document, _: str(document["status"][key]), wide, right=True)


def _seconds(title: str, key: str) -> Column:
    return Column(title, lambda document, _: latency(document["status"][key]), right=True)


def _format_output(status: dict[str, object]) -> str:
    may_grow = status["lowerBound"] or status["outcome"] == RUNNING
    return f"{status['outputTokens']}{'+' if may_grow else ''}"


REQUEST_COLUMNS = (
    Column("STREAM", lambda document, _: document["metadata"]["name"]),
    Column("STATUS", lambda document, _: document["status"]["outcome"].upper()),
    _text("CLIENT", "client"),
    _seconds("TTFT", "ttftSeconds"),
    _seconds("DURATION", "durationSeconds"),
    _seconds("QUEUED", "queuedSeconds"),
    Column("STARTED", lambda document, now: clock(document["metadata"]["createdAt"], now).partition(".")[0]),
    _text("MODEL", "model"),
    _text("GROUP", "group"),
    _count("PROMPT", "promptTokens"),
    _count("CACHED", "cachedTokens"),
    Column("TOKENS", lambda document, _: _format_output(document["status"]), right=True),
    _text("ERROR", "error"),
    _count("MIGRATIONS", "migrations", wide=True),
    _text("API", "api", wide=True),
    _text("GATEWAY", "gateway", wide=True),
)
