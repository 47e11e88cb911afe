"""The dashboard's summary: cluster size, load, recovery and alerts."""

from __future__ import annotations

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
from infctl.view.state.drains import group_state
from infctl.view.state.snapshot import Snapshot
from infctl.view.tones import Tone
from infctl.view.wrap import hang

_HEAD = 11
_AGE = 8


def summary_lines(s: Snapshot, now: datetime, width: int, most: int) -> list[Line]:
    """Return at most `most` lines; the last one counts any alerts that do not fit."""
    lines: list[Line] = [line for label, text in _facts(s) for line in _fact(label, text, width)]
    found = alerts(s)
    if not found:
        return [*lines, (("Alerts".ljust(_HEAD), "bold"), ("none", "green"))][:most]
    bad = sum(alert.tone is Tone.BAD for alert in found)
    lines.append((("Alerts".ljust(_HEAD), "bold"), (f"{len(found)}, {bad} critical", "red" if bad else "yellow")))
    room = max(1, most - len(lines))
    shown = found if len(found) <= room else found[: room - 1]
    longest = max((len(alert.subject) for alert in shown), default=0)
    lines += [_alert(alert, longest, now, width) for alert in shown]
    if len(shown) < len(found):
        lines.append(((f"  and {len(found) - len(shown)} more", "yellow"),))
    return lines[:most]


def _fact(label: str, text: str, width: int) -> Iterator[Line]:
    head = label.ljust(_HEAD)
    for n, line in enumerate(hang(head, text, " " * _HEAD, width)):
        yield ((head, "bold"), (line[_HEAD:], "")) if n == 0 else ((line, ""),)


def _alert(alert: Alert, longest: int, now: datetime, width: int) -> Line:
    word = "CRIT" if alert.tone is Tone.BAD else "warn"
    since = age(alert.since, now) if alert.since else ""
    head = f"  {word}  {flat(alert.subject).ljust(longest)}  {since.rjust(_AGE)}  "
    text = flat(alert.text)
    room = max(8, width - len(head)) if width else len(text)
    return (head, STYLES[alert.tone]), (text if len(text) <= room else f"{text[: room - 1]}…", "")


def _facts(s: Snapshot) -> Iterator[tuple[str, str]]:
    phases = Counter(group_state(s, name).lower() for name in s.groups)
    held = sum(gpu.held for status in s.node_status.values() for gpu in status.gpus)
    gpus = sum(len(status.gpus) for status in s.node_status.values())
    nodes = {*s.node_leases, *s.node_status, *s.node_specs}
    yield (
        "Cluster",
        "; ".join(
            part
            for part in (
                f"{_count(len(nodes), 'node')}, {len(s.node_leases)} up",
                f"{_count(len(s.groups), 'group')}: {', '.join(f'{n} {phase}' for phase, n in phases.most_common())}"
                if s.groups
                else "no groups",
                _count(len(group_workers(s.gateways)), "gateway"),
                f"{_count(gpus, 'GPU')}, {held} held" if gpus else "",
            )
            if part
        ),
    )
    waiting = sum(gateway.waiting_for_slot for gateway in s.gateways.values())
    waiting_text = f"{waiting} waiting for a slot, " if waiting else ""
    running = sum(gateway.streams for gateway in s.gateways.values()) - waiting
    queued = sum(gateway.queued for gateway in s.gateways.values())
    rate = 0.0
    first = 0.0
    between = 0.0
    for gateway in s.gateways.values():
        for load in gateway.launches.values():
            rate += load.tokens_per_s
            if load.ttft_ms is not None and load.ttft_ms > first:
                first = load.ttft_ms
            if load.itl_ms is not None and load.itl_ms > between:
                between = load.itl_ms
    detached = sum(r.detached and r.state not in TERMINAL for r in s.streams.values())
    yield (
        "Streams",
        "; ".join(
            part
            for part in (
                f"{running} running, {waiting_text}{queued} queued",
                f"{rate:.0f} tokens/s",
                f"slowest group: TTFT {_ms(first)}, ITL {_ms(between or None)}" if first else "",
                f"{detached} detached" if detached else "",
            )
            if part
        ),
    )
    done = recovered(s)
    yield (
        "Recovery",
        "; ".join(
            part
            for part in (
                f"{_count(done.moved, 'stream')} migrated recently",
                f"stalled {_ms(done.gap_p50)} (p50), {_ms(done.gap_p99)} (p99)" if done.moved else "",
                f"{done.again} tokens recomputed" if done.moved else "",
                f"{done.lost} lost" if done.lost else "",
                f"{done.late} late frames dropped",
            )
            if part
        ),
    )


def _count(n: int, word: str) -> str:
    return f"{n} {word}{'' if n == 1 else 's'}"


def _ms(value: float | None) -> str:
    if value is None:
        return "-"
    return f"{value:.0f}ms" if value < 1000.0 else f"{value / 1000.0:.2f}s"


@dataclass(frozen=True, slots=True)
class RecoveryStats:
    """Counts of migrated (`moved`) and failed (`lost`) streams, stall times in milliseconds, recomputed tokens
    (`again`) and dropped frames of old launches and epochs (`late`).
    """

    moved: int
    lost: int
    gap_p50: float | None
    gap_p99: float | None
    again: int
    late: int


def recovered(s: Snapshot) -> RecoveryStats:
    gaps = []
    again = 0
    lost = 0
    for event in s.events.values():
        if event.kind == "stream.resumed":
            gaps.append(_number(event.fields.get("frozen_ms")))
            again += int(_number(event.fields.get("replayed_tokens")))
        elif event.kind == "stream.failed":
            lost += 1
    gaps.sort()
    late = 0
    for gateway in s.gateways.values():
        counters = gateway.stats.get("counters")
        if isinstance(counters, dict):
            late += sum(int(_number(n)) for name, n in counters.items() if str(name).startswith("dropped_"))
    return RecoveryStats(len(gaps), lost, _at(gaps, 0.5), _at(gaps, 0.99), again, late)


def _at(values: list[float], share: float) -> float | None:
    return values[max(0, math.ceil(share * len(values)) - 1)] if values else None


def _number(value: object) -> float:
    return float(value) if isinstance(value, int | float) else 0.0
