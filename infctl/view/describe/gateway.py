"""`infctl describe gateway`: liveness, age of its routing table, and load."""

from infctl.store.gateway_workers import group_workers, merge_workers
from infctl.view.describe.context import GATEWAY_SILENT, STREAM_HEADS, PageContext, count, stream_rows
from infctl.view.describe.page import Page
from infctl.view.humanize import duration
from infctl.view.state.gateways import gateway_phase
from infctl.view.tones import Tone

# seconds after which the routing table counts as stale
_STALE_AFTER = 5.0


def describe(ctx: PageContext, name: str) -> Page:
    gateway = merge_workers(ctx.snapshot.gateways)[name]
    workers = group_workers(ctx.snapshot.gateways)[name]
    processes = [worker.gateway for worker in workers]
    report_age = ctx.since(gateway.updated_at)
    table_age = gateway.snapshot_age_ms / 1000.0
    overdue = report_age is not None and report_age > GATEWAY_SILENT
    page = Page(f"gateway/{name}", "Ready", Tone.GOOD, f"serving {count(gateway.streams, 'stream')}")
    if gateway.replaced_by:
        page.state = "Replaced"
        page.why = f"by gateway/{gateway.replaced_by}; finishing {count(gateway.streams, 'stream')}"
    elif gateway.drained:
        page.state = gateway_phase(ctx.snapshot, name)
        page.tone = Tone.WARN
        page.step("It fails /ready, and serves what still arrives.", "infctl undrain", f"gateway/{name}")
    if overdue:
        page.state = "Silent"
        page.tone = Tone.WARN
        page.why = f"no report for {duration(report_age or 0.0)}, although its lease is alive"
    elif table_age > _STALE_AFTER:
        page.tone = Tone.WARN
        page.why = f"but its routing table is {duration(table_age)} old"
    page.fact("URL", gateway.url)
    admin = str(gateway.stats.get("admin") or "")
    page.fact("Admin", admin)
    page.fact(
        "Version", gateway.version, f"started {ctx.ago(gateway.started_at)}", f"incarnation {gateway.incarnation}"
    )
    page.fact("Last report", ctx.ago(gateway.updated_at), "sent every 2s")
    page.fact("Routing table", f"{table_age:.1f}s old", f"revision {gateway.snapshot_revision}",
              f"etcd is at {ctx.snapshot.revision}" if ctx.snapshot.revision else "")  # fmt: skip
    lag = gateway.stats.get("journal_lag")
    waiting = f" ({gateway.waiting_for_slot} waiting for a slot)" if gateway.waiting_for_slot else ""
    page.fact("Load", count(gateway.streams, "stream") + waiting, f"{gateway.queued} queued",
              f"{lag} writes waiting for etcd" if isinstance(lag, int) else "")  # fmt: skip
    if gateway.worker_of:
        rows = [(worker.gateway, str(worker.streams), ctx.ago(worker.started_at)) for worker in workers]
        page.table("Workers", ("WORKER", "STREAMS", "STARTED"), rows, right="STREAMS")
    counters = gateway.stats.get("counters")
    if isinstance(counters, dict):
        page.table("Counters since start", ("COUNTER", "VALUE"),
                   [(str(k), str(v)) for k, v in sorted(counters.items()) if v], right="VALUE")  # fmt: skip
    suspicions = [
        suspicion for (_, _, reporter), suspicion in sorted(ctx.snapshot.suspicions.items()) if reporter in processes
    ]
    page.table(
        "Suspected launches",
        ("GROUP", "LAUNCH", "KIND", "WHEN", "REASON"),
        [
            (suspicion.group, suspicion.launch, suspicion.kind, ctx.ago(suspicion.at), suspicion.why)
            for suspicion in suspicions
        ],
    )
    streams = [stream for process in processes for stream in ctx.live_streams(owner=process)]
    page.table("Streams", STREAM_HEADS, stream_rows(ctx, streams), right="TOKENS MIGRATIONS")
    ctx.add_events(page, f"gateway/{name}", actor=f"gateway/{name}")
    curl = ("curl", f"{admin}/v1/status") if admin else ()
    if overdue:
        page.step("The gateway is hung or cannot write to etcd. Its streams may still be running.", *curl)
    elif table_age > _STALE_AFTER:
        page.step("The gateway is using a stale routing table. Check that it can reach etcd.", *curl)
    for suspicion in suspicions:
        if not ctx.is_over(suspicion.group, suspicion.launch):
            page.step(f"Its requests to {suspicion.launch} failed.", "infctl describe", f"group/{suspicion.group}")
    return page
