"""`infctl describe node`: daemon liveness, host details and the groups placed on it."""

from infctl.view.describe.context import PageContext, count
from infctl.view.describe.gpu import FINDING_HEADS, finding_rows
from infctl.view.describe.page import Page
from infctl.view.humanize import size
from infctl.view.state.gpus import finding_view, gpus_of, short_name
from infctl.view.state.groups import group_state
from infctl.view.state.hosts import HostPart, guests, running_spec
from infctl.view.state.intents import INTENT_HEADS, intent_rows
from infctl.view.state.node_readiness import host_conditions
from infctl.view.state.nodes import groups_on, node_phase
from infctl.view.tones import Tone

MEMBER_HEADS = ("GROUP", "OWNER", "NODE-RANK", "STATE", "RANKS", "PID", "SINCE", "LAUNCH")


def describe(ctx: PageContext, name: str) -> Page:
    snapshot = ctx.snapshot
    lease = snapshot.node_leases.get(name)
    status = snapshot.node_status.get(name)
    spec = snapshot.node_specs.get(name)
    groups = groups_on(snapshot, name)
    owned = [group for group in groups if snapshot.groups[group].node == name]
    parts = guests(snapshot, name)
    address = f"node/{name}"
    if lease is None:
        page = Page(
            address, "NotResponding", Tone.BAD, "the daemon's lease has expired; the state of its groups is unknown"
        )
    elif spec and spec.cordoned:
        page = Page(address, node_phase(snapshot, name), Tone.WARN, spec.reason)
    else:
        foreign = f", {len(groups) - len(owned)} owned by other hosts" if len(owned) < len(groups) else ""
        page = Page(address, "Ready", Tone.GOOD, f"{count(len(groups), 'group')} placed here{foreign}")
    if lease:
        page.fact("Daemon", f"infctl-noded {lease.version}".rstrip(), f"started {ctx.ago(lease.started_at)}",
                  f"incarnation {lease.incarnation}")  # fmt: skip
        page.fact("Read API", lease.address or "off")
        if lease.engines_at:
            page.fact("Engines at", lease.engines_at)
        page.fact("Boot id", lease.boot_id)
    if status:
        page.fact("Host", f"{status.cpus} CPUs" if status.cpus else "", f"{size(status.memory_bytes)} of memory",
                  f"GPU driver {status.gpu_driver}" if status.gpu_driver else "")  # fmt: skip
        if status.models:
            held = size(sum(copy.size for copy in status.models.copies))
            page.fact("Weights", f"{held} held", f"room to download {size(status.models.room)}")
        if status.labels:
            page.fact("Labels", *(f"{key}={value}" for key, value in status.labels.items()))
        page.fact("Last change", ctx.ago(status.updated_at))
    if spec and (spec.cordoned or spec.actor):
        page.fact("Cordoned", "yes" if spec.cordoned else "no", f"by {spec.actor}" if spec.actor else "",
                  spec.reason)  # fmt: skip
    if status:
        page.table("Conditions", ("TYPE", "STATUS", "REASON", "MESSAGE"), [
            tuple(str(c.get(key) or "-") for key in ("type", "status", "reason", "message")) for c in status.conditions
        ])  # fmt: skip
    rows = []
    for group in owned:
        group_status = snapshot.group_status.get(group)
        streams = ctx.live_streams(launch=group_status.launch) if group_status and group_status.launch else []
        rows.append(
            (
                group,
                group_state(snapshot, group),
                (group_status.reason if group_status else "") or "-",
                snapshot.groups[group].pool,
                str(snapshot.groups[group].ranks),
                str(group_status.processes if group_status else 0),
                str(len(streams)),
            )
        )
    page.table("Groups", ("GROUP", "STATE", "REASON", "POOL", "RANKS", "PROCESSES", "STREAMS"), rows,
               right="RANKS PROCESSES STREAMS")  # fmt: skip
    page.table(
        "Members of groups owned by other nodes",
        MEMBER_HEADS,
        [_member_row(ctx, group, host) for group, host in parts],
        right="NODE-RANK RANKS PID",
    )
    _add_gpus(ctx, page, name)
    intents = intent_rows(snapshot, address, *(f"group/{group}" for group in groups))
    page.table("Intents", INTENT_HEADS, intents, right="STREAMS")
    ctx.add_events(page, address, actor=address)
    _advise(ctx, page, name, groups, [(group, host) for group, host in parts if host.part and not host.loaded])
    return page


def _add_gpus(ctx: PageContext, page: Page, name: str) -> None:
    status = ctx.snapshot.node_status.get(name)
    rows = [
        ("-" if gpu.index is None else str(gpu.index), short_name(gpu.name), gpu.record.model or "-", gpu.state,
         gpu.reason or "-", "yes" if gpu.record.held else "no", ",".join(gpu.record.groups) or "-")
        for gpu in gpus_of(ctx.snapshot, name)
    ]  # fmt: skip
    page.table("GPUs", ("INDEX", "NAME", "MODEL", "STATE", "REASON", "HELD", "GROUPS"), rows, right="INDEX")
    findings = [finding_view(finding) for finding in status.gpu_findings] if status else []
    page.table("Node-wide findings", FINDING_HEADS, finding_rows(ctx, findings), right="COUNT")


def _member_row(ctx: PageContext, group: str, host: HostPart) -> tuple[str, ...]:
    generation = ctx.snapshot.generations.get(group)
    part = host.part
    return (
        group,
        spec.node if (spec := running_spec(ctx.snapshot, group)) else "-",
        str(host.node_rank),
        host.state,
        f"{part.ranks if part else '-'}/{host.wanted}",
        str(part.pid) if part and part.pid else "-",
        (ctx.ago(part.at) if part else "") or "-",
        generation.launch if generation else "-",
    )


def _advise(ctx: PageContext, page: Page, name: str, groups: list[str], unloaded: list[tuple[str, HostPart]]) -> None:
    """Add next steps. `unloaded` lists the group members on this node that are not loaded."""
    snapshot = ctx.snapshot
    if name not in snapshot.node_leases:
        page.step(f"Check the daemon and the host: run systemctl status infctl-noded on {name}.")
        page.step("Lease expiry does not stop engines; they may keep serving until their endpoints are removed.",
                  "infctl get endpoints")  # fmt: skip
        return
    spec = snapshot.node_specs.get(name)
    if spec and spec.cordoned:
        if spec.drain:
            page.step("Undrain the node to return it and its groups to service.", "infctl undrain", f"node/{name}")
        else:
            page.step("It accepts no new groups until it is uncordoned.", "infctl uncordon", f"node/{name}")
    for message, hint in host_conditions(snapshot, name):
        page.step(f"A launch may fail here: {message}; {hint}.")
    for gpu in gpus_of(snapshot, name):
        if gpu.state != "ok":
            page.step(f"GPU {gpu.record.index} is {gpu.state}.", "infctl describe", f"gpu/{gpu.name}")
    for group in groups:
        group_status = snapshot.group_status.get(group)
        if group in snapshot.holds:
            continue
        if group_status is None or group_status.phase != "ready":
            page.step(
                f"group/{group} is {group_status.phase if group_status else 'not started'}.",
                "infctl describe",
                f"group/{group}",
            )
    for group, host in unloaded:
        page.step(f"group/{group} is {host.state} on this node. See its engine log:",
                  f"infctl logs group/{group} --host", name)  # fmt: skip
    if not groups:
        page.step(f"No groups are placed here. Apply a group with node: {name}.", "infctl apply -f GROUP.yaml")
