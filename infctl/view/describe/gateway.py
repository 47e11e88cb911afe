"""`infctl describe gateway`: liveness, age of its routing table, and load."""

from __future__ import annotations

from infctl.store.gateway_workers import group_workers, merge_workers
from infctl.view.describe.context import GATEWAY_SILENT, STREAM_HEADS, PageContext, count, stream_rows
from infctl.view.describe.page import Page
from infctl.view.humanize import duration
from infctl.view.state.drains import gateway_phase
from infctl.view.tones import Tone

# seconds after which the routing table counts as stale
_STALE_AFTER = 5.0


def describe(ctx: PageContext, name: str) -> Page:
    g = merge_workers(ctx.snapshot.gateways)[name]
    workers = group_workers(ctx.snapshot.gateways)[name]
    processes = [worker.gateway for worker in workers]
    silent = ctx.since(g.updated_at)
    table_age = g.snapshot_age_ms / 1000.0
    overdue = silent is not None and silent > GATEWAY_SILENT
    page = Page(f"gateway/{name}", "Ready", Tone.GOOD, f"serving {count(g.streams, 'stream')}")
    if g.replaced_by:
        page.state = "Replaced"
        page.why = f"by gateway/{g.replaced_by}; finishing {count(g.streams, 'stream')}"
    elif g.drained:
        page.state = gateway_phase(ctx.snapshot, name)
        page.tone = Tone.WARN
        page.step("It fails /ready, and serves what still arrives.", "infctl undrain", f"gateway/{name}")
    if overdue:
        page.state = "Silent"
        page.tone = Tone.WARN
        page.why = f"no report for {duration(silent or 0.0)}, although its lease is alive"
    elif table_age > _STALE_AFTER:
        page.tone = Tone.WARN
        page.why = f"but its routing table is {duration(table_age)} old"
    page.fact("URL", g.url)
    admin = str(g.stats.get("admin") or "")
    page.fact("Admin", admin)
    page.fact("Version", g.version, f"started {ctx.ago(g.started_at)}", f"incarnation {g.incarnation}")
    page.fact("Last report", ctx.ago(g.updated_at), "sent every 2s")
    page.fact("Routing table", f"{table_age:.1f}s old", f"revision {g.snapshot_revision}",
              f"etcd is at {ctx.snapshot.revision}" if ctx.snapshot.revision else "")  # fmt: skip
    lag = g.stats.get("journal_lag")
    waiting = f" ({g.waiting_for_slot} waiting for a slot)" if g.waiting_for_slot else ""
    page.fact("Load", count(g.streams, "stream") + waiting, f"{g.queued} queued",
              f"{lag} writes waiting for etcd" if isinstance(lag, int) else "")  # fmt: skip
    if g.worker_of:
        rows = [(worker.gateway, str(worker.streams), ctx.ago(worker.started_at)) for worker in workers]
        page.table("Workers", ("WORKER", "STREAMS", "STARTED"), rows, right="STREAMS")
    counters = g.stats.get("counters")
    if isinstance(counters, dict):
        page.table("Counters since start", ("COUNTER", "VALUE"),
                   [(str(k), str(v)) for k, v in sorted(counters.items()) if v], right="VALUE")  # fmt: skip
    suspicions = [x for (_, _, gw), x in sorted(ctx.snapshot.suspicions.items()) if gw in processes]
    page.table("Suspected launches", ("GROUP", "LAUNCH", "KIND", "WHEN", "REASON"),
               [(x.group, x.launch, x.kind, ctx.ago(x.at), x.why) for x in suspicions])  # fmt: skip
    streams = [stream for process in processes for stream in ctx.live_streams(owner=process)]
    page.table("Streams", STREAM_HEADS, stream_rows(ctx, streams), right="TOKENS MIGRATIONS")
    ctx.add_events(page, f"gateway/{name}", actor=f"gateway/{name}")
    curl = ("curl", f"{admin}/v1/status") if admin else ()
    if overdue:
        page.step("The gateway is hung or cannot write to etcd. Its streams may still be running.", *curl)
    elif table_age > _STALE_AFTER:
        page.step("The gateway is using a stale routing table. Check that it can reach etcd.", *curl)
    for x in suspicions:
        if not ctx.is_over(x.group, x.launch):
            page.step(f"Its requests to {x.launch} failed.", "infctl describe", f"group/{x.group}")
    return page
