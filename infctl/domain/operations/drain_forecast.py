"""Forecasts which streams of a drained group will finish, migrate or be interrupted.

The forecast is conservative: every stream uses its whole token limit, and other groups take only what fits.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from infctl.domain.operations.drain import DrainSchedule


@dataclass(frozen=True, slots=True)
class RunningStream:
    """Age in seconds, token limit (`max_tokens`; 0: unknown), prompt tokens, and seconds `left` until its deadline."""

    age: float
    max_tokens: int
    prompt: int
    left: float
    movable: bool


@dataclass(frozen=True, slots=True)
class Forecast:
    """Stream counts by outcome. `replayed`: tokens to prefill again; `room`: free slots in other groups."""

    finish: int = 0
    move: int = 0
    cut: int = 0
    replayed: int = 0
    room: int = 0


def forecast(streams: Sequence[RunningStream], instants: DrainSchedule, tokens: int, room: int) -> Forecast:
    """Forecast a drain. `tokens` is the streams' total output so far, which gives their speed."""
    total_age = sum(stream.age for stream in streams)
    speed = tokens / total_age if total_age > 0 else 0.0
    finish = move = cut = replayed = 0

    def seconds_to_end(stream: RunningStream) -> float:
        seconds_to_limit = (
            (stream.max_tokens - speed * stream.age) / speed if speed and stream.max_tokens else stream.left
        )
        return max(0.0, min(seconds_to_limit, stream.left))

    for stream in sorted(streams, key=seconds_to_end):
        if seconds_to_end(stream) <= instants.hand_over:
            finish += 1
        elif stream.movable and move < room:
            move += 1
            replayed += stream.prompt + round(speed * stream.age)
        elif seconds_to_end(stream) <= instants.stop:
            finish += 1
        else:
            cut += 1
    return Forecast(finish, move, cut, replayed, room)
