"""What the overview plots: six figures of each model for each minute of the last hour, and its faults and rollouts."""

from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from infctl.domain import causes
from infctl.store.histogram import percentile_ms
from infctl.store.records.cluster import EventRecord
from infctl.store.records.history import Sums
from infctl.store.stamp import ms_of
from infctl.store.usage_sums import MINUTE, UsageTable, add_sums, floor_to
from infctl.view.dashboard.plots import Values
from infctl.view.humanize import latency
from infctl.view.printable import flat
from infctl.view.state.snapshot import Snapshot

MINUTES = 60
ALL_MODELS = ""  # as in a `RequestFilter`. The history has it for requests that were refused without a known model.
MIN_ELAPSED_MS = 5000  # a rate over less of the current minute is mostly noise
FAULT = "F"
ROLLOUT = "R"
_PREFIXES = (("G", 1e9), ("M", 1e6), ("k", 1e3))


def format_amount(value: float) -> str:
    """Format in at most four characters: `0.3`, `412`, `1.2k`, `38M`."""
    prefix, factor = next((entry for entry in _PREFIXES if value >= 0.9995 * entry[1]), ("", 1.0))
    scaled = value / factor
    return (f"{scaled:.1f}".removesuffix(".0") if scaled < 10 else f"{scaled:.0f}") + prefix


def format_ms(value: float) -> str:
    return latency(value / 1000)


def measure_cache_hits(sums: Sums) -> float | None:
    return sums.cached_tokens / sums.prompt_tokens if sums.prompt_tokens else None


@dataclass(frozen=True, slots=True)
class Metric:
    """`measure` gets a minute's sums and how many milliseconds of it have passed.

    A plot reaches at least `least_top`, so that a trifle does not look like a peak.
    """

    title: str
    column: str
    style: str
    measure: Callable[[Sums, float], float | None]
    format_known: Callable[[float], str] = format_amount
    least_top: float = 0.0

    def format(self, value: float | None) -> str:
        return "-" if value is None else self.format_known(value)


REQUESTS = Metric("Requests/min", "REQ/MIN", "cyan", lambda sums, _: sums.requests)
TTFT = Metric("TTFT p95", "TTFT", "magenta", lambda sums, _: percentile_ms(sums.ttft, 95), format_ms)
METRICS = (
    REQUESTS,
    Metric("Tokens/s", "TOK/S", "green", lambda sums, ms: sums.generated_tokens * 1000 / ms),
    TTFT,
    Metric("Queue", "QUEUE", "yellow", lambda sums, ms: round(sums.queued_ms / ms, 1), least_top=2),
    Metric("Cache hits", "CACHED", "blue", lambda sums, _: measure_cache_hits(sums), "{:.0%}".format, least_top=1),
    Metric("Errors", "ERRORS", "red", lambda sums, _: sums.failed + sums.refused, least_top=5),
)


@dataclass(frozen=True, slots=True)
class Mark:
    """A fault or a step of a rollout. `model` is `ALL_MODELS` if it is not known to concern just one."""

    minute_ms: int
    letter: str
    text: str
    model: str


def find_first_minute(now_ms: float) -> int:
    return floor_to(now_ms, MINUTE) - (MINUTES - 1) * MINUTE


class LastHour:
    """`usage` is by minute and model, and was read at `now_ms`. The last minute is not over yet."""

    def __init__(self, usage: UsageTable, marks: Iterable[Mark], now_ms: float) -> None:
        self.minutes = range(usage.since_ms, usage.since_ms + MINUTES * MINUTE, MINUTE)
        self._marks = list(marks)
        self._now_ms = now_ms
        self._values: dict[tuple[str, str], Values] = {}
        self._sums: dict[tuple[str, int], Sums] = defaultdict(Sums)
        for (minute_ms, _, model), sums in usage.sums.items():
            for name in {model, ALL_MODELS}:
                add_sums(self._sums[name, minute_ms], sums)
        self.models = {model for _, _, model in usage.sums}

    def measure(self, model: str, metric: Metric) -> Values:
        """Return the metric's value for each of `minutes`."""
        if (model, metric.title) not in self._values:
            self._values[model, metric.title] = tuple(
                metric.measure(self._sums[model, start], min(MINUTE, max(MIN_ELAPSED_MS, self._now_ms - start)))
                for start in self.minutes
            )
        return self._values[model, metric.title]

    def find_index(self, minute_ms: int | None) -> int:
        """Return the index of a minute. None is the last whole one, unless the requests have only just begun."""
        if minute_ms is not None:
            return min(MINUTES - 1, max(0, (minute_ms - self.minutes.start) // MINUTE))
        *_, previous, current = self.measure(ALL_MODELS, REQUESTS)
        return MINUTES - 1 if current and not previous else MINUTES - 2

    def find_slowest_minute(self, model: str) -> int | None:
        """Return the start of the minute with the highest TTFT, if any has one."""
        minutes = zip(self.measure(model, TTFT), self.minutes, strict=True)
        return max(((ttft, start) for ttft, start in minutes if ttft), default=(0, None))[1]

    def list_marks(self, model: str) -> list[Mark]:
        """Return the model's marks, newest first."""
        marks = [mark for mark in self._marks if model == ALL_MODELS or mark.model in (model, ALL_MODELS)]
        return [mark for mark in marks if mark.minute_ms in self.minutes]


def find_marks(snapshot: Snapshot, events: Iterable[EventRecord]) -> list[Mark]:
    """Return the faults and rollouts among `events`, newest first. A repetition within a minute is left out."""
    marks: dict[Mark, None] = {}
    for event in sorted(events, key=lambda event: event.at, reverse=True):
        if event.kind.startswith("rollout."):
            letter = ROLLOUT
            what = event.kind.replace(".", " ")
        elif _is_fault(event):
            letter = FAULT
            what = event.reason
        else:
            continue
        minute_ms = floor_to(ms_of(event.at), MINUTE)
        marks[Mark(minute_ms, letter, flat(f"{event.subject} {what}"), _find_model(snapshot, event.subject))] = None
    return list(marks)


def _is_fault(event: EventRecord) -> bool:
    """Return whether a launch ended without a plan, or streams lost their gateway."""
    if event.kind == "fault.written":
        return causes.traits(event.reason).kind is not causes.Kind.PLANNED
    return event.kind == "fault.absorbed" and event.subject.startswith("gateway/")


def _find_model(snapshot: Snapshot, subject: str) -> str:
    kind, _, name = subject.partition("/")
    if kind == "group" and name in snapshot.groups:
        name = snapshot.groups[name].pool
    elif kind == "group":  # since replaced by the controller, which names groups after their pool
        name = max((pool for pool in snapshot.pools if name.startswith(f"{pool}-")), key=len, default="")
    elif kind != "pool":
        return ALL_MODELS
    return snapshot.pools[name].model if name in snapshot.pools else ALL_MODELS
