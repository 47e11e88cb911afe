"""Judges a measured figure against its limit, with a confidence interval over the rounds."""

import math
import statistics
from collections.abc import Sequence
from typing import Any

TAIL = 0.05  # probability on each side of the interval


def interval(rounds: Sequence[float]) -> tuple[float, float] | None:
    """Return a confidence interval of at least 90 % for the median (sign test), or None for too few rounds."""
    ordered = sorted(rounds)
    count = len(rounds)
    outside = 0
    while sum(math.comb(count, k) for k in range(outside + 1)) <= TAIL * 2**count:
        outside += 1
    return (ordered[outside - 1], ordered[-outside]) if outside else None


def judge(what: str, rounds: Sequence[float], bound: float) -> dict[str, Any]:
    """Compare the median with `bound`: "met" or "missed". `sure` means that the whole interval agrees."""

    def verdict_of(figure: float) -> str:
        return "met" if figure <= bound else "missed"

    median = statistics.median(rounds)
    ends = interval(rounds)
    return {
        "what": what,
        "figure": round(median, 2),
        "interval": ends and [round(end, 2) for end in ends],
        "bound": bound,
        "verdict": verdict_of(median),
        "sure": ends is not None and verdict_of(ends[0]) == verdict_of(ends[1]),
    }


def lines(report: dict[str, Any]) -> list[str]:
    """Format the report's verdicts, and list the routers that were unavailable."""
    columns = "{:60} {:>8} {:>15} {:>9}  {}"
    rows = [columns.format("", "measured", "90 % interval", "limit", "verdict")]
    for verdict in report["verdicts"]:
        ends = "{:.2f} to {:.2f}".format(*verdict["interval"]) if verdict["interval"] else ""
        bound = f"{verdict['bound']:g}"
        doubt = ", within the noise" if ends and not verdict["sure"] else ""
        rows.append(
            columns.format(verdict["what"], f"{verdict['figure']:.2f}", ends, bound, verdict["verdict"] + doubt)
        )
    return rows + [f"{name}: {why}" for name, why in report["versions"].items() if why.startswith("absent")]
