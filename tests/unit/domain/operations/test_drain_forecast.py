"""The drain forecast: which streams finish, migrate or are interrupted."""

from infctl.domain.operations.drain import DrainSchedule
from infctl.domain.operations.drain_forecast import Forecast, RunningStream, forecast

TIMES = DrainSchedule(hand_over=120.0, stop=870.0, kill=900.0)


def stream(max_tokens: int, *, age: float = 10.0, left: float = 600.0, movable: bool = True) -> RunningStream:
    return RunningStream(age=age, max_tokens=max_tokens, prompt=100, left=left, movable=movable)


def test_streams_finish_move_or_are_cut() -> None:
    """Three streams of ten seconds with 300 tokens: ten tokens a second each."""
    streams = [stream(200), stream(5000), stream(50_000, left=9000.0, movable=False)]
    assert forecast(streams, TIMES, 300, 4) == Forecast(finish=1, move=1, cut=1, replayed=200, room=4)


def test_without_room_a_stream_stays_to_its_end_or_is_cut() -> None:
    streams = [stream(5000), stream(50_000, left=9000.0)]
    assert forecast(streams, TIMES, 200, 0) == Forecast(finish=1, cut=1)
    assert forecast(streams, TIMES, 200, 1) == Forecast(finish=0, move=1, cut=1, replayed=200, room=1)


def test_stream_without_output_runs_until_deadline() -> None:
    assert forecast([stream(10, left=100.0)], TIMES, 0, 0) == Forecast(finish=1)
    assert forecast([stream(10, left=1000.0)], TIMES, 0, 0) == Forecast(cut=1)
    assert forecast([], TIMES, 0, 3) == Forecast(room=3)
