"""Usage by API key and model, for the metrics, `infctl top keys` and the access log.

Invariant: a request counts once, at the gateway that owns it when its last choice ends. A journalled one counts only
when the store has that end, because until then another gateway may take it over. Reading it again counts nothing. No
text that a client chose reaches a label or the log.
"""

import asyncio
from collections import Counter, defaultdict

import msgspec
from aiohttp import web
from aiohttp.typedefs import Handler

from infctl.domain.request.events import ErrorType
from infctl.store import stamp
from infctl.store.records.key_usage import KeyUsage
from infctl_daemon.gateway import metrics
from infctl_daemon.gateway.auth.principal import principal_of
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.journal.writer import JournalWriter
from infctl_daemon.gateway.protocols.registry import APIS
from infctl_daemon.gateway.recent_counts import RecentCounts
from infctl_daemon.gateway.request.options import JournalMode
from infctl_daemon.gateway.request.relayed import RELAY
from infctl_daemon.gateway.routing.table import RoutingTable
from infctl_daemon.gateway.streams.fence import Fence
from infctl_daemon.gateway.streams.registry import StreamObserver, StreamRegistry
from infctl_daemon.gateway.streams.request_registry import ClientRequest, RequestRegistry
from infctl_daemon.gateway.streams.stream import Stream
from infctl_daemon.gateway.telemetry.access_log import AccessLog

# What handlers note on an HTTP request, as far as it gets.
MODEL = web.RequestKey("model", str)
CLIENT_REQUEST = web.RequestKey("client_request", ClientRequest)
IS_RELAYED = web.RequestKey("is_relayed", bool)
IS_REPEAT = web.RequestKey("is_repeat", bool)

MAX_LABELLED = 200  # pairs of key and model in the metrics, with up to seven series each
MAX_PUBLISHED = 50  # and in the gateway's record
STORED_POLL_SECONDS = 0.05  # a little longer than a write takes, and short beside the delay of the access log
OTHER_KEYS = "_other"  # not a valid name of a key
_API_BY_PATH = {api.path: name for name, api in APIS.items()}
_OUTCOMES = {
    ErrorType.CANCELLED: "cancelled",
    ErrorType.CONFLICT: "refused",
    ErrorType.INVALID_REQUEST: "refused",
    ErrorType.MODEL_NOT_FOUND: "refused",
    ErrorType.OVERLOADED: "refused",
    ErrorType.UNAUTHORIZED: "refused",
}


class RequestUsage(msgspec.Struct, kw_only=True):
    """One line of the access log."""

    started_at: str
    duration_ms: int = 0
    gateway_id: str = ""
    request_id: str = ""
    key: str = ""
    api: str
    model: str = ""
    outcome: str = "completed"
    error: str = ""
    choices: int = 0
    prompt_tokens: int = 0
    cached_tokens: int = 0
    output_tokens: int = 0
    migrations: int = 0

    def set_error(self, error: ErrorType, code: str | None = None) -> None:
        self.outcome = _OUTCOMES.get(error, "failed")
        self.error = code or error.value

    def end(self) -> None:
        self.duration_ms = max(0, round(stamp.now_ms() - stamp.ms_of(self.started_at)))

    def add_streams(self, client_request: ClientRequest) -> None:
        """Count as the response's `usage` does, except for prompts that no engine has answered."""
        streams = client_request.streams
        per_prompt = client_request.batch.per_prompt
        self.request_id = client_request.id
        self.key = client_request.principal.name
        self.model = client_request.batch.model
        self.choices = len(streams)
        self.output_tokens = sum(len(stream.tokens) for stream in streams)
        self.migrations = sum(stream.state.migrations for stream in streams)
        for first in range(0, len(streams), per_prompt):
            if any(stream.tokens or stream.finish_reason for stream in streams[first : first + per_prompt]):
                self.prompt_tokens += streams[first].job.prompt_tokens
                self.cached_tokens += streams[first].job.cached
        errors = [stream.error[0] for stream in streams if stream.error is not None]
        if errors and not self.error:
            # the failure of one choice cancels the others
            self.set_error(min(errors, key=lambda error: error is ErrorType.CANCELLED))


class UsageMeter(StreamObserver):
    """Must hear of a closed stream before `requests` does."""

    def __init__(
        self,
        *,
        context: GatewayContext,
        table: RoutingTable,
        registry: StreamRegistry,
        requests: RequestRegistry,
        journal: JournalWriter,
        access_log: AccessLog | None,
    ) -> None:
        self.access_log = access_log
        self._context = context
        self._table = table
        self._registry = registry
        self._requests = requests
        self._journal = journal
        self._unstored: list[tuple[RequestUsage, list[Fence]]] = []  # bounded by the journal's queue
        self._running: dict[str, RequestUsage] = {}  # by id: requests that outlast their first response
        self._labelled: set[tuple[str, str]] = set()
        self._recent: RecentCounts[tuple[str, str, str]] = RecentCounts()  # by key, model and field of `KeyUsage`

    @web.middleware
    async def measure(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        api = RELAY if IS_RELAYED in request else _API_BY_PATH.get(request.path)
        if api is None or request.method not in ("POST", "PUT"):
            return await handler(request)
        usage = RequestUsage(started_at=stamp.now_text(), api=api)
        is_unauthorized = False
        try:
            return await handler(request)
        except ClientError as error:
            usage.set_error(error.error, error.code)
            is_unauthorized = error.error is ErrorType.UNAUTHORIZED
            raise
        except asyncio.CancelledError, ConnectionError:
            if CLIENT_REQUEST not in request:  # otherwise its client may come back
                usage.set_error(ErrorType.CANCELLED)
            raise
        except web.RequestPayloadError:
            usage.set_error(ErrorType.INVALID_REQUEST)
            raise
        except Exception:
            usage.set_error(ErrorType.INTERNAL)
            raise
        finally:
            principal = principal_of(request)
            if principal.key_id or not is_unauthorized:  # its key may have been revoked since it arrived
                usage.key = principal.name
            self._end_response(request, usage)

    def _end_response(self, request: web.Request, usage: RequestUsage) -> None:
        client_request = request.pop(CLIENT_REQUEST, None)
        if client_request is None:
            if request.get(MODEL) in self._table.models():
                usage.model = request[MODEL]
            if not request.get(IS_REPEAT):
                usage.end()
                self._count(usage)
        elif client_request.has_ended:
            self._end_request(client_request, usage)
        else:
            self._running[client_request.id] = usage

    def closed(self, stream: Stream) -> None:
        client_request = self._requests.find(stream.id)
        if client_request is None or not client_request.has_ended:
            return
        usage = self._running.pop(client_request.id, None)
        if usage is None and stream.state.epoch.term > 1 and not client_request.is_counted:  # taken over
            usage = RequestUsage(started_at=stamp.text_of(stream.started_ms), api=client_request.api)
        if usage is not None:
            self._end_request(client_request, usage)

    def _end_request(self, client_request: ClientRequest, usage: RequestUsage) -> None:
        streams = client_request.streams
        if not all(stream.state.owned for stream in streams):
            return
        usage.add_streams(client_request)
        usage.end()
        if all(stream.journal is JournalMode.OFF for stream in streams):
            self._count(usage)
            return
        if not self._unstored:
            asyncio.get_running_loop().call_later(STORED_POLL_SECONDS, self.count_stored)
        self._unstored.append((usage, [stream.fence for stream in streams]))

    def count_stored(self) -> None:
        """Count the ended requests whose records have been written, and drop those that have a new owner."""
        unstored = self._unstored
        self._unstored = []
        for usage, fences in unstored:
            if any(self._journal.is_queued(fence.key) for fence in fences):
                self._unstored.append((usage, fences))
            elif not any(fence.gone for fence in fences):
                self._count(usage)
        if self._unstored:
            asyncio.get_running_loop().call_later(STORED_POLL_SECONDS, self.count_stored)

    def _count(self, usage: RequestUsage) -> None:
        if self.access_log is not None:
            usage.gateway_id = self._context.worker_of or self._context.name
            self.access_log.append(msgspec.json.encode(usage))
        if not usage.key:
            return
        labels = self._choose_labels(usage)
        count = self._context.metrics.count
        count(metrics.KEY_REQUESTS, *labels, usage.outcome)
        count(metrics.KEY_PROMPT_TOKENS, *labels, by=usage.prompt_tokens)
        count(metrics.KEY_CACHED_TOKENS, *labels, by=usage.cached_tokens)
        count(metrics.KEY_OUTPUT_TOKENS, *labels, by=usage.output_tokens)
        self._add_recent(usage)

    def _add_recent(self, usage: RequestUsage) -> None:
        now = self._context.now()
        counts = Counter(
            requests=1,
            refused=int(usage.outcome == "refused"),
            failed=int(usage.outcome == "failed"),
            prompt_tokens=usage.prompt_tokens,
            cached_tokens=usage.cached_tokens,
            output_tokens=usage.output_tokens,
        )
        for field, count in counts.items():
            self._recent.add((usage.key, usage.model, field), now, count)

    def _choose_labels(self, usage: RequestUsage) -> tuple[str, str]:
        labels = (usage.key, usage.model)
        if labels not in self._labelled and len(self._labelled) >= MAX_LABELLED:
            return OTHER_KEYS, usage.model
        self._labelled.add(labels)
        return labels

    def list_recent(self) -> list[KeyUsage]:
        """Return the usage of the heaviest keys, and the sum of the others for each model."""
        rows: dict[tuple[str, str], Counter[str]] = defaultdict(Counter)
        for (key, model, field), count in self._recent.totals(self._context.now()).items():
            rows[key, model][field] = count
        for stream in self._registry.streams.values():
            rows[stream.caller.principal.name, stream.job.request.model]["streams"] += 1
        heaviest_first = sorted(rows, key=lambda labels: rows[labels].total(), reverse=True)
        for key, model in heaviest_first[MAX_PUBLISHED:]:
            rows[OTHER_KEYS, model].update(rows.pop((key, model)))
        return [KeyUsage(key=key, model=model, **row) for (key, model), row in rows.items()]
