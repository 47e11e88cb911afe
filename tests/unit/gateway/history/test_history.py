"""The history's file, read as the CLI reads it: exact sums, bounds, and disks that fail."""

import asyncio
import random
import sqlite3
import statistics
import threading
import time
from contextlib import closing
from datetime import datetime, timedelta
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from infctl.client.connect import ClusterTarget
from infctl.client.query.history import History
from infctl.store.histogram import percentile_ms
from infctl.store.records.cluster import EventRecord
from infctl.store.stamp import ms_of, now_ms, text_of
from infctl.store.usage_sums import DAY, HOUR, MINUTE, floor_to
from infctl.view.history.merge import RequestFilter, round_period
from infctl.view.history.usage import list_midnights, usage_views
from infctl_daemon.gateway.history import database as database_module
from infctl_daemon.gateway.history import writer as writer_module
from infctl_daemon.gateway.history.database import Batch, HistoryDatabase, HistorySettings
from infctl_daemon.gateway.history.writer import HistoryWriter
from tests.support.clients.stream_client import until
from tests.support.monitoring.history import fill, make_row, serving

TARGET = ClusterTarget((), "default", "a test")


@pytest.fixture
def settings(tmp_path):
    return HistorySettings(tmp_path / "a b?" / "history.sqlite", 30, 1 << 30)


@pytest.fixture
def rng():
    return random.Random(0)


def write(settings, batch, time_ms, name="gw1"):
    with closing(HistoryDatabase(settings, name)) as database:
        database.write(batch, int(time_ms))


def ask(*gateways):
    return History({gateway.gateway: gateway for gateway in gateways}, TARGET)


async def list_all(history):
    return await history.list_requests(RequestFilter(0, int(now_ms() + DAY)), "age", 50_000)


async def total_of(history, since_ms=0):
    table = await history.sum_usage(*round_period(since_ms, None, now_ms()), 0, ())
    (total,) = table.sums.values()
    return total


async def test_sums_of_any_period_equal_its_rows(settings, rng):
    now = now_ms()
    rows = [make_row(now - rng.uniform(0, 6 * DAY), rng, key=rng.choice("abc")) for _ in range(3000)]
    fill(settings, rows[:1500], now)
    fill(settings, rows[1500:2900], now)  # another worker adds to the same periods
    write(settings, Batch(rows=rows[2900:], is_last=True), now)  # not summed yet
    async with serving(settings) as gateway:
        for _ in range(25):
            since_ms, until_ms = round_period(*sorted(now - rng.uniform(0, 6 * DAY) for _ in range(2)), now)
            table = await ask(gateway).sum_usage(since_ms, until_ms, rng.choice((0, HOUR)), ("key",))
            for key in "abc":
                expected = [row for row in rows if row.key == key and since_ms <= ms_of(row.started_at) < until_ms]
                parts = [sums for (_, name, _), sums in table.sums.items() if name == key]
                assert sum(sums.requests for sums in parts) == len(expected)
                assert sum(sums.output_tokens for sums in parts) == sum(row.output_tokens for row in expected)
        total = await total_of(ask(gateway))
        last_uses = await ask(gateway).find_last_uses()
    exact = statistics.quantiles([row.ttft_ms for row in rows], n=100)
    for percent in (50, 95, 99):
        assert percentile_ms(total.ttft, percent) == pytest.approx(exact[percent - 1], rel=0.05)
    assert text_of(last_uses["a"]) == max(row.started_at for row in rows if row.key == "a")


@pytest.mark.parametrize("zone", ["UTC0", "PST8", "IST-5:30"])
@pytest.mark.parametrize("step_ms", [0, HOUR])
async def test_days_are_local(settings, rng, monkeypatch, request, zone, step_ms):
    request.addfinalizer(time.tzset)
    with monkeypatch.context() as patch:
        patch.setenv("TZ", zone)
        time.tzset()
        today = datetime.now().replace(hour=0, minute=0, second=0, microsecond=0)
        starts = [today - timedelta(days=days, hours=hours) for days in range(6) for hours in (1, 23)]
        starts += [today - timedelta(days=1, minutes=minutes) for minutes in (-1, 1)]
        fill(settings, [make_row(start.timestamp() * 1000, rng) for start in starts], now_ms())
        period = round_period((today - timedelta(days=6)).timestamp() * 1000, None, now_ms())
        async with serving(settings) as gateway:
            table = await ask(gateway).sum_usage(*period, step_ms, (), list_midnights(*period, now_ms()))
        days = [(view.status.day, view.status.requests) for view in usage_views(table, ["day"], now_ms())]
    assert days == [(f"{today - timedelta(days=ago):%Y-%m-%d}", 3 if ago <= 2 else 2) for ago in range(6, 0, -1)]


async def test_tokens_and_waits_are_plotted_in_the_minutes_they_took(settings, rng):
    start = floor_to(now_ms() - HOUR, MINUTE)
    times = {"prepare_ms": 0, "slot_ms": 90_000, "ttft_ms": 120_000, "duration_ms": 240_000}
    fill(settings, [make_row(start, rng, output_tokens=600, **times)], now_ms())
    async with serving(settings) as gateway:
        table = await ask(gateway).sum_usage(start, start + HOUR, MINUTE, ())
    minutes = [(sums.requests, sums.queued_ms, sums.generated_tokens) for _, sums in sorted(table.sums.items())]
    assert minutes == [(1, 60_000, 0), (0, 30_000, 0), (0, 0, 300), (0, 0, 300)]


async def test_old_rows_and_events_go_and_their_sums_stay(settings, rng):
    now = int(now_ms())
    rows = [make_row(now - days * DAY, rng) for days in (401.1, 31, 29)]
    events = {row.id: EventRecord(at=row.started_at, kind="k", subject="group/a", actor="a") for row in rows}
    write(settings, Batch(events=events), now)
    fill(settings, rows, now)
    async with serving(settings) as gateway:
        assert await list_all(ask(gateway)) == rows[2:]
        assert list(await ask(gateway).list_events(0, now)) == [rows[2].id]
        assert (await total_of(ask(gateway))).requests == 2


@pytest.mark.parametrize("limit", ["maxBytes", "free space"])
async def test_a_full_file_drops_its_oldest_rows_and_keeps_their_sums(settings, rng, monkeypatch, limit):
    if limit == "maxBytes":
        settings = HistorySettings(settings.path, 30, 1 << 20)
    else:
        monkeypatch.setattr(database_module, "MIN_BYTES", 1 << 20)
        monkeypatch.setattr(database_module.shutil, "disk_usage", lambda path: SimpleNamespace(free=1000))
    rows = [make_row(now_ms() - HOUR + 100 * number, rng) for number in range(8000)]
    for first in range(0, len(rows), 200):
        fill(settings, rows[first : first + 200], now_ms())
    assert settings.path.stat().st_size < 1.1 * 2**20
    async with serving(settings) as gateway:
        remaining_rows = await list_all(ask(gateway))
        assert len(remaining_rows) > 2000
        assert remaining_rows == rows[-len(remaining_rows) :]
        assert (await total_of(ask(gateway))).requests == len(rows)


async def test_a_lower_limit_shrinks_the_file(settings, rng):
    fill(settings, [make_row(now_ms() - HOUR, rng) for _ in range(10_000)], now_ms())
    fill(HistorySettings(settings.path, 30, 1 << 20), [], now_ms())
    assert settings.path.stat().st_size <= 1 << 20


async def test_a_request_that_two_gateways_had_counts_once(tmp_path, rng):
    first, second = (HistorySettings(tmp_path / name, 30, 1 << 30) for name in "ab")
    start = floor_to(now_ms() - HOUR, MINUTE) - 2000
    times = {"prepare_ms": 0, "slot_ms": 3000, "prefill_ms": 500, "decode_ms": 500, "ttft_ms": 3500}
    taken, lost, cut_twice = (make_row(start, rng, outcome="running", output_tokens=10, **times) for _ in range(3))
    write(first, Batch(unfinished=dict(enumerate((taken, lost, cut_twice)))), start + 4000, "a")
    # the second gateway knows only when it was admitted, which was in the next minute
    end = {"started_at": text_of(start + 3000), "slot_ms": 0, "prefill_ms": 0, "ttft_ms": None, "term": 2}
    finished = replace(taken, outcome="completed", output_tokens=50, recovery_ms=2500, duration_ms=3000, **end)
    batch = Batch(rows=[finished], unfinished={0: replace(cut_twice, output_tokens=20, **end)}, is_last=True)
    write(second, batch, start + 9000, "b")
    async with serving(first, "a") as a, serving(second, "b") as b, serving(second, "shares-its-folder") as c:
        history = ask(a, b, c)
        total = await total_of(history)
        assert (total.requests, total.cut, total.output_tokens) == (3, 2, 80)
        assert history.notes == [next(note for note in history.gaps if "gateway/a was killed" in note)]
        periods = ((start - 58_000, start + 2000), (start + 2000, start + 62_000))
        tables = [await history.sum_usage(*period, 0, ()) for period in periods]
        assert [sums.requests for table in tables for sums in table.sums.values()] == [1, 2]
        assert sorted(row.output_tokens for row in await list_all(history)) == [10, 20, 50]
        (whole,) = await history.find_requests(taken.id)
    assert (whole.ttft_ms, whole.slot_ms, whole.decode_ms, whole.recovery_ms) == (3500, 3000, 1000, 1500)
    assert whole.duration_ms == 6000


async def test_gateways_without_an_answer_are_named(settings, rng):
    fill(settings, [make_row(now_ms(), rng)], now_ms())
    write(settings, Batch(peers={"gone", "off"}), now_ms())
    write(settings, Batch(peers={"gone-before"}, is_last=True), now_ms() - DAY)
    async with serving(settings) as gateway, serving(None, "off") as off:
        history = ask(gateway, off, replace(gateway, gateway="silent", stats={"admin": ""}))
        assert (await total_of(history, now_ms() - HOUR)).requests == 1
        earlier = ask(gateway)
        await earlier.sum_usage(*round_period(now_ms() - 9 * DAY, now_ms() - 8 * DAY, now_ms()), 0, ())
    assert not earlier.notes
    assert set(history.missing) == {"gone", "off", "silent"}
    assert "retentionDays is 0" in history.missing["off"]


async def test_a_time_without_writes_is_a_gap_until_another_process_writes(settings, rng):
    async def list_notes(minutes_ago):
        history = ask(gateway)
        await history.sum_usage(*round_period(now_ms() - minutes_ago * MINUTE, None, now_ms()), 0, ())
        return history.notes

    write(settings, Batch(), now_ms() - HOUR)
    async with serving(settings) as gateway:
        assert ["could not write" in note for note in await list_notes(5)] == [True]
        write(settings, Batch(is_last=True), now_ms() - 10 * MINUTE)
        assert not await list_notes(5)
        assert await list_notes(15)


async def test_cut_requests_beyond_their_bound_become_a_gap(settings, rng, monkeypatch):
    monkeypatch.setattr(database_module, "MAX_CUT_ROWS", 2)
    rows = [make_row(now_ms() - HOUR, rng, outcome="running") for _ in range(5)]
    write(settings, Batch(unfinished=dict(enumerate(rows)), is_last=True), now_ms())
    fill(settings, [], now_ms())
    async with serving(settings) as gateway:
        history = ask(gateway)
        assert (await total_of(history, now_ms() - DAY)).cut == 2
    assert ["could not record 3 requests" in note for note in history.notes] == [True]


async def write_until(writer, condition, description):
    def flush():
        writer.flush()
        return condition()

    await until(flush, 30, description, every=0.01)


async def test_a_hung_disk_costs_only_the_rows_beyond_the_queue(settings, rng, monkeypatch):
    monkeypatch.setattr(writer_module, "MAX_QUEUED_ROWS", 5)
    monkeypatch.setattr(writer_module, "SLOW_SECONDS", 0)
    disk_is_back = threading.Event()
    write_now = HistoryDatabase.write
    monkeypatch.setattr(HistoryDatabase, "write", lambda *arguments: disk_is_back.wait(30) and write_now(*arguments))
    writer = HistoryWriter(settings, "gw1")
    for serial in range(9):
        writer.finish(serial, make_row(now_ms(), rng))
        writer.flush()
    assert "to write its request history, and has lost 3 requests" in writer.problem
    disk_is_back.set()
    await write_until(writer, lambda: "for a while" in writer.problem, "it writes again")
    await writer.close()
    async with serving(settings) as gateway:
        history = ask(gateway)
        assert (await total_of(history)).requests == 6
    assert ["could not record 3 requests" in note for note in history.notes] == [True]


@pytest.mark.parametrize("damage", ["not a database", "a later release"])
async def test_an_unusable_file_is_left_alone_and_loses_no_new_row(settings, rng, monkeypatch, damage):
    monkeypatch.setattr(writer_module, "RETRY_SECONDS", 0.01)
    settings.path.parent.mkdir()
    if damage == "not a database":
        settings.path.write_text("notes\n" * 100)
    else:
        with closing(sqlite3.connect(settings.path)) as connection:
            connection.execute("PRAGMA user_version = 2")
    content = settings.path.read_bytes()
    writer = HistoryWriter(settings, "gw1")
    writer.finish(0, row := make_row(now_ms(), rng))
    await write_until(writer, lambda: damage in writer.problem, "it reports the file")
    assert settings.path.rename(settings.path.with_name("damaged")).read_bytes() == content
    await write_until(writer, lambda: not writer.problem, "it writes again")
    await writer.close()
    async with serving(settings) as gateway:
        assert await list_all(ask(gateway)) == [row]
    assert settings.path.stat().st_mode & 0o077 == 0


async def test_workers_may_create_the_file_at_once(settings, rng):
    writers = [HistoryWriter(settings, "gw1") for _ in range(6)]
    for writer in writers:
        writer.finish(0, make_row(now_ms(), rng))
        writer.flush()
    for writer in writers:
        await write_until(writer, lambda writer=writer: writer._writing is None, "it has written")
    await asyncio.gather(*(writer.close() for writer in writers))
    async with serving(settings) as gateway:
        assert (await total_of(ask(gateway))).requests == 6
