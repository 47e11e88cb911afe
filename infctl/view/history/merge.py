"""Combines the gateways' answers. Invariant: a request appears once, however many gateways have had it."""

from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime

from msgspec.structs import replace

from infctl.store.records.history import RUNNING, HistoryAnswer, RequestRow
from infctl.store.stamp import ms_of, text_of
from infctl.store.usage_sums import DAY, HOUR, MINUTE, RETENTION, floor_to
from infctl.view.humanize import clock

# The slowest come first. A request without a first token has waited for all its time.
SORT_KEYS: dict[str, Callable[[RequestRow], str | int]] = {
    "age": lambda row: row.started_at,
    "ttft": lambda row: -(row.duration_ms if row.ttft_ms is None else row.ttft_ms),
    "duration": lambda row: -row.duration_ms,
    "tokens": lambda row: -row.output_tokens,
    "moves": lambda row: -row.migrations,
    "group": lambda row: row.group,
    "state": lambda row: row.outcome,
    "client": lambda row: row.key,
}
_STAGES_BEFORE_A_TAKEOVER = ("prepare_ms", "launch_ms", "admission_ms", "slot_ms", "turn_ms", "prefill_ms", "decode_ms")


@dataclass(frozen=True, slots=True)
class RequestFilter:
    """The requests that started from `since_ms` to before `until_ms`. Empty fields match everything."""

    since_ms: int
    until_ms: int
    keys: frozenset[str] = frozenset()
    groups: frozenset[str] = frozenset()
    outcomes: frozenset[str] = frozenset()
    model: str = ""

    def matches(self, row: RequestRow) -> bool:
        choices = ((self.keys, row.key), (self.groups, row.group), (self.outcomes, row.outcome))
        return all(not names or name in names for names, name in choices) and self.model in ("", row.model)


def round_period(since_ms: float, until_ms: float | None, now_ms: float) -> tuple[int, int]:
    """Round down to what the sums can tell apart, so that adjacent periods never overlap. None: up to now."""

    def round_down(time_ms: float) -> int:
        has_minutes = time_ms > now_ms - RETENTION[MINUTE] + HOUR  # an hour for clocks that differ
        return floor_to(time_ms, MINUTE if has_minutes else HOUR)

    return round_down(since_ms), floor_to(now_ms, DAY) + 2 * DAY if until_ms is None else round_down(until_ms)


def list_unfinished(answers: Sequence[HistoryAnswer]) -> list[RequestRow]:
    """Return the requests that no gateway has finished, each as its last owner knew it."""
    finished = {name for answer in answers for name in answer.taken_over}
    finished |= {row.id for answer in answers for row in answer.rows}
    rows = sorted((row for answer in answers for row in answer.unfinished), key=lambda row: row.term)
    return list({row.id: row for row in rows if row.id not in finished}.values())


def list_requests(answers: Sequence[HistoryAnswer]) -> list[RequestRow]:
    """Return all requests. One that was taken over gets back the times that only its first gateway knew."""
    first_rows = {row.id: row for answer in answers for row in answer.unfinished if row.term == 1}
    rows = [*(row for answer in answers for row in answer.rows), *list_unfinished(answers)]
    return [_join(first_rows[row.id], row) if row.term > 1 and row.id in first_rows else row for row in rows]


def _join(first: RequestRow, last: RequestRow) -> RequestRow:
    """`last` begins with the request's admission, and has all its time before the takeover as recovery."""
    ms_before_admission = max(0, round(ms_of(last.started_at) - ms_of(first.started_at)))
    known_ms = sum(getattr(first, stage) for stage in _STAGES_BEFORE_A_TAKEOVER)
    unknown_ms = last.recovery_ms + ms_before_admission
    share = min(1.0, unknown_ms / max(1, known_ms))  # a first gateway without etcd may have gone on after the takeover
    stages = {stage: getattr(last, stage) + int(share * getattr(first, stage)) for stage in _STAGES_BEFORE_A_TAKEOVER}
    return replace(
        last,
        started_at=first.started_at,
        duration_ms=last.duration_ms + ms_before_admission,
        ttft_ms=first.ttft_ms,
        requests_ahead=first.requests_ahead,
        recovery_ms=max(0, unknown_ms - known_ms),
        **stages,
    )


def list_gone(answers: Sequence[HistoryAnswer], running: Collection[str], now: datetime) -> dict[str, str]:
    """Name the gateways that ran during the period, and whose history nobody serves now."""
    served = {*running, *(name for answer in answers for name in answer.gateways)}
    peers = sorted(peer for answer in answers for peer in answer.peers.items())
    return {
        name: f"the history of gateway/{name} is missing: it was last seen running at {format_time(seen_ms, now)}"
        for name, seen_ms in peers
        if name not in served
    }


def list_gaps(answers: Sequence[HistoryAnswer], now: datetime) -> Iterator[str]:
    for gap in (gap for answer in answers for gap in answer.gaps):
        period = format_period(gap.since_ms, gap.until_ms, now)
        if gap.rows is None:
            yield f"gateway/{gap.gateway} was killed or could not write, so the figures {period} are lower bounds"
        else:
            yield f"gateway/{gap.gateway} could not record {gap.rows} requests that started {period}"


def format_period(since_ms: float, until_ms: float, now: datetime) -> str:
    """Leave out the dates only if both are today's."""
    since, until = (datetime.fromtimestamp(time_ms / 1000) for time_ms in (since_ms, until_ms))
    pattern = "%H:%M:%S" if since.date() == until.date() == now.date() else "%Y-%m-%d %H:%M:%S"
    return f"from {since:{pattern}} to {until:{pattern}}"


def format_time(time_ms: float, now: datetime) -> str:
    return clock(text_of(time_ms), now).partition(".")[0]


def ended_ms(row: RequestRow, now_ms: float) -> float:
    return now_ms if row.outcome == RUNNING else ms_of(row.started_at) + row.duration_ms
