"""`infctl describe stream`: placement, recovery contract, history and outcome."""

from infctl.store.records.cluster import StreamRecord
from infctl.store.records.preparation import PreparationRecord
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
STATE_TONES = {"FAILED": Tone.BAD, "MIGRATING": Tone.WARN, "CANCELLING": Tone.WARN}  # the others are good
PROMISES = {
    "exact": "continues with identical tokens after a fault",
    "continuable": "continues from the tokens already sent after a fault",
    "restart-only": "starts again on another worker after a fault",
    "none": "fails on a fault after the first token",
}
_MEANWHILE = {
    "healthy": "its worker keeps serving it",
    "stalled": "it stays if its stalled worker wakes first",
    "lost": "it has no worker meanwhile",
}
ERROR_MEANINGS = {
    "invalid_request": "The request was invalid; the error names the field.",
    "overloaded": "All ready groups were full. The client was told when to retry.",
    "unavailable": "No group could serve it, or it reached the migration limit.",
    "deadline": "Its deadline passed.",
    "not_recoverable": "Its worker failed, and it uses a feature that cannot be replayed.",
    "poison": "It crashed its workers, or stalled one until the hang deadline.",
}


def describe(ctx: PageContext, name: str) -> Page:
    stream = ctx.snapshot.streams[name]
    live = is_live(stream)
    tone = STATE_TONES.get(stream.state, Tone.GOOD)
    page = Page(f"stream/{name}", stream.state, tone, stream.error or MEANS.get(stream.state, ""))
    page.fact("Model", stream.model)
    page.fact("Owner", f"gateway/{stream.owner}", "" if ctx.gateway_is_live(stream.owner) else "not responding")
    page.fact(
        "Epoch", f"{stream.term}.{stream.attempt} (term.attempt)", f"engine rid {stream.rid}" if stream.rid else ""
    )
    page.fact("Contract", f"{stream.contract}: {PROMISES.get(stream.contract, '')}".rstrip(": "),
              f"reason {stream.contract_reason}" if stream.contract_reason else "")  # fmt: skip
    page.fact(
        "Worker",
        f"group/{stream.group}" if stream.group else "none yet",
        f"launch {stream.launch}" if stream.launch else "",
    )
    add_preparation(page, stream.preparation)
    page.fact("Tokens", f"{stream.prompt_tokens} in the prompt", f"{stream.committed} sent")
    moves = count(stream.migrations, "migration")
    page.fact("Migrations", moves, f"{stream.replayed_tokens} tokens replayed" if stream.replayed_tokens else "")
    page.fact("Time", f"started {ctx.ago(stream.started_at)}", _format_end(ctx, stream, live))
    if stream.finish_reason:
        page.fact("Finish", stream.finish_reason)
    if stream.detached:
        page.fact("Client", "disconnected; may reconnect within the grace period")
    events = [event for event in ctx.snapshot.events.values() if event.subject == f"stream/{name}"]
    lost_launches = [str(event.fields.get("launch", "")) for event in events if event.kind == "stream.migrating"]
    ctx.add_events(page, f"stream/{name}", faults=[event.fault_id for event in events], lost=lost_launches)
    _advise(ctx, page, stream, live)
    return page


def add_preparation(page: Page, preparation: PreparationRecord | None, *, is_live: bool = False) -> None:
    """Progress is shown only if it `is_live`, from the gateway: a record has that of the move's start."""
    if preparation is None:
        return
    progress = f"prefilling a context of {preparation.tokens} tokens"
    if is_live:
        progress = f"{preparation.prefilled} of {preparation.tokens} tokens prefilled"
    page.fact("Moving to", f"group/{preparation.group}", progress, _MEANWHILE.get(preparation.source, ""))
    page.fact("Reason", preparation.why)


def _format_end(ctx: PageContext, stream: StreamRecord, live: bool) -> str:
    if not live:
        return f"ended {ctx.ago(stream.updated_at)}"
    overdue = ctx.since(stream.deadline)
    if overdue is None:
        return ""
    return f"deadline in {duration(-overdue)}" if overdue < 0 else f"deadline passed {duration(overdue)} ago"


def _advise(ctx: PageContext, page: Page, stream: StreamRecord, live: bool) -> None:
    if live and not ctx.gateway_is_live(stream.owner):
        page.step("Its gateway is not responding. The stream continues only if its client reconnects or retries.",
                  "infctl get gateways")  # fmt: skip
    if stream.preparation is not None:
        page.step("See the progress of its move:", "infctl streams show", stream.stream)
    elif stream.state in ("ADMITTED", "MIGRATING"):
        pools = sorted(p.name for p in ctx.snapshot.pools.values() if p.model == stream.model)
        for pool in pools:
            page.step(f"It needs a ready group in pool/{pool}.", "infctl describe", f"pool/{pool}")
    if stream.state == "FAILED":
        kind = stream.error.partition(":")[0]
        page.step(ERROR_MEANINGS.get(kind, "The client received the error above."))
        if stream.group:
            page.step("See what happened to the worker:", "infctl describe", f"group/{stream.group}")
    elif stream.migrations and live:
        whereabouts = "are in the events above" if page.events else "have expired from etcd; see infctl explain"
        page.step(f"Details of its earlier workers {whereabouts}.")
