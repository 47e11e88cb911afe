"""Hands rows to a thread that writes the history, so that a slow or full disk never delays a request.

Invariants: the thread has one batch at a time, and tries it until it is written. Meanwhile rows wait in the next batch,
up to a bound, and those beyond it are recorded as a gap.
"""

import asyncio
import contextlib
import math
import sqlite3
import threading
import time
from collections.abc import Iterable

import structlog

from infctl.store import stamp
from infctl.store.records.cluster import EventRecord
from infctl.store.records.history import Gap, RequestRow, alias_of
from infctl_daemon.gateway.history.database import Batch, HistoryDatabase, HistorySettings

MAX_QUEUED_ROWS = 50_000  # about 30 MB while the disk hangs
SUM_SECONDS = 10.0  # queries sum the newer rows themselves
DELETE_SECONDS = 600.0  # nothing beside a retention of days
RETRY_SECONDS = 1.0  # cheap on a full disk, and `doctor` is content soon after it has room
SLOW_SECONDS = 10.0  # longer than a wait for another worker's transaction
CLOSE_SECONDS = 2.0  # a hung disk must not delay a restart
GAP_REPORT_SECONDS = 86_400.0  # so that a daily run of `doctor` sees it
log = structlog.get_logger()


class HistoryWriter:
    """Its methods are for the event loop. A request has a `serial` number of its caller's choice."""

    def __init__(self, settings: HistorySettings, gateway: str) -> None:
        self.dropped_rows = 0
        self._path = settings.path
        self._gateway = gateway
        self._database = HistoryDatabase(settings, gateway)
        self._batch = Batch()
        self._running_serials: set[int] = set()  # whose rows the thread has got
        self._writing: Batch | None = None  # the thread clears it
        self._flushed_at = -math.inf
        self._dropped_at = -math.inf
        self._error = ""
        self._has_batch = threading.Event()
        # not an executor's thread, which on a hung disk would keep the process from exiting
        self._thread = threading.Thread(target=self._run, name="history", daemon=True)

    def put_unfinished(self, serial: int, row: RequestRow) -> None:
        """Record how far a request has come, in case this process does not see its end."""
        if serial in self._running_serials or len(self._batch.unfinished) < MAX_QUEUED_ROWS:
            self._batch.unfinished[serial] = row

    def finish(self, serial: int, row: RequestRow | None) -> None:
        """Record a request's end; None if it does not count."""
        if serial in self._running_serials:
            self._batch.unfinished[serial] = None
        else:
            self._batch.unfinished.pop(serial, None)
        if row is None:
            return
        if len(self._batch.rows) < MAX_QUEUED_ROWS:
            self._batch.rows.append(row)
            return
        self.dropped_rows += 1
        self._dropped_at = time.monotonic()
        started_ms = int(stamp.ms_of(row.started_at))
        gap = self._batch.gap or Gap(self._gateway, started_ms, started_ms, 0)
        rows = (gap.rows or 0) + 1
        self._batch.gap = Gap(self._gateway, min(gap.since_ms, started_ms), max(gap.until_ms, started_ms), rows)

    def add_aliases(self, row: RequestRow, names: Iterable[str]) -> None:
        if len(self._batch.aliases) < MAX_QUEUED_ROWS:
            self._batch.aliases += [(alias_of(name), row.id, row.started_at) for name in names]

    def add_event(self, name: str, event: EventRecord) -> None:
        if len(self._batch.events) < MAX_QUEUED_ROWS:
            self._batch.events[name] = event

    def flush(self, peers: Iterable[str] = ()) -> None:
        """Start to write what has gathered, unless the thread is busy. `peers` are the gateways that run now."""
        batch = self._batch
        now = time.monotonic()
        is_due = (
            batch.rows or batch.unfinished or batch.events or batch.is_last or now >= self._flushed_at + SUM_SECONDS
        )
        if self._writing is not None or not is_due:
            return
        for serial, row in batch.unfinished.items():
            if row is None or row.is_cut:
                self._running_serials.discard(serial)
            else:
                self._running_serials.add(serial)
        if self._flushed_at == -math.inf:
            self._thread.start()
        if now // SUM_SECONDS != self._flushed_at // SUM_SECONDS:
            batch.peers = {self._gateway, *peers}
        self._flushed_at = now
        self._batch = Batch()
        self._writing = batch
        self._has_batch.set()

    async def close(self) -> None:
        if self._flushed_at == -math.inf:
            return
        self._batch.is_last = True
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_SECONDS):
                while not self._error and (self._batch.is_last or self._writing is not None):
                    self.flush()
                    await asyncio.sleep(0.01)

    @property
    def is_behind(self) -> bool:
        """Whether rows wait for the disk, so that queries lack them."""
        return bool(self._error) or (self._writing is not None and time.monotonic() > self._flushed_at + SLOW_SECONDS)

    @property
    def problem(self) -> str:
        """What `doctor` reports, as "cause; hint", or ""."""
        now = time.monotonic()
        lost = f", and has lost {self.dropped_rows} requests" if now < self._dropped_at + GAP_REPORT_SECONDS else ""
        if self._error:
            hint = f"free space for {self._path}, check its permissions, or move it away if it is damaged"
            return f"cannot write its request history ({self._error}){lost}; {hint}"
        if self.is_behind:
            return f"has waited {now - self._flushed_at:.0f} s to write its request history{lost}; check {self._path}"
        return f"could not write its request history for a while{lost}; infctl usage says when" if lost else ""

    def _run(self) -> None:
        summed_at = deleted_at = -math.inf
        while True:
            self._has_batch.wait()
            self._has_batch.clear()
            batch = self._writing
            assert batch is not None
            while not self._try_write(batch):
                time.sleep(RETRY_SECONDS)
            if batch.is_last:
                self._database.close()
                self._writing = None
                return
            self._writing = None
            now = time.monotonic()
            try:
                # With more to do, one step follows each batch, so that new rows and other workers get their turn.
                if now >= summed_at + SUM_SECONDS and not (self._database.add_to_sums() | self._database.make_room()):
                    summed_at = now
                if now >= deleted_at + DELETE_SECONDS and not self._database.delete_old(int(stamp.now_ms())):
                    deleted_at = now
            except (sqlite3.Error, OSError) as error:
                self._note_error(error)

    def _try_write(self, batch: Batch) -> bool:
        try:
            self._database.write(batch, int(stamp.now_ms()))
        except (sqlite3.Error, OSError) as error:
            self._note_error(error)
            return False
        self._error = ""
        return True

    def _note_error(self, error: Exception) -> None:
        if not self._error:
            log.warning("history.failed", path=str(self._path), why=str(error), hint="run infctl doctor")
        self._error = str(error).replace(";", ",")
