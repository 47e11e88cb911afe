"""Computes the demo's report, problems and timeline from its observations. No I/O."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from infctl.client.demo.fault import InjectedFault
from infctl.client.demo.report import Arrivals, DemoOutcome, DemoReport, first_event, numeric_field, worst
from infctl.client.demo.traffic import RequestCounts
from infctl.store.records.cluster import EventRecord, FaultNotice


@dataclass(frozen=True, slots=True)
class GroupLaunch:
    """A group's registration at one moment."""

    group: str
    launch: str
    generation: int


@dataclass(slots=True)
class Observations:
    """The inputs to the verdict. `verdict` holds the witness's result for each stream."""

    arrivals: list[Arrivals]
    verdict: list[dict[str, Any]]
    before: GroupLaunch
    injected: InjectedFault | None
    after: GroupLaunch | None = None
    dispatched: Mapping[str, tuple[int, float]] = field(default_factory=dict)
    dispatched_at_notice: Mapping[str, tuple[int, float]] = field(default_factory=dict)
    events: list[EventRecord] = field(default_factory=list)
    noticed: dict[str, tuple[FaultNotice, float]] = field(default_factory=dict)
    request_counts: RequestCounts = field(default_factory=RequestCounts)


def assemble(engine: str, fault: str, tokens: int, observations: Observations) -> DemoOutcome:
    report = DemoReport(engine, fault)
    outcome = DemoOutcome(report)
    _count_tokens(outcome, tokens, observations)
    report.launch_before = observations.before.launch
    report.generation_before = observations.before.generation
    if observations.after is not None:
        report.launch_after = observations.after.launch
        report.generation_after = observations.after.generation
    if observations.injected is not None:
        _measure_recovery(outcome, observations, observations.injected)
        outcome.timeline = _timeline(observations, observations.injected)
    return outcome


def _count_tokens(outcome: DemoOutcome, tokens: int, observations: Observations) -> None:
    report = outcome.report
    problems = outcome.problems
    has_several_streams = len(observations.arrivals) > 1
    report.exact = bool(observations.verdict)
    for index, verdict in enumerate(observations.verdict):
        prefix = f"stream {index}: " if has_several_streams else ""
        report.tokens += verdict["tokens"]
        report.lost += verdict["lost"]
        report.repeated += verdict["repeated"]
        report.exact = report.exact and verdict["exact"]
        if verdict["lost"] or verdict["repeated"]:
            problems.append(f"{prefix}{verdict['lost']} tokens lost, {verdict['repeated']} repeated")
        if not verdict["exact"]:
            at = verdict["differs_at"]
            position = f" from token {at}" if at >= 0 else ""
            problems.append(f"{prefix}output differs from the reference run{position}")
        if verdict["tokens"] != tokens:
            problems.append(f"{prefix}{verdict['tokens']} tokens received, {tokens} requested")
        problems.extend(f"{prefix}{fault}" for fault in verdict["faults"])
    if len(observations.verdict) != len(observations.arrivals):
        problems.append(f"verdicts for only {len(observations.verdict)} of {len(observations.arrivals)} streams")


def _measure_recovery(outcome: DemoOutcome, observations: Observations, injected: InjectedFault) -> None:
    report = outcome.report
    gaps: list[float | None] = []
    net_gaps: list[float | None] = []
    prefills: list[float | None] = []
    detection_times: list[float | None] = []
    moved = 0
    for arrivals in observations.arrivals:
        subject = f"stream/{arrivals.id}"
        migrating = first_event(observations.events, "stream.migrating", subject)
        resumed = first_event(observations.events, "stream.resumed", subject)
        if migrating is None:
            continue
        moved += 1
        committed = int(numeric_field(migrating, "committed") or 0)
        gap = arrivals.gap_ms(injected.at, committed)
        prefill = numeric_field(resumed, "prefill_ms")
        at_ms = numeric_field(migrating, "at_ms")
        gaps.append(gap)
        prefills.append(prefill)
        net_gaps.append(gap - prefill if gap is not None and prefill is not None else None)
        detection_times.append(at_ms - injected.at_ms if at_ms is not None else None)
        report.replayed_tokens += int(numeric_field(resumed, "replayed_tokens") or 0)
    report.gap_ms = worst(gaps)
    report.net_gap_ms = worst(net_gaps)
    report.prefill_ms = worst(prefills)
    report.detect_ms = worst(detection_times)
    if not moved:
        outcome.problems.append("no stream migrated: the fault came too late or was not detected")
    notice = observations.noticed.get(observations.before.launch)
    sent, last_at = observations.dispatched.get(observations.before.launch, (0, 0.0))
    # Our watch may see the notice before the gateway's does, so count from the gateway's next response to us.
    sent_at_notice, _ = observations.dispatched_at_notice.get(observations.before.launch, (sent - 1, 0.0))
    if notice is not None and last_at > notice[1]:
        report.requests_after_notice = sent - sent_at_notice


def _timeline(observations: Observations, injected: InjectedFault) -> list[str]:
    """Format events in milliseconds since the fault; token arrivals use the client's clock."""
    rows: list[tuple[float, str]] = [(0.0, injected.what + f" of group/{observations.before.group}")]
    arrivals = observations.arrivals[0]
    subject = f"stream/{arrivals.id}"
    migrating = first_event(observations.events, "stream.migrating", subject)
    resumed = first_event(observations.events, "stream.resumed", subject)
    if (noticed := observations.noticed.get(observations.before.launch)) is not None:
        notice = noticed[0]
        rows.append((notice.at_ms - injected.at_ms, f"fault notice for launch {notice.launch}: {notice.reason}"))
    if migrating is not None and (at := numeric_field(migrating, "at_ms")) is not None:
        term = migrating.fields.get("term")
        attempt = migrating.fields.get("attempt")
        rows.append(
            (at - injected.at_ms, f"gateway froze the stream: new epoch ({term}, {attempt}); {migrating.message}")
        )
        committed = int(numeric_field(migrating, "committed") or 0)
        before = [t for total, t in arrivals.frames if total <= committed]
        after = [t for total, t in arrivals.frames if total > committed]
        if before:
            rows.append(
                ((before[-1] - injected.at) * 1000.0, f"client got token {committed}, the last of the old launch")
            )
        if after:
            rows.append(((after[0] - injected.at) * 1000.0, f"client got token {committed + 1}, the first of the new"))
    if resumed is not None and (at := numeric_field(resumed, "at_ms")) is not None:
        launch = resumed.fields.get("launch", "")
        prefill = numeric_field(resumed, "prefill_ms")
        replayed = resumed.fields.get("replayed_tokens")
        prefill_text = f"prefill {prefill:.0f} ms, " if prefill is not None else ""
        rows.append(
            (at - injected.at_ms, f"the stream continued on launch {launch} ({prefill_text}{replayed} tokens replayed)")
        )
    lines = [f"{at:>9.1f} ms  {text}" for at, text in sorted(rows)]
    if observations.after is not None and observations.after.launch != observations.before.launch:
        lines.append(
            f"            later  group/{observations.after.group} restarts as launch {observations.after.launch}, "
            f"generation {observations.after.generation}"
        )
    lines.append(
        f"            {observations.request_counts.served} of {observations.request_counts.sent} "
        "background requests were served"
    )
    return lines
