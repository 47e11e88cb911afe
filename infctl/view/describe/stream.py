"""`infctl describe stream`: placement, recovery contract, history and outcome."""

from __future__ import annotations

from infctl.store.records import StreamRecord
from infctl.view.describe.context import PageContext, count, is_live
from infctl.view.describe.page import Page
from infctl.view.humanize import duration
from infctl.view.tones import Tone

MEANS = {
    "ADMITTED": "waiting for a worker",
    "PREFILLING": "a worker is processing the prompt",
    "TRANSFERRING": "transferring the KV cache from the prefill worker to the decode worker",
    "DECODING": "generating tokens",
    "MIGRATING": "lost its worker; waiting for another",
    "CANCELLING": "cancelled by the client or an operator; aborting on the worker",
    "COMPLETED": "finished normally",
    "CANCELLED": "cancelled by the client, an operator or a deadline",
    "FAILED": "ended with an error",
}
PROMISES = {
    "exact": "continues with identical tokens after a fault",
    "continuable": "continues from the tokens already sent after a fault",
    "restart-only": "starts again on another worker after a fault",
    "none": "fails on a fault after the first token",
}
ENDS = {
    "invalid_request": "The request was invalid; the error names the field.",
    "overloaded": "All ready groups were full. The client was told when to retry.",
    "unavailable": "No group could serve it, or it reached the migration limit.",
    "deadline": "Its deadline passed.",
    "not_recoverable": "Its worker failed, and it uses a feature that cannot be replayed.",
    "poison": "It crashed its workers, or stalled one until the hang deadline.",
}


def describe(ctx: PageContext, name: str) -> Page:
    r = ctx.snapshot.streams[name]
    live = is_live(r)
    tone = Tone.BAD if r.state == "FAILED" else (Tone.WARN if r.state in ("MIGRATING", "CANCELLING") else Tone.GOOD)
    page = Page(f"stream/{name}", r.state, tone, r.error or MEANS.get(r.state, ""))
    page.fact("Model", r.model)
    page.fact("Owner", f"gateway/{r.owner}", "" if ctx.gateway_is_live(r.owner) else "not responding")
    page.fact("Epoch", f"{r.term}.{r.attempt} (term.attempt)", f"engine rid {r.rid}" if r.rid else "")
    page.fact("Contract", f"{r.contract}: {PROMISES.get(r.contract, '')}".rstrip(": "),
              f"reason {r.contract_reason}" if r.contract_reason else "")  # fmt: skip
    page.fact("Worker", f"group/{r.group}" if r.group else "none yet", f"launch {r.launch}" if r.launch else "")
    page.fact("Tokens", f"{r.prompt_tokens} in the prompt", f"{r.committed} sent")
    moves = count(r.migrations, "migration")
    page.fact("Migrations", moves, f"{r.replayed_tokens} tokens replayed" if r.replayed_tokens else "")
    page.fact("Time", f"started {ctx.ago(r.started_at)}", _end(ctx, r, live))
    if r.finish_reason:
        page.fact("Finish", r.finish_reason)
    if r.detached:
        page.fact("Client", "disconnected; may reconnect within the grace period")
    own = [e for e in ctx.snapshot.events.values() if e.subject == f"stream/{name}"]
    left = [str(e.fields.get("launch", "")) for e in own if e.kind == "stream.migrating"]
    ctx.add_events(page, f"stream/{name}", faults=[e.fault_id for e in own], lost=left)
    _advise(ctx, page, r, live)
    return page


def _end(ctx: PageContext, r: StreamRecord, live: bool) -> str:
    if not live:
        return f"ended {ctx.ago(r.updated_at)}"
    left = ctx.since(r.deadline)
    if left is None:
        return ""
    return f"deadline in {duration(-left)}" if left < 0 else f"deadline passed {duration(left)} ago"


def _advise(ctx: PageContext, page: Page, r: StreamRecord, live: bool) -> None:
    if live and not ctx.gateway_is_live(r.owner):
        page.step("Its gateway is not responding. The stream continues only if its client reconnects or retries.",
                  "infctl get gateways")  # fmt: skip
    if r.state in ("ADMITTED", "MIGRATING"):
        pools = sorted(p.name for p in ctx.snapshot.pools.values() if p.model == r.model)
        for pool in pools:
            page.step(f"It needs a ready group in pool/{pool}.", "infctl describe", f"pool/{pool}")
    if r.state == "FAILED":
        kind = r.error.partition(":")[0]
        page.step(ENDS.get(kind, "The client received the error above."))
        if r.group:
            page.step("See what happened to the worker:", "infctl describe", f"group/{r.group}")
    elif r.migrations and live:
        told = "are in the events above" if page.events else "have expired; events are retained for a few minutes"
        page.step(f"Details of its earlier workers {told}.")
