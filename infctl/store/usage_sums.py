"""Adds requests up by period, key and model. Sums can be added in any order, so gateways and the CLI share the work.

Times are Unix milliseconds, and a period is named by its start.
"""

from bisect import bisect
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field

from infctl.store.histogram import add_histogram, add_sample
from infctl.store.records.history import RUNNING, RequestRow, Sums
from infctl.store.stamp import ms_of

MINUTE = 60_000
HOUR = 60 * MINUTE
DAY = 24 * HOUR
# How long the sums of each period are kept: minutes for "yesterday" in any time zone, and the rest for a year's report.
RETENTION = {DAY: 400 * DAY, HOUR: 400 * DAY, MINUTE: 3 * DAY}

type SumsTable = defaultdict[tuple[int, str, str], Sums]  # by period, key and model


def floor_to(time_ms: float, period: int) -> int:
    return int(time_ms // period) * period


def sum_by_minute(rows: Iterable[RequestRow]) -> SumsTable:
    table: SumsTable = defaultdict(Sums)
    for row in rows:
        started_ms = ms_of(row.started_at)
        _add_request(table[floor_to(started_ms, MINUTE), row.key, row.model], row)
        if queued_ms := row.queued_ms:
            for minute, share in _share_by_minute(started_ms + row.prepare_ms, queued_ms):
                table[minute, row.key, row.model].queued_ms += share * queued_ms
        if row.output_tokens:
            ttft_ms = row.ttft_ms or 0
            for minute, share in _share_by_minute(started_ms + ttft_ms, row.duration_ms - row.delivery_ms - ttft_ms):
                table[minute, row.key, row.model].generated_tokens += share * row.output_tokens
    return table


def _add_request(sums: Sums, row: RequestRow) -> None:
    sums.requests += 1
    sums.prompt_tokens += row.prompt_tokens
    sums.cached_tokens += row.cached_tokens
    sums.output_tokens += row.output_tokens
    if row.ttft_ms is not None:
        add_sample(sums.ttft, row.ttft_ms)
    if row.outcome == "completed":
        add_sample(sums.duration, row.duration_ms)
        return
    sums.running += row.outcome == RUNNING
    sums.failed += row.outcome == "failed"
    sums.cut += row.is_cut
    sums.refused += row.outcome == "refused"
    sums.cancelled += row.outcome == "cancelled"


def _share_by_minute(start_ms: float, length_ms: int) -> Iterator[tuple[int, float]]:
    """Yield each minute that an interval touches, with the share of the interval that is in it."""
    minute = floor_to(start_ms, MINUTE)
    end_ms = start_ms + length_ms
    if end_ms <= minute + MINUTE:
        yield minute, 1.0
        return
    while minute < end_ms:
        yield minute, (min(end_ms, minute + MINUTE) - max(start_ms, minute)) / length_ms
        minute += MINUTE


def add_sums(total: Sums, part: Sums) -> None:
    total.requests += part.requests
    total.running += part.running
    total.failed += part.failed
    total.cut += part.cut
    total.refused += part.refused
    total.cancelled += part.cancelled
    total.prompt_tokens += part.prompt_tokens
    total.cached_tokens += part.cached_tokens
    total.output_tokens += part.output_tokens
    total.generated_tokens += part.generated_tokens
    total.queued_ms += part.queued_ms
    add_histogram(total.ttft, part.ttft)
    add_histogram(total.duration, part.duration)


@dataclass(slots=True)
class UsageTable:
    """Sums from `since_ms` to `until_ms`, for whichever of key and model is in `by`, and for each `step`.

    A period also begins at `since_ms` and at each of the ascending `splits`, such as midnights. The step may be 0.
    """

    since_ms: int
    until_ms: int
    step: int
    by: Collection[str]
    splits: Sequence[int] = ()
    sums: SumsTable = field(default_factory=lambda: defaultdict(Sums))

    def add(self, period: int, key: str, model: str, sums: Sums) -> None:
        if self.since_ms <= period < self.until_ms:
            start = self._find_start(period)
            add_sums(self.sums[start, key if "key" in self.by else "", model if "model" in self.by else ""], sums)

    def _find_start(self, period: int) -> int:
        splits_before = bisect(self.splits, period)
        split = self.splits[splits_before - 1] if splits_before else self.since_ms
        return max(split, floor_to(period, self.step)) if self.step else split

    def add_rows(self, rows: Iterable[RequestRow]) -> None:
        for labels, sums in sum_by_minute(rows).items():
            self.add(*labels, sums)


def cover(since_ms: int, until_ms: int, longest: int = DAY) -> Iterator[tuple[int, int, int]]:
    """Cover whole minutes with the fewest periods. Yield the length of some, and the times between which they start."""
    if since_ms >= until_ms:
        return
    if longest == MINUTE:
        yield MINUTE, since_ms, until_ms
        return
    shorter = HOUR if longest == DAY else MINUTE
    first = floor_to(since_ms + longest - 1, longest)
    end = floor_to(until_ms, longest)
    if first >= end:
        yield from cover(since_ms, until_ms, shorter)
        return
    yield from cover(since_ms, first, shorter)
    yield longest, first, end
    yield from cover(end, until_ms, shorter)
