"""Compares the gateways' history with what the clients saw."""

import json
from collections import Counter
from typing import NamedTuple

from infctl.client.connect import ClusterTarget
from infctl.client.query.history import History
from infctl.client.state.read import read_prefixes
from infctl.store.records.history import MAX_ROWS, RUNNING, RequestRow
from infctl.store.stamp import now_ms
from infctl.store.usage_sums import DAY
from infctl.view.history.merge import RequestFilter
from tests.soak.answers import read_answer
from tests.soak.cluster import API_KEYS, SoakCluster, wait_for
from tests.soak.report import Report
from tests.soak.schedule import Kind
from tests.soak.timeline import Exchange

UNWRITTEN_SECONDS = 1.0  # a gateway writes four times a second, and a busy machine delays it
_KILLS = (Kind.KILL_GATEWAY, Kind.KILL_GATEWAY_WORKER)


class _Seen(NamedTuple):
    """`output_tokens` are those of its `usage`. A reranker's count is for each document, and is left out."""

    start: float
    end: float
    answered_at: float
    output_tokens: int | None


class UsageCheck:
    """Keeps only what it needs of each request, because a long soak has very many."""

    def __init__(self, cluster: SoakCluster, report: Report) -> None:
        self._cluster = cluster
        self._report = report
        self._seen: dict[str, _Seen] = {}  # by id

    def note(self, exchange: Exchange) -> None:
        if exchange.request_id and exchange.request_id not in self._seen:
            final = read_answer(exchange.bodies).final if exchange.is_complete and exchange.pool != "rerank" else {}
            counts = [count for path, count in final.items() if path.endswith(("completion_tokens", "output_tokens"))]
            self._seen[exchange.request_id] = _Seen(
                exchange.start, exchange.end, min(exchange.first_event_at, exchange.end), max(counts, default=None)
            )

    async def _list_rows(self) -> list[RequestRow]:
        """Return none while a request still runs."""
        cluster = self._cluster
        gateways = (await read_prefixes(cluster.store, cluster.keys, ("gateways",))).gateways
        history = History(gateways, ClusterTarget(cluster.endpoints, cluster.keys.cluster, "the soak"))
        rows = []
        for key in API_KEYS:
            rows += await history.list_requests(
                RequestFilter(0, int(now_ms() + DAY), frozenset([key])), "age", MAX_ROWS
            )
        return [] if history.missing or any(row.outcome == RUNNING for row in rows) else rows

    async def check(self) -> None:
        report = self._report
        rows = await wait_for(self._list_rows, "every gateway's history has only ended requests", poll_seconds=5)
        for name, count in Counter(row.id for row in rows).items():
            if count > 1:
                report.add_problem(f"the history has {name} {count} times")
        by_id = {row.id: row for row in rows}
        for name, seen in self._seen.items():
            self._check_request(name, seen, by_id.get(name))
        code, output = await self._cluster.run_cli("usage", "--by", "key", "-o", "jsonl")
        totals = [json.loads(line)["status"] for line in output.splitlines() if line.startswith("{")]
        counted = [sum(total[field] for total in totals) for field in ("requests", "outputTokens")]
        listed = [len(rows), sum(row.output_tokens for row in rows)]
        if code or counted != listed:
            report.add_problem(f"infctl usage exits with {code}, and counts {counted} where the history lists {listed}")
        missing = len(self._seen.keys() - by_id.keys())
        report.log(f"history: {len(rows)} requests, {sum(row.is_cut for row in rows)} cut, {missing} lost in a kill")

    def _check_request(self, name: str, seen: _Seen, row: RequestRow | None) -> None:
        kills = [fault.start for fault in self._report.timeline.injections if fault.kind in _KILLS]
        output_tokens = seen.output_tokens
        if row is None:
            if not any(seen.start - UNWRITTEN_SECONDS <= at <= seen.answered_at + UNWRITTEN_SECONDS for at in kills):
                self._report.add_problem(f"the history lacks {name}, which started at {seen.start:.1f}")
            return
        was_killed = any(seen.start <= at <= seen.end + UNWRITTEN_SECONDS for at in kills)
        if output_tokens is None or (row.is_cut and was_killed and row.output_tokens < output_tokens):
            return
        if row.output_tokens != output_tokens:
            self._report.add_problem(f"the client of {name} counted {output_tokens} tokens, but the history has {row}")
