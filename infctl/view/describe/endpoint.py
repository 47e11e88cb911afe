"""`infctl describe endpoint`: whether gateways route to it, and why not."""

from infctl.view.describe.context import STREAM_HEADS, PageContext, count, stream_rows
from infctl.view.describe.page import Page
from infctl.view.humanize import short
from infctl.view.tones import Tone


def describe(ctx: PageContext, name: str) -> Page:
    snapshot = ctx.snapshot
    endpoint = snapshot.endpoints[name]
    generation = snapshot.generations.get(name)
    latest = generation.generation if generation else 0
    fault = snapshot.faults.get((name, endpoint.launch))
    page = Page(f"endpoint/{name}", endpoint.state.capitalize(), Tone.GOOD, "accepting new requests")
    if fault:
        page.tone = Tone.BAD
        page.why = f"but launch {endpoint.launch} has ended ({fault.reason}); gateways ignore it"
    elif endpoint.generation < latest:
        page.tone = Tone.BAD
        page.why = f"but its generation {endpoint.generation} is superseded by {latest}; gateways ignore it"
    elif endpoint.state != "ready":
        is_suspect = endpoint.state == "suspect"
        routing = "accepts new requests only as a last resort" if is_suspect else "not accepting new requests"
        page.tone = Tone.WARN
        page.why = f"{routing}; running requests continue"
    streams = ctx.live_streams(launch=endpoint.launch)
    page.fact("Group", endpoint.group, f"pool {endpoint.pool}", f"node {endpoint.node}")
    page.fact("Generation", str(endpoint.generation), f"latest registered: {latest}" if latest else "")
    page.fact("Launch", endpoint.launch, f"published {ctx.ago(endpoint.published_at)}")
    page.fact("URL", endpoint.url)
    page.fact("Model", endpoint.model, f"revision {endpoint.revision}" if endpoint.revision else "")
    if endpoint.adapters:
        page.fact("Adapters", *endpoint.adapters)
    page.fact(
        "Tokenizer",
        endpoint.tokenizer,
        f"sha256 {short(endpoint.tokenizer_digest, 20)}" if endpoint.tokenizer_digest else "",
    )
    page.fact(
        "Caps",
        f"{endpoint.max_running} running + {endpoint.max_queued} queued",
        f"context {endpoint.context_length} tokens",
        f"vocabulary {endpoint.vocab_size}",
    )
    page.fact("Contract", "exact: the engine is declared deterministic" if endpoint.deterministic
              else "continuable: the engine is not declared deterministic")  # fmt: skip
    page.fact("Plugin", ", ".join(endpoint.capabilities) or "no capabilities", endpoint.plugin_problem)
    page.fact("Streams", f"{count(len(streams), 'stream')} on this launch")
    suspicions = ctx.suspicions_of(endpoint.launch)
    page.table(
        "Suspected by",
        ("GATEWAY", "KIND", "WHEN", "REASON"),
        [(suspicion.gateway, suspicion.kind, ctx.ago(suspicion.at), suspicion.why) for suspicion in suspicions],
    )
    page.table("Streams on this launch", STREAM_HEADS, stream_rows(ctx, streams), right="TOKENS MIGRATIONS")
    ctx.add_events(page, f"group/{name}", f"endpoint/{name}")
    if fault or endpoint.generation < latest or suspicions:
        page.step("See the cause and the recovery progress:", "infctl describe", f"group/{name}")
    if not ctx.node_is_live(endpoint.node):
        page.step(f"The daemon on {endpoint.node} is not responding; the endpoint expires with its lease.",
                  "infctl describe", f"node/{endpoint.node}")  # fmt: skip
    return page
