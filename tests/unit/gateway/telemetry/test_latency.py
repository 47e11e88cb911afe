"""Latency statistics per launch, and their expiry."""

from __future__ import annotations

import pytest

from infctl_daemon.gateway.telemetry.latency import SAMPLES, WINDOW, LatencyStats, LatencyTracker, quantile


def test_the_times_are_those_of_the_last_minute() -> None:
    tracker = LatencyTracker()
    for n in range(10):
        tracker.first_token(n, "a-1", 0.1 * (n + 1), now=0.0)
        tracker.ended(n, "a-1", 11, now=1.0)
    pace = tracker.latencies({}, now=2.0)["a-1"]
    assert (pace.ttft_ms, pace.ttft_p95_ms, pace.itl_ms) == (600.0, 1000.0, 100.0)
    assert tracker.latencies({}, now=2.0 + WINDOW) == {}


def test_tokens_count_while_they_come_and_once_they_ended() -> None:
    tracker = LatencyTracker()
    tracker.first_token("x", "a-1", 0.1, now=10.0)
    assert tracker.latencies({"a-1": {}}, now=10.0)["a-1"].tokens_per_s == 0.0
    assert tracker.latencies({"a-1": {"running": 100}}, now=12.0)["a-1"].tokens_per_s == 50.0
    tracker.ended("x", "a-1", 140, now=13.0)
    assert tracker.latencies({}, now=14.0)["a-1"].tokens_per_s == 20.0
    assert tracker.latencies({}, now=18.0)["a-1"].tokens_per_s == 0.0


def test_who_never_spoke_and_who_said_one_token_have_no_spacing() -> None:
    tracker = LatencyTracker()
    tracker.ended("silent", "a-1", 0, now=1.0)
    assert tracker.latencies({}, now=1.0) == {}
    tracker.first_token("short", "a-1", 0.2, now=1.0)
    tracker.ended("short", "a-1", 1, now=1.0)
    assert tracker.latencies({}, now=1.0) == {"a-1": LatencyStats(0.0, 200.0, 200.0, None)}


def test_what_is_kept_is_bounded() -> None:
    tracker = LatencyTracker()
    for n in range(10 * SAMPLES):
        tracker.first_token(n, f"a-{n % 4}", 0.1, now=float(n))
        tracker.ended(n, f"a-{n % 4}", 5, now=n + 0.5)
        tracker.latencies({}, now=n + 0.5)
    assert not tracker._first_token_at
    assert all(len(one.ttfts) <= SAMPLES and len(one.totals) < 10 for one in tracker._launches.values())


@pytest.mark.parametrize(("share", "found"), [(0.0, 1.0), (0.5, 3.0), (0.95, 4.0), (1.0, 4.0)])
def test_a_quantile_is_one_of_the_values(share: float, found: float) -> None:
    assert quantile([4.0, 1.0, 3.0, 2.0], share) == found
    assert quantile([], share) is None


def test_running_streams_count_towards_itl():
    tracker = LatencyTracker()
    tracker.first_token("attempt", "a-1", 0.2, now=0.0)
    assert tracker.latencies({"a-1": {"attempt": 401}}, now=100.0)["a-1"].itl_ms == 250.0
