"""The gap and the recovery curve that the benchmarks compute from their observations."""

import pytest

from bench.recovery.arrivals import RESUMED_FRAMES, pause
from bench.recovery.curve import Replay, curve, draw_chart


def steps(first, step, count):
    return [first + n * step for n in range(count)]


def test_pause_excludes_usual_step():
    before = steps(0.0, 0.02, 50)
    after = steps(1.5, 0.02, RESUMED_FRAMES)
    assert pause([*before, *after], fault_at=0.99) == pytest.approx(1.5 - 0.98 - 0.02)


def test_pause_starts_after_frames_in_flight():
    before = steps(0.0, 0.02, 50)
    after = steps(1.5, 0.02, RESUMED_FRAMES)
    assert pause([*before, *after], fault_at=0.97) == pytest.approx(1.5 - 0.98 - 0.02)


def test_later_pause_is_ignored():
    late = [*steps(0.0, 0.02, 50), *steps(1.1, 0.02, 5), *steps(9.0, 0.02, RESUMED_FRAMES)]
    assert pause(late, fault_at=0.985) == pytest.approx(1.1 - 0.98 - 0.02)


def test_unresumed_stream_has_no_pause():
    assert pause(steps(0.0, 0.02, 50), fault_at=0.95) is None


def test_the_curve_ends_with_all_streams_back_and_nothing_in_prefill():
    replays = [Replay(0.1, 0.5, 100), Replay(0.1, 1.0, 200), Replay(0.6, 2.0, 400)]
    points = curve(replays, points=4)
    assert [point.seconds for point in points] == [0.0, 0.5, 1.0, 1.5, 2.0]
    assert [point.back for point in points] == [0, 1, 2, 2, 3]
    assert [point.waiting for point in points] == [3, 1, 0, 0, 0]
    assert [point.prefill_tokens for point in points] == [0, 200, 400, 400, 0]
    assert len(draw_chart(points)) == 6


def test_empty_curve_is_drawn():
    assert draw_chart(curve([]))
