"""A measured figure beside its bound, and how far the turns that it is made of agree."""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from typing import Any

DOUBT = 0.05  # on either side of an interval


def interval(turns: Sequence[float]) -> tuple[float, float] | None:
    """Holds the true median nine times of ten or more, however turns scatter (the sign test's). None: too few."""
    ordered, count = sorted(turns), len(turns)
    outside = 0
    while sum(math.comb(count, k) for k in range(outside + 1)) <= DOUBT * 2**count:
        outside += 1
    return (ordered[outside - 1], ordered[-outside]) if outside else None


def judge(what: str, turns: Sequence[float], bound: float, tolerated: float | None = None) -> dict[str, Any]:
    """The median of `turns` decides: `met`, `tolerated` or `missed`; `sure` where the whole interval says the same."""

    def word(figure: float) -> str:
        return "met" if figure <= bound else "tolerated" if tolerated and figure <= tolerated else "missed"

    median, ends = statistics.median(turns), interval(turns)
    return {
        "what": what,
        "figure": round(median, 2),
        "interval": ends and [round(end, 2) for end in ends],
        "bound": bound,
        "tolerated": tolerated,
        "verdict": word(median),
        "sure": ends is not None and word(ends[0]) == word(ends[1]),
    }


def lines(report: dict[str, Any]) -> list[str]:
    """Its verdicts, and the peers that were absent."""
    columns = "{:60} {:>8} {:>15} {:>9}  {}"
    said = [columns.format("", "measured", "90 % interval", "at most", "verdict")]
    for one in report["verdicts"]:
        ends = "{:.2f} to {:.2f}".format(*one["interval"]) if one["interval"] else ""
        bound = f"{one['bound']:g}" + (f" ({one['tolerated']:g})" if one["tolerated"] else "")
        doubt = ", within the noise" if ends and not one["sure"] else ""
        said.append(columns.format(one["what"], f"{one['figure']:.2f}", ends, bound, one["verdict"] + doubt))
    return said + [f"{name}: {why}" for name, why in report["versions"].items() if why.startswith("absent")]
