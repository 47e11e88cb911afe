"""`infctl describe endpoint`: whether gateways route to it, and why not."""

from __future__ import annotations

from infctl.view.describe.context import STREAM_HEADS, PageContext, count, stream_rows
from infctl.view.describe.page import Page
from infctl.view.humanize import short
from infctl.view.tones import Tone


def describe(ctx: PageContext, name: str) -> Page:
    s = ctx.snapshot
    e = s.endpoints[name]
    generation = s.generations.get(name)
    floor = generation.generation if generation else 0
    fault = s.faults.get((name, e.launch))
    page = Page(f"endpoint/{name}", e.state.capitalize(), Tone.GOOD, "accepting new requests")
    if fault:
        page.tone = Tone.BAD
        page.why = f"but launch {e.launch} has ended ({fault.reason}); gateways ignore it"
    elif e.generation < floor:
        page.tone = Tone.BAD
        page.why = f"but its generation {e.generation} is superseded by {floor}; gateways ignore it"
    elif e.state != "ready":
        few = e.state == "suspect"
        takes = "accepts new requests only as a last resort" if few else "not accepting new requests"
        page.tone = Tone.WARN
        page.why = f"{takes}; running requests continue"
    live = ctx.live_streams(launch=e.launch)
    page.fact("Group", e.group, f"pool {e.pool}", f"node {e.node}")
    page.fact("Generation", str(e.generation), f"latest registered: {floor}" if floor else "")
    page.fact("Launch", e.launch, f"published {ctx.ago(e.published_at)}")
    page.fact("URL", e.url)
    page.fact("Model", e.model, f"revision {e.revision}" if e.revision else "")
    if e.adapters:
        page.fact("Adapters", *e.adapters)
    page.fact("Tokenizer", e.tokenizer, f"sha256 {short(e.tokenizer_digest, 20)}" if e.tokenizer_digest else "")
    page.fact("Caps", f"{e.max_running} running + {e.max_queued} queued", f"context {e.context_length} tokens",
              f"vocabulary {e.vocab_size}")  # fmt: skip
    page.fact("Contract", "exact: the engine is declared deterministic" if e.deterministic
              else "continuable: the engine is not declared deterministic")  # fmt: skip
    page.fact("Plugin", ", ".join(e.capabilities) or "no capabilities", e.plugin_problem)
    page.fact("Streams", f"{count(len(live), 'stream')} on this launch")
    suspicions = ctx.suspicions_of(e.launch)
    page.table("Suspected by", ("GATEWAY", "KIND", "WHEN", "REASON"),
               [(x.gateway, x.kind, ctx.ago(x.at), x.why) for x in suspicions])  # fmt: skip
    page.table("Streams on this launch", STREAM_HEADS, stream_rows(ctx, live), right="TOKENS MIGRATIONS")
    ctx.add_events(page, f"group/{name}", f"endpoint/{name}")
    if fault or e.generation < floor or suspicions:
        page.step("See the cause and the recovery progress:", "infctl describe", f"group/{name}")
    if not ctx.node_is_live(e.node):
        page.step(f"The daemon on {e.node} is not responding; the endpoint expires with its lease.",
                  "infctl describe", f"node/{e.node}")  # fmt: skip
    return page
