"""Shows what recoveries cost the streams that did not move, for `infctl explain` and `infctl slo`.

A fault without a measurement is left out, never shown as free.
"""

from collections.abc import Iterable
from datetime import datetime

from infctl.domain.operations.slo import FaultImpact
from infctl.store.stamp import text_of
from infctl.view.humanize import age
from infctl.view.models.base import View

MAX_ROWS = 10
BYSTANDER_TITLE = "Bystanders (streams on a recovery's targets that did not move)"
BYSTANDER_HEADS = ("FAULT", "AGE", "GROUP", "CAUSE", "STREAMS", "LONGEST PAUSE", "SLOWED FOR")


class BystandersView(View, frozen=True, kw_only=True):
    """The `streams` that ran on the targets of the recovery from a fault of `group`, and did not move. They shared
    their workers with it for `slowedSeconds`. `fault` is a fault id or, after a stall, a launch id.
    """

    fault: str
    group: str | None
    cause: str | None
    at: str
    streams: int
    longest_pause_seconds: float
    slowed_seconds: float


def bystander_views(impacts: Iterable[FaultImpact]) -> list[BystandersView]:
    """Return a view for each of the merged `impacts` that had bystanders, the longest pause first."""
    return [
        BystandersView(
            fault=impact.fault,
            group=impact.group or None,
            cause=impact.cause or None,
            at=text_of(impact.at_ms),
            streams=impact.bystanders.streams,
            longest_pause_seconds=impact.bystanders.pause,
            slowed_seconds=impact.bystanders.seconds,
        )
        for impact in sorted(impacts, key=lambda impact: -impact.bystanders.pause)
        if impact.bystanders.streams
    ]


def bystander_rows(views: list[BystandersView], now: datetime) -> list[tuple[str, ...]]:
    return [
        (
            view.fault,
            age(view.at, now),
            view.group or "-",
            view.cause or "-",
            str(view.streams),
            f"{view.longest_pause_seconds * 1000:.0f}ms",
            f"{view.slowed_seconds:.1f}s",
        )
        for view in views[:MAX_ROWS]
    ]
