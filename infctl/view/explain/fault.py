"""`infctl explain fault/ID`: the timeline of a fault, from its first sign to the affected clients.

Invariant: it includes only records that carry the id of the fault or its cause, and streams that left a launch the
fault ended. Expired records are reported as missing, never guessed.
"""

import math
from collections.abc import Sequence
from datetime import datetime

from infctl.domain.operations.slo import FaultImpact, merge_impacts
from infctl.store.fault_impact import impact_of
from infctl.store.records.cluster import FaultNotice
from infctl.view.describe.context import PageContext, count
from infctl.view.describe.page import Page
from infctl.view.documents.build import Doc
from infctl.view.explain.bystanders import bystander_views
from infctl.view.explain.explanation import Explanation
from infctl.view.gpu.timeline import led_to
from infctl.view.humanize import clock, reason_and_message
from infctl.view.state.snapshot import Snapshot
from infctl.view.tones import Tone

MAX_EVENTS = 40
_RESUMED = "stream.resumed"
_FAILED = "stream.failed"


def is_known(snapshot: Snapshot, name: str) -> bool:
    """Return whether any stored notice or event mentions the fault."""
    return bool(name) and (
        any(notice.fault_id == name for notice in snapshot.faults.values())
        or any(name in (event.fault_id, event.fields.get("caused_by")) for event in snapshot.events.values())
    )


def fault(ctx: PageContext, name: str) -> Explanation:
    """Explain a fault or a GPU finding, given its id."""
    snapshot = ctx.snapshot
    ids = related(snapshot, name)
    notices = sorted((n for n in snapshot.faults.values() if n.fault_id in ids), key=lambda n: n.at_ms)
    events = led_to(snapshot, ids)
    page = _start_page(name, notices, events)
    page.eventful = False  # the timeline already shows them
    if others := sorted(ids - {name}):
        page.fact("Also known as", *others)
    for notice in notices:
        page.fact(f"group/{notice.group}", f"launch {notice.launch}, generation {notice.generation}, ended",
                  ctx.ago(notice.at), f"reported by {notice.by}" if notice.by else "")  # fmt: skip
    _add_streams(ctx, page, events, ids)
    bystanders = bystander_views(_find_impacts(snapshot, ids))
    for view in bystanders:
        page.fact(
            "Bystanders",
            f"{count(view.streams, 'stream')} on the targets did not move",
            f"longest pause {view.longest_pause_seconds * 1000:.0f}ms",
            f"slowed for {view.slowed_seconds:.1f}s",
        )
    rows = [_event_row(event, events[0], ctx) for event in events]
    title = "Timeline"
    if len(rows) > MAX_EVENTS:
        title += f" ({len(rows) - MAX_EVENTS} more: infctl events --fault {name})"
    page.table(title, ("WHEN", "AFTER", "SUBJECT", "EVENT", "DETAIL"), rows[:MAX_EVENTS], right="AFTER")
    for notice in notices[:1]:
        page.step("See the engine log:", "infctl logs", f"group/{notice.group}", "--launch", notice.launch)
        page.step("See the group's current state:", "infctl describe", f"group/{notice.group}")
    page.step("Export everything to one file:", "infctl incident export", f"fault/{name}")
    return Explanation(page, bystanders=bystanders)


def related(snapshot: Snapshot, name: str) -> frozenset[str]:
    """Return the ids linked to this fault through `caused_by`, in either direction, including its own."""
    pairs = {(n.fault_id, n.caused_by) for n in snapshot.faults.values() if n.caused_by}
    pairs |= {
        (event.fault_id, str(cause))
        for event in snapshot.events.values()
        if event.fault_id and (cause := event.fields.get("caused_by"))
    }
    ids = {name}
    while new_ids := {fault_id for pair in pairs if ids & set(pair) for fault_id in pair} - ids:
        ids |= new_ids
    return frozenset(ids)


def _start_page(name: str, notices: list[FaultNotice], events: list[Doc]) -> Page:
    if notices:
        first = notices[0]
        return Page(f"fault/{name}", first.reason or "Fault", Tone.BAD, first.evidence or "a launch ended")
    status = next(
        (event["status"] for event in events if event["status"]["reason"] or event["status"]["message"]), None
    )
    detail = reason_and_message(status["reason"] or "", status["message"] or "") if status else ""
    return Page(f"fault/{name}", "Fault", Tone.WARN, detail or "its fault notice has expired")


def _add_streams(ctx: PageContext, page: Page, events: list[Doc], ids: frozenset[str]) -> None:
    """Add the number of affected streams, their stall times and their clients."""
    by_type: dict[str, list[Doc]] = {}
    for event in events:
        by_type.setdefault(event["status"]["type"], []).append(event)
    resumed = by_type.get(_RESUMED, [])
    affected = {
        event["status"]["subject"].partition("/")[2]
        for event in events
        if event["status"]["subject"].startswith("stream/")
    }
    impacts = _find_impacts(ctx.snapshot, ids)
    # a stream that fails while it looks for another worker has an event that names no fault
    ended = max(sum(impact.ended + impact.bound for impact in impacts), len(by_type.get(_FAILED, [])))
    if not affected:
        resumed_count = sum(impact.resumed for impact in impacts)
        facts = [
            f"{resumed_count + ended} affected",
            f"{resumed_count} resumed",
            _format_pauses(impacts),
            f"{ended} failed" if ended else "",
        ]
        page.fact("Streams", *(facts if resumed_count + ended else ["none known"]))
        return
    stalls_ms = sorted(
        ms for event in resumed if isinstance(ms := event["status"]["fields"].get("frozen_ms"), int | float)
    )
    gap = (
        f"stalled {_percentile(stalls_ms, 0.5):.0f}ms (p50), {_percentile(stalls_ms, 0.99):.0f}ms (p99)"
        if stalls_ms
        else ""
    )
    recomputed = sum(n for event in resumed if isinstance(n := event["status"]["fields"].get("replayed_tokens"), int))
    page.fact(
        "Streams",
        f"{len(affected)} affected",
        f"{len(resumed)} resumed",
        _format_pauses(impacts) or gap,
        f"{recomputed} tokens recomputed" if recomputed else "",
        f"{ended} failed" if ended else "",
    )
    records = [r for name in affected if (r := ctx.snapshot.streams.get(name)) is not None]
    clients = sorted({record.principal for record in records if record.principal})
    if clients:
        page.fact("Clients", count(len(clients), "key"), *clients[:8], "and others" if len(clients) > 8 else "")


def _find_impacts(snapshot: Snapshot, ids: frozenset[str]) -> list[FaultImpact]:
    """Return the gateways' fault impact records, which outlive per-stream events by days."""
    return merge_impacts(
        impact for event in snapshot.events.values() if event.fault_id in ids and (impact := impact_of(event))
    )


def _format_pauses(impacts: list[FaultImpact]) -> str:
    gaps = sorted(ms for impact in impacts for ms, count in impact.gaps.items() for _ in range(count))
    return f"output paused {_percentile(gaps, 0.5)}ms (p50), {_percentile(gaps, 0.99)}ms (p99)" if gaps else ""


def _percentile(values: Sequence[float], share: float) -> float:
    return values[max(0, math.ceil(share * len(values)) - 1)]


def _event_row(event: Doc, first: Doc, ctx: PageContext) -> tuple[str, ...]:
    at = event["metadata"]["createdAt"] or ""
    status = event["status"]
    detail = reason_and_message(status["reason"] or "", status["message"] or "")
    return (
        clock(at, ctx.now),
        _format_offset(first["metadata"]["createdAt"] or "", at),
        status["subject"],
        status["type"],
        detail or "-",
    )


def _format_offset(first: str, at: str) -> str:
    """Format the time since the first event; the two may come from different hosts' clocks."""
    try:
        ms = (datetime.fromisoformat(at) - datetime.fromisoformat(first)).total_seconds() * 1000.0
    except ValueError:
        return "-"
    return f"+{ms:.0f}ms" if ms < 10_000 else f"+{ms / 1000.0:.0f}s"
