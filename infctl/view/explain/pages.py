"""`infctl explain` for endpoints and nodes."""

from collections import Counter
from collections.abc import Iterator

from infctl.domain.operations.slo import merge_impacts
from infctl.store.fault_impact import impact_of
from infctl.view.describe.context import PageContext
from infctl.view.describe.page import Page
from infctl.view.explain.bystanders import BYSTANDER_HEADS, BYSTANDER_TITLE, bystander_rows, bystander_views
from infctl.view.explain.endpoint import signals
from infctl.view.explain.explanation import Explanation, add_signals
from infctl.view.explain.signal import Signal
from infctl.view.humanize import reason_and_message
from infctl.view.state.gpus import gpus_of, short_name
from infctl.view.state.nodes import groups_on, node_phase
from infctl.view.tones import Tone


def endpoint(ctx: PageContext, group: str) -> Explanation:
    """Explain whether a group receives new requests."""
    snapshot = ctx.snapshot
    all_signals = signals(ctx.snapshot, group)
    page = Page(f"endpoint/{group}", "Routable", Tone.GOOD, "nothing recorded in etcd blocks routing")
    blocking = [signal for signal in all_signals if not signal.partial]
    if blocking:
        page.state = "NotRoutable"
        page.tone = Tone.BAD
        page.why = blocking[0].summary
    elif all_signals:
        page.tone = Tone.WARN
        page.why = f"but not for every request: {all_signals[0].summary}"
    registered = snapshot.generations.get(group)
    record = snapshot.endpoints.get(group)
    if registered:
        page.fact(
            "Registered", f"generation {registered.generation}", f"launch {registered.launch}", ctx.ago(registered.at)
        )
    else:
        page.fact("Registered")
    if record:
        page.fact("Endpoint", f"generation {record.generation}", f"launch {record.launch}", record.state, record.url)
    else:
        page.fact("Endpoint", "none")
    add_signals(ctx, page, all_signals)
    _add_preparations(ctx, page, group)
    impacts = (impact_of(event) for event in snapshot.events.values() if event.subject == f"group/{group}")
    bystanders = bystander_views(merge_impacts(filter(None, impacts)))
    page.table(BYSTANDER_TITLE, BYSTANDER_HEADS, bystander_rows(bystanders, ctx.now))
    ctx.add_events(page, f"group/{group}", f"endpoint/{group}")
    return Explanation(page, all_signals, bystanders=bystanders)


def _add_preparations(ctx: PageContext, page: Page, group: str) -> None:
    moves = Counter(
        (stream.group or "-", stream.preparation.group, stream.preparation.source)
        for stream in ctx.live_streams()
        if stream.preparation is not None and group in (stream.group, stream.preparation.group)
    )
    rows = [(*move, str(streams)) for move, streams in sorted(moves.items())]
    page.table("Moves being prepared", ("FROM", "TO", "SOURCE", "STREAMS"), rows, right="STREAMS")


def node(ctx: PageContext, name: str) -> Explanation:
    """Explain whether a node accepts launches, and which of its groups receive no requests."""
    snapshot = ctx.snapshot
    all_signals = list(_node_signals(ctx, name))
    phase = node_phase(snapshot, name) if name in snapshot.node_leases else "NotResponding"
    page = Page(f"node/{name}", phase, Tone.GOOD, "nothing recorded in etcd blocks launches")
    if all_signals:
        page.tone = Tone.WARN if name in snapshot.node_leases else Tone.BAD
        page.why = all_signals[0].summary
    add_signals(ctx, page, all_signals)
    rows = []
    for group in groups_on(snapshot, name):
        blocking = [signal for signal in signals(snapshot, group) if not signal.partial]
        if blocking:
            rows.append((group, blocking[0].name, blocking[0].detail))
            page.step(f"group/{group}:", "infctl explain", f"endpoint/{group}")
    page.table("Groups on this node that receive no requests", ("GROUP", "SIGNAL", "DETAIL"), rows)
    ctx.add_events(page, f"node/{name}", actor=f"node/{name}")
    return Explanation(page, all_signals)


def _node_signals(ctx: PageContext, name: str) -> Iterator[Signal]:
    snapshot = ctx.snapshot
    address = f"node/{name}"
    spec = snapshot.node_specs.get(name)
    status = snapshot.node_status.get(name)
    if name not in snapshot.node_leases:
        yield Signal("NotHeard", "the daemon's lease has expired; engines may still be running",
                     clears="infctl-noded runs there and reaches etcd",
                     command=f"infctl describe {address}")  # fmt: skip
    if spec is not None and spec.cordoned:
        kinds = ("drain",) if spec.drain else ("cordon", "drain")
        intents = [intent for intent in snapshot.intents.values() if intent.target == address and intent.kind in kinds]
        since = max((intent.at for intent in intents), default="")
        undo = "undrain" if spec.drain else "uncordon"
        yield Signal("Drained" if spec.drain else "Cordoned", spec.reason or "no reason was given", since,
                     f"it is {undo}ed", spec.actor, command=f"infctl {undo} {address}")  # fmt: skip
    for gpu in gpus_of(snapshot, name):
        if cordon := gpu.cordon:
            undo = "undrain" if cordon.drained else "uncordon"
            yield Signal("GpuCordoned", f"GPU {gpu.record.index}: {cordon.reason or 'no reason was given'}", "",
                         f"it is {undo}ed", cordon.actor, partial=True,
                         command=f"infctl {undo} {gpu.slot}")  # fmt: skip
        if gpu.record.held and gpu.is_node_live:
            detail = reason_and_message(gpu.reason, gpu.record.message)
            yield Signal("GpuHeld", f"GPU {gpu.record.index} is {gpu.state}: {detail}", gpu.record.since,
                         gpu.record.action or "its findings are cleared", address, partial=True,
                         command=f"infctl gpu show {short_name(gpu.name)}")  # fmt: skip
    for finding in status.gpu_findings if status else ():
        yield Signal(finding.key, finding.evidence or finding.fault_class, finding.first_at, "the finding is cleared",
                     address, command=f"infctl describe {address}")  # fmt: skip
