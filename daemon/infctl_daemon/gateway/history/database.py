"""Writes the history's file: new rows, their sums, and the deletion of the oldest. Every call may block.

Invariants: a batch is written whole or not at all, a row is summed exactly once, and none is deleted before that. Any
number of processes may write to one file.
"""

import os
import shutil
import sqlite3
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import msgspec
from msgspec.structs import astuple

from infctl.store import stamp
from infctl.store.codec import encode
from infctl.store.records.cluster import EventRecord
from infctl.store.records.history import Gap, RequestRow, Sums
from infctl.store.usage_sums import DAY, RETENTION, add_sums, floor_to, sum_by_minute
from infctl_daemon.gateway.history.schema import COLUMNS, FORMAT, TABLES, insert, select, select_rows

LOCK_SECONDS = 5.0  # for the transaction of another worker
ROWS_AT_ONCE = 5_000  # summed or deleted in one transaction, which then takes about 0.1 s
ROW_BYTES = 250  # with its indexes
MAX_CUT_ROWS = 20_000  # every query reads them; thirty kills of a full gateway process
MIN_BYTES = 64 << 20  # on a disk that others have filled, deleting a smaller history would help nobody
FULL_SHARE = 0.95  # of the limit; the rest is for the rows that come before the next deletion
WAL_BYTES = 16 << 20  # four times its usual size, to which it returns after a long query
_WIDEN_TIMES = """ON CONFLICT (kind, name) DO UPDATE
    SET first_ms = min(first_ms, excluded.first_ms), seen_ms = max(seen_ms, excluded.seen_ms)"""
_UPDATE_WRITER = "ON CONFLICT (writer) DO UPDATE SET seen_ms = excluded.seen_ms, has_stopped = excluded.has_stopped"


@dataclass(frozen=True, slots=True)
class HistorySettings:
    path: Path
    retention_days: float
    max_bytes: int


@dataclass(slots=True)
class Batch:
    """`unfinished` is by a request's serial number; None deletes the row. `aliases` are rows of that table."""

    rows: list[RequestRow] = field(default_factory=list)
    unfinished: dict[int, RequestRow | None] = field(default_factory=dict)
    aliases: list[tuple[str, str, str]] = field(default_factory=list)
    events: dict[str, EventRecord] = field(default_factory=dict)
    peers: set[str] = field(default_factory=set)
    gap: Gap | None = None
    is_last: bool = False


class HistoryDatabase:
    """One process's connection. All methods raise sqlite3.Error or OSError. A moved file is made again."""

    def __init__(self, settings: HistorySettings, gateway: str) -> None:
        self._settings = settings
        self._gateway = gateway
        self._writer = os.urandom(8).hex()
        self._connection: sqlite3.Connection | None = None
        self._inode = 0

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def _open(self) -> sqlite3.Connection:
        path = self._settings.path
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        if not path.exists():  # closing a descriptor of the file would drop the locks of a query in this process
            path.touch(0o600)  # an id lets anyone resume an anonymous client's stream
        self._inode = path.stat().st_ino
        with ExitStack() as on_failure:
            connection = on_failure.enter_context(closing(sqlite3.connect(path, timeout=LOCK_SECONDS, autocommit=True)))
            (version,) = connection.execute("PRAGMA user_version").fetchone()
            if version > FORMAT:
                raise sqlite3.DatabaseError("a later release of infctl has written it")
            connection.execute("PRAGMA auto_vacuum = INCREMENTAL")
            connection.execute("PRAGMA journal_mode = WAL")
            connection.execute("PRAGMA synchronous = NORMAL")
            connection.execute(f"PRAGMA journal_size_limit = {WAL_BYTES}")
            connection.executescript(TABLES)
            on_failure.pop_all()
        return connection

    @contextmanager
    def _transaction(self) -> Iterator[sqlite3.Connection]:
        """The connection outlasts an error: without one, queries would need new files on a disk that may be full."""
        path = self._settings.path
        if not path.exists() or path.stat().st_ino != self._inode:
            self.close()
        connection = self._connection = self._connection or self._open()
        connection.execute("BEGIN IMMEDIATE")
        try:
            yield connection
            connection.execute("COMMIT")
        finally:
            if connection.in_transaction:
                connection.execute("ROLLBACK")

    def write(self, batch: Batch, now_ms: int) -> None:
        with self._transaction() as connection:
            insert(connection, f"requests ({COLUMNS})", [astuple(row) for row in batch.rows])
            insert(connection, "takeovers", [(row.id, row.started_at) for row in batch.rows if row.term > 1])
            insert(connection, "aliases", batch.aliases)
            self._write_unfinished(connection, batch.unfinished)
            events = [(name, event.at, event.subject, encode(event).decode()) for name, event in batch.events.items()]
            insert(connection, "events", events)
            insert(connection, "gaps", [astuple(batch.gap)] if batch.gap else [])
            if batch.peers:
                names = [("gateway", self._gateway), *(("peer", name) for name in batch.peers)]
                insert(connection, "last_seen", [(kind, name, now_ms, now_ms) for kind, name in names], _WIDEN_TIMES)
            insert(
                connection, "writers", [(self._writer, self._gateway, now_ms, now_ms, batch.is_last)], _UPDATE_WRITER
            )

    def _write_unfinished(self, connection: sqlite3.Connection, rows: dict[int, RequestRow | None]) -> None:
        insert(connection, "unfinished", [(self._writer, serial, *astuple(row)) for serial, row in rows.items() if row])
        if ended := ",".join(str(serial) for serial, row in rows.items() if row is None):
            connection.execute(f"DELETE FROM unfinished WHERE writer = ? AND serial IN ({ended})", (self._writer,))

    def add_to_sums(self) -> bool:
        """Sum the next rows. Return whether there may be more."""
        with self._transaction() as connection:
            (summed,) = connection.execute("SELECT summed FROM about").fetchone()
            rows = select_rows(connection, "requests WHERE number > ? ORDER BY number LIMIT ?", summed, ROWS_AT_ONCE)
            if rows:
                _write_sums(connection, rows)
                last_rows = {row.key: row for row in sorted(rows, key=lambda row: row.started_at)}
                last_uses = {key: int(stamp.ms_of(row.started_at)) for key, row in last_rows.items()}
                insert(connection, "last_seen", [("key", key, at, at) for key, at in last_uses.items()], _WIDEN_TIMES)
                connection.execute("UPDATE about SET summed = ?", (summed + len(rows),))  # numbers have no gaps
        return len(rows) == ROWS_AT_ONCE

    def delete_old(self, now_ms: int) -> bool:
        """Delete some of what is too old. Return whether there may be more."""
        oldest_at = stamp.text_of(now_ms - self._settings.retention_days * DAY)
        oldest_sum_ms = now_ms - RETENTION[DAY]
        with self._transaction() as connection:
            counts = [
                _delete(connection, "requests", "started_at < ? AND +number <= (SELECT summed FROM about)", oldest_at),
                _delete(connection, "events", "at < ?", oldest_at),
                _delete_orphaned_aliases(connection),
            ]
            for length, retention in RETENTION.items():
                counts.append(_delete(connection, "sums", "length = ? AND start_ms < ?", length, now_ms - retention))
            # what completes or qualifies the sums lasts as long as they do
            for table in ("unfinished", "takeovers"):
                _delete(connection, table, "started_at < ?", stamp.text_of(oldest_sum_ms))
            for table, column in (("writers", "seen_ms"), ("last_seen", "seen_ms"), ("gaps", "until_ms")):
                _delete(connection, table, f"{column} < ?", oldest_sum_ms)
            _delete_surplus_cut_rows(connection)
        return ROWS_AT_ONCE in counts

    def make_room(self) -> bool:
        """If the file is too large, delete the oldest requests, or else events or sums. Return whether it did."""
        with self._transaction() as connection:
            pages, free_pages, page_bytes = connection.execute(
                "SELECT * FROM pragma_page_count, pragma_freelist_count, pragma_page_size"
            ).fetchone()
            file_bytes = pages * page_bytes
            if file_bytes > self._settings.max_bytes and free_pages:
                connection.execute(f"PRAGMA incremental_vacuum({ROWS_AT_ONCE})").fetchall()
                return True
            # It grows only while it is smaller than the free space, which etcd may need.
            available_bytes = file_bytes + shutil.disk_usage(self._settings.path.parent).free
            limit = min(self._settings.max_bytes, max(MIN_BYTES, file_bytes, available_bytes // 2))
            if (pages - free_pages) * page_bytes <= FULL_SHARE * limit:
                return False
            count = min(ROWS_AT_ONCE, limit // (100 * ROW_BYTES))  # about a hundredth of the file
            is_summed = "number <= (SELECT summed FROM about)"
            return bool(
                _delete_orphaned_aliases(connection)
                or _delete(connection, "requests", f"{is_summed} ORDER BY number", count=count)
                or _delete(connection, "events", "1 ORDER BY at", count=count)
                or _delete(connection, "sums", "1 ORDER BY rowid", count=count)
            )


def _write_sums(connection: sqlite3.Connection, rows: list[RequestRow]) -> None:
    table: dict[tuple[int, int, str, str], Sums] = defaultdict(Sums)
    for (minute, key, model), sums in sum_by_minute(rows).items():
        for length in RETENTION:
            add_sums(table[length, floor_to(minute, length), key, model], sums)
    stored = select(
        connection,
        tuple[tuple[int, int, str, str], Sums],
        "json_array(json(labels), json(sums))",
        """(SELECT value AS labels FROM json_each(?)) CROSS JOIN sums
        ON length = json_extract(labels, '$[0]') AND start_ms = json_extract(labels, '$[1]')
        AND "key" = json_extract(labels, '$[2]') AND model = json_extract(labels, '$[3]')""",
        msgspec.json.encode(list(table)).decode(),
    )
    for labels, sums in stored:
        add_sums(table[labels], sums)
    insert(connection, "sums", [(*labels, msgspec.json.encode(sums).decode()) for labels, sums in table.items()])


def _delete(
    connection: sqlite3.Connection, table: str, condition: str, *values: object, count: int = ROWS_AT_ONCE
) -> int:
    """Delete up to `count` rows, and return their number."""
    chosen = f"SELECT rowid FROM {table} WHERE {condition} LIMIT {count}"
    return connection.execute(f"DELETE FROM {table} WHERE rowid IN ({chosen})", values).rowcount


def _delete_surplus_cut_rows(connection: sqlite3.Connection) -> None:
    """They become a gap, because summing them would count those twice that another gateway has finished."""
    surplus = f"unfinished WHERE rowid <= (SELECT rowid FROM unfinished ORDER BY rowid DESC LIMIT {MAX_CUT_ROWS}, 1)"
    times = "1000 * strftime('%s', min(started_at)), 1000 * strftime('%s', max(started_at))"
    connection.execute(f"INSERT INTO gaps SELECT gateway_id, {times}, count(*) FROM {surplus} GROUP BY gateway_id")
    connection.execute(f"DELETE FROM {surplus}")


def _delete_orphaned_aliases(connection: sqlite3.Connection) -> int:
    is_first = f"rowid < (SELECT min(rowid) FROM aliases) + {ROWS_AT_ONCE}"
    return _delete(connection, "aliases", f"{is_first} AND started_at < (SELECT min(started_at) FROM requests)")
