"""The tables of the history, and the ways in and out that writing and reading share.

A thread must get the GIL back from a busy event loop after every row that SQLite takes or returns. So many rows go in
with one statement, and come out as one JSON text.
"""

import sqlite3
from collections.abc import Sequence
from itertools import batched, chain
from typing import Any

import msgspec

from infctl.store.records.history import RequestRow

FORMAT = 1
MAX_VARIABLES = 999  # the limit of SQLite before 3.32; it also keeps the cached statements small
COLUMNS = ", ".join(f'"{name}"' for name in RequestRow.__struct_fields__)
ROW_AS_JSON = "json_object({})".format(", ".join(f"'{name}', \"{name}\"" for name in RequestRow.__struct_fields__))

# `requests` up to the number `summed` are in `sums`. `unfinished` ones are in neither, because another gateway may
# finish them; `takeovers` are those that this one did. `writers` are the processes that have written here.
# `last_seen` has the kinds "key", "peer" and "gateway", which is one that wrote here.
TABLES = f"""
BEGIN IMMEDIATE;
CREATE TABLE IF NOT EXISTS about (id, summed);
INSERT INTO about SELECT lower(hex(randomblob(8))), 0 WHERE NOT EXISTS (SELECT 1 FROM about);
CREATE TABLE IF NOT EXISTS requests (number INTEGER PRIMARY KEY AUTOINCREMENT, {COLUMNS});
CREATE INDEX IF NOT EXISTS requests_by_time ON requests (started_at);
CREATE INDEX IF NOT EXISTS requests_by_id ON requests (id);
CREATE TABLE IF NOT EXISTS unfinished (writer, serial, {COLUMNS}, PRIMARY KEY (writer, serial));
CREATE TABLE IF NOT EXISTS takeovers (id, started_at);
CREATE TABLE IF NOT EXISTS aliases (alias, id, started_at);
CREATE INDEX IF NOT EXISTS aliases_by_name ON aliases (alias);
CREATE TABLE IF NOT EXISTS sums (length, start_ms, "key", model, sums, UNIQUE (length, start_ms, "key", model));
CREATE TABLE IF NOT EXISTS events (name PRIMARY KEY, at, subject, record);
CREATE INDEX IF NOT EXISTS events_by_time ON events (at);
CREATE TABLE IF NOT EXISTS writers (writer PRIMARY KEY, gateway, first_ms, seen_ms, has_stopped);
CREATE TABLE IF NOT EXISTS gaps (gateway, since_ms, until_ms, "rows");
CREATE TABLE IF NOT EXISTS last_seen (kind, name, first_ms, seen_ms, PRIMARY KEY (kind, name));
PRAGMA user_version = {FORMAT};
COMMIT;
"""


def insert(connection: sqlite3.Connection, into: str, rows: Sequence[Sequence[Any]], ending: str = "") -> None:
    """Insert or replace rows. `into` names the table, and its columns unless the rows have all."""
    if not rows:
        return
    placeholders = f"({','.join('?' * len(rows[0]))})"
    for batch in batched(rows, MAX_VARIABLES // len(rows[0]), strict=False):
        values = ",".join([placeholders] * len(batch))
        connection.execute(f"REPLACE INTO {into} VALUES {values} {ending}", list(chain.from_iterable(batch)))


def select[T](connection: sqlite3.Connection, kind: type[T], item: str, source: str, *values: object) -> list[T]:
    """Return the JSON `item` of each row that `SELECT * FROM source` finds."""
    query = f"SELECT json_group_array({item}) FROM (SELECT * FROM {source})"
    (text,) = connection.execute(query, values).fetchone()
    return msgspec.json.decode(text, type=list[kind])  # type: ignore[valid-type]


def select_rows(connection: sqlite3.Connection, source: str, *values: object) -> list[RequestRow]:
    return select(connection, RequestRow, ROW_AS_JSON, source, *values)
