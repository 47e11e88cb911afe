"""Latency statistics per launch, and their expiry."""

import pytest

from infctl_daemon.gateway.telemetry.latency import SAMPLES, WINDOW, LatencyStats, LatencyTracker, quantile


def test_latencies_cover_the_last_minute() -> None:
    tracker = LatencyTracker()
    for n in range(10):
        tracker.first_token(n, "a-1", 0.1 * (n + 1), now=0.0)
        tracker.ended(n, "a-1", 11, now=1.0)
    stats = tracker.latencies({}, now=2.0)["a-1"]
    assert (stats.ttft_ms, stats.ttft_p95_ms, stats.itl_ms) == (600.0, 1000.0, 100.0)
    assert tracker.latencies({}, now=2.0 + WINDOW) == {}


def test_throughput_counts_running_and_ended_attempts() -> None:
    tracker = LatencyTracker()
    tracker.first_token("x", "a-1", 0.1, now=10.0)
    assert tracker.latencies({"a-1": {}}, now=10.0)["a-1"].tokens_per_s == 0.0
    assert tracker.latencies({"a-1": {"running": 100}}, now=12.0)["a-1"].tokens_per_s == 50.0
    tracker.ended("x", "a-1", 140, now=13.0)
    assert tracker.latencies({}, now=14.0)["a-1"].tokens_per_s == 20.0
    assert tracker.latencies({}, now=18.0)["a-1"].tokens_per_s == 0.0


def test_itl_needs_two_tokens() -> None:
    tracker = LatencyTracker()
    tracker.ended("silent", "a-1", 0, now=1.0)
    assert tracker.latencies({}, now=1.0) == {}
    tracker.first_token("short", "a-1", 0.2, now=1.0)
    tracker.ended("short", "a-1", 1, now=1.0)
    assert tracker.latencies({}, now=1.0) == {"a-1": LatencyStats(0.0, 200.0, 200.0, None)}


def test_samples_are_bounded() -> None:
    tracker = LatencyTracker()
    for n in range(10 * SAMPLES):
        tracker.first_token(n, f"a-{n % 4}", 0.1, now=float(n))
        tracker.ended(n, f"a-{n % 4}", 5, now=n + 0.5)
        tracker.latencies({}, now=n + 0.5)
    assert not tracker._first_token_at
    assert all(len(samples.ttfts) <= SAMPLES and len(samples.totals) < 10 for samples in tracker._launches.values())


@pytest.mark.parametrize(("share", "expected"), [(0.0, 1.0), (0.5, 3.0), (0.95, 4.0), (1.0, 4.0)])
def test_a_quantile_is_one_of_the_values(share: float, expected: float) -> None:
    assert quantile([4.0, 1.0, 3.0, 2.0], share) == expected
    assert quantile([], share) is None


def test_running_streams_count_towards_itl():
    tracker = LatencyTracker()
    tracker.first_token("attempt", "a-1", 0.2, now=0.0)
    assert tracker.latencies({"a-1": {"attempt": 401}}, now=100.0)["a-1"].itl_ms == 250.0
