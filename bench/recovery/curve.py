"""Recovery curves: the number of resumed streams and of tokens in prefill, over time."""

from __future__ import annotations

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
    last = max((one.back for one in replays), default=0.0)
    found = []
    for n in range(points + 1):
        at = last * n / points
        flying = sum(one.tokens for one in replays if one.sent <= at < one.back)
        back = sum(one.back <= at for one in replays)
        found.append(Point(round(at, 3), back, sum(one.sent > at for one in replays), flying))
    return found


def drawn(points: Sequence[Sequence[float]]) -> list[str]:
    """Draw one line per point, with bars for resumed streams (`#`) and tokens in prefill (`=`)."""
    most = max((point[1] for point in points), default=0) or 1
    tokens = max((point[3] for point in points), default=0) or 1
    lines = [f"{'seconds':>8}  {'streams resumed':{WIDTH + 7}}  tokens in prefill"]
    for seconds, back, _, flying in points:
        bars = "#" * round(WIDTH * back / most), "=" * round(WIDTH * flying / tokens)
        lines.append(f"{seconds:8.2f}  {bars[0]:{WIDTH}} {back:6.0f}  {bars[1]:{WIDTH}} {flying:7.0f}")
    return lines
