"""Answers queries from the history's file. Every call may block, and raises sqlite3.Error.

Invariant: an answer comes from one transaction, so each request is in exactly one of its parts.
"""

import sqlite3
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from itertools import chain, pairwise
from pathlib import Path
from typing import Annotated, Literal

import msgspec

from infctl.domain.ids import request_of
from infctl.store import stamp
from infctl.store.records.cluster import EventRecord
from infctl.store.records.history import MAX_ROWS, RUNNING, Gap, HistoryAnswer, RequestRow, Sums, alias_of
from infctl.store.usage_sums import DAY, MINUTE, UsageTable, cover
from infctl_daemon.gateway.history.schema import ROW_AS_JSON, select, select_rows
from infctl_daemon.gateway.history.writer import SUM_SECONDS

QUERY_SECONDS = 10.0  # less than the CLI waits
STEPS_BETWEEN_CHECKS = 1_000_000  # of SQLite's virtual machine; about 20 ms
SILENT_MS = int(3 * SUM_SECONDS * 1000)  # a live process writes at least every `SUM_SECONDS`
BUSY_SILENT_MS = 10_000  # and every 2 s while it has requests
MAX_NAMESAKES = 20  # clients may use one id again and again
_END_OF_TIME_MS = 253_370_764_800_000  # the year 9999
# A process that went silent was killed, or could not write. That lasted until another one could, or lasts until now.
_SILENCES = f"""SELECT gateway, seen_ms, coalesce((
        SELECT min(max(first_ms, silent.seen_ms + {int(SUM_SECONDS * 1000)})) FROM writers
        WHERE first_ms > silent.seen_ms OR seen_ms > silent.seen_ms + {SILENT_MS}
    ), ?1), NULL FROM writers AS silent WHERE NOT has_stopped AND seen_ms < ?1 - {SILENT_MS}"""
_ORDERS = {
    "age": "started_at",
    "ttft": "coalesce(ttft_ms, duration_ms) DESC",
    "duration": "duration_ms DESC",
    "tokens": "output_tokens DESC",
    "moves": "migrations DESC",
    "group": '"group"',
    "state": "outcome",
    "client": '"key"',
}
type Time = Annotated[int, msgspec.Meta(ge=0, le=_END_OF_TIME_MS)]


class Query(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The parameters of a URL. Lists are separated by commas, and an empty one matches everything."""

    since_ms: Time = 0
    until_ms: Time = _END_OF_TIME_MS
    id: str = ""
    keys: str = ""
    groups: str = ""
    outcomes: str = ""
    model: str = ""
    sort_by: Literal["age", "ttft", "duration", "tokens", "moves", "group", "state", "client"] = "age"
    limit: Annotated[int, msgspec.Meta(ge=1, le=MAX_ROWS)] = 1000
    step_ms: Literal[0, 60_000, 3_600_000] = 0
    split_minutes: Annotated[str, msgspec.Meta(pattern=r"^([0-9]{1,10}(,|$))*$")] = ""  # shorter than milliseconds
    by: str = ""
    with_streams: bool = True


@contextmanager
def open_history(path: Path, query: Query) -> Iterator[HistoryReader]:
    deadline = time.monotonic() + QUERY_SECONDS
    with closing(sqlite3.connect(f"{path.as_uri()}?mode=rw", uri=True, autocommit=True)) as connection:
        connection.set_progress_handler(lambda: time.monotonic() > deadline, STEPS_BETWEEN_CHECKS)
        connection.execute("BEGIN")
        yield HistoryReader(connection, query, int(stamp.now_ms()))


@dataclass(frozen=True, slots=True)
class HistoryReader:
    connection: sqlite3.Connection
    query: Query
    now_ms: int

    def read_requests(self) -> HistoryAnswer:
        query = self.query
        answer = self._begin_answer()
        if query.id:
            return self._find_request(answer)
        conditions = ["started_at >= ? AND started_at < ?"]
        values = [stamp.text_of(query.since_ms), stamp.text_of(query.until_ms)]
        for column, names in (("key", query.keys), ("group", query.groups), ("outcome", query.outcomes)):
            if names:
                conditions.append(f'"{column}" IN (SELECT value FROM json_each(?))')
                values.append(msgspec.json.encode(names.split(",")).decode())
        if query.model:
            conditions.append("model = ?")
            values.append(query.model)
        source = f"requests WHERE {' AND '.join(conditions)} ORDER BY {_ORDERS[query.sort_by]} LIMIT {query.limit}"
        answer.rows = select_rows(self.connection, source, *values)
        self._add_unfinished(answer, "started_at >= ? AND started_at < ?", *values[:2])
        return answer

    def _find_request(self, answer: HistoryAnswer) -> HistoryAnswer:
        name = self.query.id
        newest_first = f"aliases WHERE alias = ? ORDER BY rowid DESC LIMIT {MAX_NAMESAKES}"
        ids = [request_of(name) or name, *select(self.connection, str, "id", newest_first, alias_of(name))]
        condition = f"id IN ({','.join('?' * len(ids))})"
        answer.rows = select_rows(self.connection, f"requests WHERE {condition}", *ids)
        self._add_unfinished(answer, condition, *ids)
        return answer

    def read_usage(self) -> HistoryAnswer:
        query = self.query
        splits = sorted(int(minute) * MINUTE for minute in query.split_minutes.split(",") if minute)
        splits = [split for split in splits if query.since_ms < split < query.until_ms]
        table = UsageTable(query.since_ms, query.until_ms, query.step_ms, query.by.split(","), splits)
        decoder = msgspec.json.Decoder(list[tuple[str, str, Sums]])
        statement = """SELECT start_ms, json_group_array(json_array("key", model, json(sums))) FROM sums
            WHERE length = ? AND start_ms >= ? AND start_ms < ? GROUP BY start_ms"""
        bounds = pairwise((query.since_ms, *splits, query.until_ms))
        for periods in chain.from_iterable(cover(*period, query.step_ms or DAY) for period in bounds):
            for start_ms, text in self.connection.execute(statement, periods):  # the event loop runs between two
                for key, model, sums in decoder.decode(text):
                    table.add(start_ms, key, model, sums)
        table.add_rows(select_rows(self.connection, "requests WHERE number > (SELECT summed FROM about)"))
        answer = self._begin_answer()
        answer.sums = [(*labels, sums) for labels, sums in table.sums.items()]
        # a request that started before may have waited or generated since
        self._add_unfinished(answer, "started_at >= ?", stamp.text_of(max(0, query.since_ms - DAY)))
        return answer

    def read_events(self) -> HistoryAnswer:
        query = self.query
        source = "events WHERE at >= ? AND at < ? AND (? OR subject NOT LIKE 'stream/%') ORDER BY at DESC LIMIT ?"
        values = stamp.text_of(query.since_ms), stamp.text_of(query.until_ms), query.with_streams, query.limit
        answer = self._begin_answer()
        events = select(self.connection, tuple[str, EventRecord], "json_array(name, json(record))", source, *values)
        answer.events = dict(events)
        return answer

    def read_keys(self) -> HistoryAnswer:
        answer = self._begin_answer()
        answer.last_used_ms = self._read_last_seen("key")
        newest = """(SELECT "key", max(started_at) AS at FROM (
            SELECT "key", started_at FROM requests WHERE number > (SELECT summed FROM about)
            UNION ALL SELECT "key", started_at FROM unfinished) GROUP BY "key")"""
        for key, at in select(self.connection, tuple[str, str], 'json_array("key", at)', newest):
            answer.last_used_ms[key] = max(int(stamp.ms_of(at)), answer.last_used_ms.get(key, 0))
        return answer

    def _begin_answer(self) -> HistoryAnswer:
        """Say whose history this is, and what it lacks."""
        (database,) = self.connection.execute("SELECT id FROM about").fetchone()
        gaps = select(
            self.connection,
            tuple[str, int, int, int | None],
            'json_array(gateway, since_ms, until_ms, "rows")',
            f"(SELECT * FROM gaps UNION ALL {_SILENCES}) WHERE until_ms >= ?2 AND since_ms < ?3",
            *(self.now_ms, self.query.since_ms, self.query.until_ms),
        )
        return HistoryAnswer(
            database=database,
            gateways=list(self._read_last_seen("gateway")),
            peers=self._read_last_seen("peer", self.query.since_ms - SILENT_MS, self.query.until_ms + SILENT_MS),
            gaps=[Gap(*gap) for gap in gaps],
        )

    def _read_last_seen(self, kind: str, since_ms: int = 0, until_ms: int = _END_OF_TIME_MS) -> dict[str, int]:
        source = "last_seen WHERE kind = ? AND seen_ms >= ? AND first_ms < ?"
        item = "json_array(name, seen_ms)"
        return dict(select(self.connection, tuple[str, int], item, source, kind, since_ms, until_ms))

    def _add_unfinished(self, answer: HistoryAnswer, condition: str, *values: object) -> None:
        """A request has been cut if its process has stopped writing. Should that wake up, it runs again."""
        item = f"json_array({ROW_AS_JSON}, CASE has_stopped WHEN 0 THEN seen_ms ELSE 0 END)"
        source = f"unfinished LEFT JOIN writers USING (writer) WHERE {condition}"
        for row, seen_ms in select(self.connection, tuple[RequestRow, int], item, source, *values):
            if row.outcome == RUNNING and seen_ms < self.now_ms - BUSY_SILENT_MS:
                row.cut()
            answer.unfinished.append(row)
        # after a takeover, a request starts with its admission, which may be in a later period
        oldest_at = stamp.text_of(max(0, self.query.since_ms - DAY))
        if not self.query.id:
            answer.taken_over = select(self.connection, str, "id", "takeovers WHERE started_at >= ?", oldest_at)
