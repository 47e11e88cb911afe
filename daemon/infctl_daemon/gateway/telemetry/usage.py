"""Counts each request: in the history, the access log, the metrics and `infctl top keys`.

Invariant: a request counts once, at the gateway that owns it when its last choice ends. A journalled one counts only
when the store has that end, because until then another gateway may take it over. Until it counts, the history has it as
unfinished. Reading it again counts nothing. No text that a client chose reaches a label or a row.
"""

import asyncio
import itertools
from collections import Counter, defaultdict

import msgspec
from aiohttp import web
from aiohttp.typedefs import Handler

from infctl.domain.request import events as ev
from infctl.domain.request.events import ErrorType
from infctl.store import stamp
from infctl.store.records.history import RequestRow
from infctl.store.records.key_usage import KeyUsage
from infctl_daemon.gateway import metrics
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.history.writer import HistoryWriter
from infctl_daemon.gateway.journal.writer import JournalWriter
from infctl_daemon.gateway.protocols.registry import APIS
from infctl_daemon.gateway.recent_counts import RecentCounts
from infctl_daemon.gateway.request.options import JournalMode
from infctl_daemon.gateway.request.relayed import RELAY
from infctl_daemon.gateway.request.timeline import TIMELINE, Timeline
from infctl_daemon.gateway.routing.table import RoutingTable
from infctl_daemon.gateway.streams.fence import Fence
from infctl_daemon.gateway.streams.registry import StreamObserver, StreamRegistry
from infctl_daemon.gateway.streams.request_registry import ClientRequest, RequestRegistry
from infctl_daemon.gateway.streams.stream import Stream
from infctl_daemon.gateway.telemetry.access_log import AccessLog
from infctl_daemon.gateway.telemetry.request_row import OpenRequest

# What handlers note on an HTTP request, as far as it gets.
MODEL = web.RequestKey("model", str)
CLIENT_REQUEST = web.RequestKey("client_request", ClientRequest)
IS_RELAYED = web.RequestKey("is_relayed", bool)
IS_REPEAT = web.RequestKey("is_repeat", bool)

MAX_LABELLED = 200  # pairs of key and model in the metrics, with up to seven series each
MAX_PUBLISHED = 50  # and in the gateway's record
STORED_POLL_SECONDS = 0.05  # a little longer than a write takes, and short beside the delay of the access log
FLUSH_SECONDS = 0.25  # a kill hides the requests that came within this time; each write costs about 0.3 ms of CPU
FLUSHES_PER_UPDATE = 8  # and the progress of the others since their last update; there may be thousands
OTHER_KEYS = "_other"  # not a valid name of a key
_API_BY_PATH = {api.path: name for name, api in APIS.items()}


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
        history: HistoryWriter | None,
    ) -> None:
        self.access_log = access_log
        self.history = history
        self._context = context
        self._table = table
        self._registry = registry
        self._requests = requests
        self._journal = journal
        self._serials = itertools.count()
        self._open: dict[int, OpenRequest] = {}  # by serial number
        self._without_response: dict[str, OpenRequest] = {}  # by id: those that outlast their first response
        self._unstored: list[tuple[int, RequestRow, list[Fence]]] = []  # bounded by the journal's queue
        self._labelled: set[tuple[str, str]] = set()
        self._recent: RecentCounts[tuple[str, str, str]] = RecentCounts()  # by key, model and field of `KeyUsage`

    async def run(self) -> None:
        """Keep the history's rows of running requests up to date."""
        if (history := self.history) is None:
            return
        for flush in itertools.count():
            for entry in self._open.values():
                # they take turns, so that many do not pause the streams
                if not entry.listed_id or (entry.serial + flush) % FLUSHES_PER_UPDATE == 0:
                    self._update_unfinished(history, entry)
            history.flush(self._context.gateway_names.values())
            await asyncio.sleep(FLUSH_SECONDS)

    def _update_unfinished(self, history: HistoryWriter, entry: OpenRequest) -> None:
        if entry.request is not None and entry.request.get(IS_REPEAT):
            history.finish(entry.serial, None)
        else:
            history.put_unfinished(entry.serial, self._make_row(entry, has_ended=False))

    def _make_row(self, entry: OpenRequest, *, has_ended: bool) -> RequestRow:
        context = self._context
        request = entry.request
        if request is not None:
            entry.client_request = request.get(CLIENT_REQUEST)
        row = entry.to_row(context.now(), has_ended=has_ended)
        row.gateway_id = context.gateway
        row.id = row.id or entry.listed_id or context.make_request_id()
        if not row.model and request is not None and request.get(MODEL) in self._table.models():
            row.model = request[MODEL]
        if self.history is not None and (has_ended or row.id != entry.listed_id):
            earlier_ids = [entry.listed_id] if entry.listed_id not in ("", row.id) else []
            self.history.add_aliases(row, earlier_ids + entry.list_aliases())
        entry.listed_id = row.id
        return row

    def _add_entry(self, started_at: str, api: str, request: web.Request | None) -> OpenRequest:
        entry = OpenRequest(next(self._serials), started_at, api, Timeline(self._context.now()), request)
        self._open[entry.serial] = entry
        return entry

    @web.middleware
    async def measure(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        api = RELAY if IS_RELAYED in request else _API_BY_PATH.get(request.path)
        if api is None or request.method not in ("POST", "PUT"):
            return await handler(request)
        entry = self._add_entry(stamp.now_text(), api, request)
        request[TIMELINE] = entry.timeline
        try:
            return await handler(request)
        except ClientError as error:
            entry.error = error.error
            entry.code = error.code
            raise
        except asyncio.CancelledError, ConnectionError:
            if CLIENT_REQUEST not in request:  # otherwise its client may come back
                entry.error = ErrorType.CANCELLED
            raise
        except web.RequestPayloadError:
            entry.error = ErrorType.INVALID_REQUEST
            raise
        except Exception:
            entry.error = ErrorType.INTERNAL
            raise
        finally:
            self._end_response(request, entry)

    def _end_response(self, request: web.Request, entry: OpenRequest) -> None:
        client_request = entry.client_request = request.pop(CLIENT_REQUEST, None)
        if client_request is None:
            del self._open[entry.serial]
            if not request.get(IS_REPEAT):
                self._count(entry.serial, self._make_row(entry, has_ended=True))
            elif self.history is not None:
                self.history.finish(entry.serial, None)
            return
        entry.request = None
        if client_request.has_ended:
            self._end_request(client_request, entry)
        else:
            self._without_response[client_request.id] = entry

    def announced(self, stream: Stream, event: ev.Announce) -> None:
        if event.kind == "stream.taken-over":
            self._follow_takeover(stream)

    def _follow_takeover(self, stream: Stream) -> None:
        client_request = self._requests.find(stream.id)
        if client_request is None or stream.fence.term == 1 or client_request.is_counted:
            return
        if client_request.id in self._without_response:
            return
        entry = self._add_entry(stamp.text_of(stream.started_ms), client_request.api, None)
        entry.client_request = client_request
        self._without_response[client_request.id] = entry

    def closed(self, stream: Stream) -> None:
        client_request = self._requests.find(stream.id)
        if client_request is None or not client_request.has_ended:
            return
        self._follow_takeover(stream)  # it may end before it announces that
        if (entry := self._without_response.pop(client_request.id, None)) is not None:
            self._end_request(client_request, entry)

    def _end_request(self, client_request: ClientRequest, entry: OpenRequest) -> None:
        del self._open[entry.serial]
        streams = client_request.streams
        row = self._make_row(entry, has_ended=True)
        if not all(stream.state.owned for stream in streams):
            self._leave_unfinished(entry.serial, row)
        elif all(stream.journal is JournalMode.OFF for stream in streams):
            self._count(entry.serial, row)
        else:
            if not self._unstored:
                asyncio.get_running_loop().call_later(STORED_POLL_SECONDS, self.count_stored)
            self._unstored.append((entry.serial, row, [stream.fence for stream in streams]))
            if self.history is not None:
                self.history.put_unfinished(entry.serial, row)

    def _leave_unfinished(self, serial: int, row: RequestRow) -> None:
        """The row counts only if no other gateway's history has the request's end."""
        if self.history is not None:
            row = msgspec.structs.replace(row)  # the history's thread may be reading it
            row.cut()
            self.history.put_unfinished(serial, row)

    def count_stored(self) -> None:
        """Count the ended requests whose records have been written, except those that have a new owner."""
        unstored = self._unstored
        self._unstored = []
        for serial, row, fences in unstored:
            if any(self._journal.is_queued(fence.key) for fence in fences):
                self._unstored.append((serial, row, fences))
            elif any(fence.gone for fence in fences):
                self._leave_unfinished(serial, row)
            else:
                self._count(serial, row)
        if self._unstored:
            asyncio.get_running_loop().call_later(STORED_POLL_SECONDS, self.count_stored)

    async def close(self) -> None:
        self.count_stored()
        for entry in self._open.values():
            self._leave_unfinished(entry.serial, self._make_row(entry, has_ended=False))
        await asyncio.gather(*(output.close() for output in (self.access_log, self.history) if output is not None))

    def _count(self, serial: int, row: RequestRow) -> None:
        if self.history is not None:
            self.history.finish(serial, row)
        if self.access_log is not None:
            self.access_log.append(msgspec.json.encode(row))
        if not row.key:
            return
        labels = self._choose_labels(row)
        count = self._context.metrics.count
        count(metrics.KEY_REQUESTS, *labels, row.outcome)
        count(metrics.KEY_PROMPT_TOKENS, *labels, by=row.prompt_tokens)
        count(metrics.KEY_CACHED_TOKENS, *labels, by=row.cached_tokens)
        count(metrics.KEY_OUTPUT_TOKENS, *labels, by=row.output_tokens)
        self._add_recent(row)

    def _add_recent(self, row: RequestRow) -> None:
        now = self._context.now()
        counts = Counter(
            requests=1,
            refused=int(row.outcome == "refused"),
            failed=int(row.outcome == "failed"),
            prompt_tokens=row.prompt_tokens,
            cached_tokens=row.cached_tokens,
            output_tokens=row.output_tokens,
        )
        for field, count in counts.items():
            self._recent.add((row.key, row.model, field), now, count)

    def _choose_labels(self, row: RequestRow) -> tuple[str, str]:
        labels = (row.key, row.model)
        if labels not in self._labelled and len(self._labelled) >= MAX_LABELLED:
            return OTHER_KEYS, row.model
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
