"""`--since` and `--until`, and the names in the CSV of `infctl usage`."""

import time
from datetime import datetime, timedelta

import pytest

from infctl.cli.period import parse_period
from infctl.domain.errors import UsageError
from infctl.view.history.usage import csv_row

NOW = datetime(2027, 3, 28, 14, 3)  # Berlin's clocks have skipped an hour this night


@pytest.fixture(autouse=True)
def in_berlin(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


def parse(since, until):
    period = parse_period(since, until, timedelta(hours=1), NOW)
    return tuple(moment and f"{datetime.fromtimestamp(moment / 1000):%d %H:%M}" for moment in period)


@pytest.mark.parametrize(
    ("since", "until", "period"),
    [
        ("14:00", "14:05", ("28 14:00", "28 14:05")),
        ("15:00", "15:05", ("27 15:00", "27 15:05")),
        ("23:50", "0:10", ("27 23:50", "28 00:10")),
        ("1d", "", ("27 13:03", None)),
        ("90", "", ("28 14:01", None)),
        ("yesterday", "today", ("27 00:00", "28 00:00")),
        ("2027-03-01 09:00", "10:00", ("01 09:00", "01 10:00")),
        ("2027-03-28T10:00:00Z", "5m", ("28 12:00", "28 13:58")),
        ("", "9:00", ("28 08:00", "28 09:00")),
    ],
)
def test_periods(since, until, period):
    assert parse(since, until) == period


@pytest.mark.parametrize(
    ("since", "until"),
    [("14:00", "13:00"), ("25:00", ""), ("-5m", ""), ("nan", ""), ("2027-02-30", ""), ("2028-01-01", ""), ("1h", "2h")],
)
def test_bad_periods(since, until):
    with pytest.raises(UsageError):
        parse(since, until)


@pytest.mark.parametrize(
    "name", ["=cmd|' /C calc'!A0", "+1", "-2", "@x", "007", "1e5", "true", "mar-1", "sept2", "\t=1"]
)
def test_names_stay_text_in_a_spreadsheet(name):
    assert csv_row({"key": name, "model": "marketing-1b-chat"}) == {"key": f"'{name}", "model": "marketing-1b-chat"}
