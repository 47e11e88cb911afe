"""`infctl explain` for endpoints and nodes."""

from __future__ import annotations

from collections.abc import Iterator

from infctl.view.describe.context import PageContext
from infctl.view.describe.page import Page
from infctl.view.explain.endpoint import signals
from infctl.view.explain.explanation import Explanation, add_signals
from infctl.view.explain.signal import Signal
from infctl.view.humanize import reason_and_message
from infctl.view.state.drains import groups_on, node_phase
from infctl.view.state.gpus import gpus_of, short_name
from infctl.view.tones import Tone


def endpoint(ctx: PageContext, group: str) -> Explanation:
    """Explain whether a group receives new requests."""
    s = ctx.snapshot
    found = signals(ctx.snapshot, group)
    page = Page(f"endpoint/{group}", "Routable", Tone.GOOD, "nothing recorded in etcd blocks routing")
    against = [one for one in found if not one.partial]
    if against:
        page.state = "NotRoutable"
        page.tone = Tone.BAD
        page.why = f"{against[0].name}: {against[0].says}"
    elif found:
        page.tone = Tone.WARN
        page.why = f"but not for every request: {found[0].name}: {found[0].says}"
    registered = s.generations.get(group)
    there = s.endpoints.get(group)
    page.fact("Registered", *(f"generation {registered.generation}", f"launch {registered.launch}",
                              ctx.ago(registered.at)) if registered else ())  # fmt: skip
    page.fact("Endpoint", *(f"generation {there.generation}", f"launch {there.launch}", there.state, there.url)
              if there else ("none",))  # fmt: skip
    add_signals(ctx, page, found)
    ctx.add_events(page, f"group/{group}", f"endpoint/{group}")
    return Explanation(page, found)


def node(ctx: PageContext, name: str) -> Explanation:
    """Explain whether a node accepts launches, and which of its groups receive no requests."""
    s = ctx.snapshot
    found = list(_of_node(ctx, name))
    phase = node_phase(s, name) if name in s.node_leases else "NotResponding"
    page = Page(f"node/{name}", phase, Tone.GOOD, "nothing recorded in etcd blocks launches")
    if found:
        page.tone = Tone.WARN if name in s.node_leases else Tone.BAD
        page.why = f"{found[0].name}: {found[0].says}"
    add_signals(ctx, page, found)
    rows = []
    for group in groups_on(s, name):
        against = [one for one in signals(s, group) if not one.partial]
        if against:
            rows.append((group, against[0].name, against[0].says))
            page.step(f"group/{group}:", "infctl explain", f"endpoint/{group}")
    page.table("Groups on this node that receive no requests", ("GROUP", "SIGNAL", "DETAIL"), rows)
    ctx.add_events(page, f"node/{name}", actor=f"node/{name}")
    return Explanation(page, found)


def _of_node(ctx: PageContext, name: str) -> Iterator[Signal]:
    s = ctx.snapshot
    address = f"node/{name}"
    spec = s.node_specs.get(name)
    status = s.node_status.get(name)
    if name not in s.node_leases:
        yield Signal("NotHeard", "the daemon's lease has expired; engines may still be running",
                     clears="infctl-noded runs there and reaches etcd",
                     command=f"infctl describe {address}")  # fmt: skip
    if spec is not None and spec.cordoned:
        kinds = ("drain",) if spec.drain else ("cordon", "drain")
        intents = [one for one in s.intents.values() if one.target == address and one.kind in kinds]
        since = max((one.at for one in intents), default="")
        back = "undrain" if spec.drain else "uncordon"
        yield Signal("Drained" if spec.drain else "Cordoned", spec.reason or "no reason was given", since,
                     f"it is {back}ed", spec.actor, command=f"infctl {back} {address}")  # fmt: skip
    for gpu in gpus_of(s, name):
        if gpu.record.held and gpu.heard:
            why = reason_and_message(gpu.reason, gpu.record.message)
            yield Signal("GpuHeld", f"GPU {gpu.record.index} is {gpu.state}: {why}", gpu.record.since,
                         gpu.record.action or "its findings are cleared", address, partial=True,
                         command=f"infctl gpu show {short_name(gpu.name)}")  # fmt: skip
    for finding in status.gpu_findings if status else ():
        yield Signal(finding.key, finding.evidence or finding.fault_class, finding.first_at, "the finding is cleared",
                     address, command=f"infctl describe {address}")  # fmt: skip
