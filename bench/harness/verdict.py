"""Judges a measured figure against its limit, with a confidence interval over the rounds."""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from typing import Any

TAIL = 0.05  # probability on each side of the interval


def interval(turns: Sequence[float]) -> tuple[float, float] | None:
    """Return a confidence interval of at least 90 % for the median (sign test), or None for too few rounds."""
    ordered = sorted(turns)
    count = len(turns)
    outside = 0
    while sum(math.comb(count, k) for k in range(outside + 1)) <= TAIL * 2**count:
        outside += 1
    return (ordered[outside - 1], ordered[-outside]) if outside else None


def judge(what: str, turns: Sequence[float], bound: float) -> dict[str, Any]:
    """Compare the median with `bound`: "met" or "missed". `sure` means that the whole interval agrees."""

    def word(figure: float) -> str:
        return "met" if figure <= bound else "missed"

    median = statistics.median(turns)
    ends = interval(turns)
    return {
        "what": what,
        "figure": round(median, 2),
        "interval": ends and [round(end, 2) for end in ends],
        "bound": bound,
        "verdict": word(median),
        "sure": ends is not None and word(ends[0]) == word(ends[1]),
    }


def lines(report: dict[str, Any]) -> list[str]:
    """Format the report's verdicts, and list the routers that were unavailable."""
    columns = "{:60} {:>8} {:>15} {:>9}  {}"
    said = [columns.format("", "measured", "90 % interval", "limit", "verdict")]
    for one in report["verdicts"]:
        ends = "{:.2f} to {:.2f}".format(*one["interval"]) if one["interval"] else ""
        bound = f"{one['bound']:g}"
        doubt = ", within the noise" if ends and not one["sure"] else ""
        said.append(columns.format(one["what"], f"{one['figure']:.2f}", ends, bound, one["verdict"] + doubt))
    return said + [f"{name}: {why}" for name, why in report["versions"].items() if why.startswith("absent")]
