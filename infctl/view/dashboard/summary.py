"""The dashboard's summary: cluster size, load, recovery and alerts."""

import math
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime

from infctl.domain.request.phases import TERMINAL
from infctl.store.gateway_workers import group_workers
from infctl.view.dashboard.alerts import Alert, alerts
from infctl.view.describe.render import STYLES, Line
from infctl.view.humanize import age
from infctl.view.printable import flat
from infctl.view.state.contexts import ContextUse, measure_pool_contexts
from infctl.view.state.groups import group_state
from infctl.view.state.snapshot import Snapshot
from infctl.view.tones import Tone
from infctl.view.wrap import hang

_LABEL_WIDTH = 11
_AGE_WIDTH = 8
_MIN_ALERT_LINES = 3  # the worst two, and the number of the others


def summary_lines(snapshot: Snapshot, now: datetime, width: int, max_lines: int) -> list[Line]:
    """Return at most `max_lines` lines; the last one counts any alerts that do not fit. Facts make room for alerts."""
    facts = [list(_format_fact(label, text, width)) for label, text in _list_facts(snapshot)]
    all_alerts = alerts(snapshot)
    room_for_facts = max_lines - 1 - min(len(all_alerts), _MIN_ALERT_LINES)
    lines = [line for fact in facts for line in fact]
    if len(lines) > room_for_facts:
        lines = [_shorten_fact(fact, width) for fact in facts[: max(1, room_for_facts)]]
    if not all_alerts:
        return [*lines, (("Alerts".ljust(_LABEL_WIDTH), "bold"), ("none", "green"))][:max_lines]
    critical = sum(alert.tone is Tone.BAD for alert in all_alerts)
    lines.append(
        (
            ("Alerts".ljust(_LABEL_WIDTH), "bold"),
            (f"{len(all_alerts)}, {critical} critical", "red" if critical else "yellow"),
        )
    )
    room = max(1, max_lines - len(lines))
    visible = all_alerts if len(all_alerts) <= room else all_alerts[: room - 1]
    subject_width = max((len(alert.subject) for alert in visible), default=0)
    lines += [_format_alert(alert, subject_width, now, width) for alert in visible]
    if len(visible) < len(all_alerts):
        lines.append(((f"  and {len(all_alerts) - len(visible)} more", "yellow"),))
    return lines[:max_lines]


def _format_fact(label: str, text: str, width: int) -> Iterator[Line]:
    head = label.ljust(_LABEL_WIDTH)
    for index, line in enumerate(hang(head, text, " " * _LABEL_WIDTH, width)):
        yield ((head, "bold"), (line[_LABEL_WIDTH:], "")) if index == 0 else ((line, ""),)


def _shorten_fact(lines: list[Line], width: int) -> Line:
    label, (text, style) = lines[0]
    return lines[0] if len(lines) == 1 else (label, (f"{text[: width - _LABEL_WIDTH - 1]}…", style))


def _format_alert(alert: Alert, subject_width: int, now: datetime, width: int) -> Line:
    severity = "CRIT" if alert.tone is Tone.BAD else "warn"
    since = age(alert.since, now) if alert.since else ""
    head = f"  {severity}  {flat(alert.subject).ljust(subject_width)}  {since.rjust(_AGE_WIDTH)}  "
    text = flat(alert.text)
    room = max(8, width - len(head)) if width else len(text)
    return (head, STYLES[alert.tone]), (text if len(text) <= room else f"{text[: room - 1]}…", "")


def _list_facts(snapshot: Snapshot) -> Iterator[tuple[str, str]]:
    phases = Counter(group_state(snapshot, name).lower() for name in snapshot.groups)
    held = sum(gpu.held for status in snapshot.node_status.values() for gpu in status.gpus)
    gpus = sum(len(status.gpus) for status in snapshot.node_status.values())
    nodes = {*snapshot.node_leases, *snapshot.node_status, *snapshot.node_specs}
    by_phase = ", ".join(f"{count} {phase}" for phase, count in phases.most_common())
    parts = [
        f"{_format_count(len(nodes), 'node')}, {len(snapshot.node_leases)} up",
        f"{_format_count(len(snapshot.groups), 'group')}: {by_phase}" if snapshot.groups else "no groups",
        _format_count(len(group_workers(snapshot.gateways)), "gateway"),
    ]
    if gpus:
        parts.append(f"{_format_count(gpus, 'GPU')}, {held} held")
    yield "Cluster", "; ".join(parts)

    waiting = sum(gateway.waiting_for_slot for gateway in snapshot.gateways.values())
    waiting_text = f"{waiting} waiting for a slot, " if waiting else ""
    running = sum(gateway.streams for gateway in snapshot.gateways.values()) - waiting
    queued = sum(gateway.queued for gateway in snapshot.gateways.values())
    rate = 0.0
    ttft_ms = 0.0
    itl_ms = 0.0
    for gateway in snapshot.gateways.values():
        for load in gateway.launches.values():
            rate += load.tokens_per_s
            if load.ttft_ms is not None and load.ttft_ms > ttft_ms:
                ttft_ms = load.ttft_ms
            if load.itl_ms is not None and load.itl_ms > itl_ms:
                itl_ms = load.itl_ms
    detached = sum(stream.detached and stream.state not in TERMINAL for stream in snapshot.streams.values())
    parts = [f"{running} running, {waiting_text}{queued} queued", f"{rate:.0f} tokens/s"]
    if ttft_ms:
        parts.append(f"slowest group: TTFT {_format_ms(ttft_ms)}, ITL {_format_ms(itl_ms or None)}")
    if detached:
        parts.append(f"{detached} detached")
    yield "Streams", "; ".join(parts)

    uses = {pool: measure_pool_contexts(snapshot, pool) for pool in sorted(snapshot.pools)}
    if parts := [_format_contexts(pool, use) for pool, use in uses.items() if use.tokens and use.cache_tokens]:
        yield "Contexts", "; ".join(parts)

    recovery = measure_recovery(snapshot)
    parts = [f"{_format_count(recovery.moved, 'stream')} migrated recently"]
    if recovery.moved:
        parts.append(f"stalled {_format_ms(recovery.gap_p50)} (p50), {_format_ms(recovery.gap_p99)} (p99)")
        parts.append(f"{recovery.recomputed_tokens} tokens recomputed")
    if preparing := sum(stream.preparation is not None for stream in snapshot.streams.values()):
        parts.append(f"{_format_count(preparing, 'move')} being prepared")
    if recovery.lost:
        parts.append(f"{recovery.lost} lost")
    parts.append(f"{recovery.late_frames} late frames dropped")
    yield "Recovery", "; ".join(parts)


def _format_contexts(pool: str, use: ContextUse) -> str:
    return f"{pool} {use.ratio:.0%} of KV" + (f", {use.waiting} waiting" if use.waiting else "")


def _format_count(count: int, noun: str) -> str:
    return f"{count} {noun}{'' if count == 1 else 's'}"


def _format_ms(value: float | None) -> str:
    if value is None:
        return "-"
    return f"{value:.0f}ms" if value < 1000.0 else f"{value / 1000.0:.2f}s"


@dataclass(frozen=True, slots=True)
class RecoveryStats:
    """Counts of migrated (`moved`) and failed (`lost`) streams, stall times in milliseconds, recomputed tokens
    (`recomputed_tokens`) and dropped frames of old launches and epochs (`late_frames`).
    """

    moved: int
    lost: int
    gap_p50: float | None
    gap_p99: float | None
    recomputed_tokens: int
    late_frames: int


def measure_recovery(snapshot: Snapshot) -> RecoveryStats:
    gaps = []
    recomputed_tokens = 0
    lost = 0
    for event in snapshot.events.values():
        if event.kind == "stream.resumed":
            gaps.append(_to_number(event.fields.get("frozen_ms")))
            recomputed_tokens += int(_to_number(event.fields.get("replayed_tokens")))
        elif event.kind == "stream.failed":
            lost += 1
    gaps.sort()
    late = 0
    for gateway in snapshot.gateways.values():
        counters = gateway.stats.get("counters")
        if isinstance(counters, dict):
            late += sum(int(_to_number(n)) for name, n in counters.items() if str(name).startswith("dropped_"))
    return RecoveryStats(len(gaps), lost, _percentile(gaps, 0.5), _percentile(gaps, 0.99), recomputed_tokens, late)


def _percentile(values: list[float], share: float) -> float | None:
    return values[max(0, math.ceil(share * len(values)) - 1)] if values else None


def _to_number(value: object) -> float:
    return float(value) if isinstance(value, int | float) else 0.0
