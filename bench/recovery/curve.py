"""Recovery curves: the number of resumed streams and of tokens in prefill, over time."""

from collections.abc import Sequence
from typing import NamedTuple

POINTS = 20
WIDTH = 40


class Replay(NamedTuple):
    """One stream's replay. Times are seconds since the fault."""

    sent: float
    back: float
    tokens: int


class Point(NamedTuple):
    seconds: float
    back: int
    waiting: int
    prefill_tokens: int


def curve(replays: Sequence[Replay], points: int = POINTS) -> list[Point]:
    """Sample the recovery at even intervals, from the fault until the last stream resumes."""
    last = max((replay.back for replay in replays), default=0.0)
    samples = []
    for n in range(points + 1):
        at = last * n / points
        in_prefill = sum(replay.tokens for replay in replays if replay.sent <= at < replay.back)
        back = sum(replay.back <= at for replay in replays)
        samples.append(Point(round(at, 3), back, sum(replay.sent > at for replay in replays), in_prefill))
    return samples


def draw_chart(points: Sequence[Sequence[float]]) -> list[str]:
    """Draw one line per point, with bars for resumed streams (`#`) and tokens in prefill (`=`)."""
    max_resumed = max((point[1] for point in points), default=0) or 1
    tokens = max((point[3] for point in points), default=0) or 1
    lines = [f"{'seconds':>8}  {'streams resumed':{WIDTH + 7}}  tokens in prefill"]
    for seconds, back, _, in_prefill in points:
        bars = "#" * round(WIDTH * back / max_resumed), "=" * round(WIDTH * in_prefill / tokens)
        lines.append(f"{seconds:8.2f}  {bars[0]:{WIDTH}} {back:6.0f}  {bars[1]:{WIDTH}} {in_prefill:7.0f}")
    return lines
