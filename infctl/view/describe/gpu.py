"""`infctl describe gpu`: identity, state, findings, groups and suggested actions."""

from infctl.domain.gpu.types import GpuState
from infctl.view.describe.context import PageContext
from infctl.view.describe.page import Page
from infctl.view.humanize import size
from infctl.view.models.gpu import FindingView
from infctl.view.state.gpus import Gpu, action_name, class_weight, every_gpu, finding_view, short_name
from infctl.view.state.groups import group_state
from infctl.view.state.hosts import running_spec
from infctl.view.state.intents import INTENT_HEADS, intent_rows
from infctl.view.tones import Tone

FINDING_HEADS = ("ID", "FINDING", "CLASS", "COUNT", "FIRST", "LAST", "EVIDENCE")
_TONES = {str(GpuState.OK): Tone.GOOD, str(GpuState.DEGRADED): Tone.WARN, str(GpuState.UNKNOWN): Tone.WARN}
_MEANINGS = {
    str(GpuState.OK): "healthy",
    str(GpuState.DEGRADED): "usable, but needs attention",
    str(GpuState.UNKNOWN): "no recent sample; running groups continue, new launches are blocked",
    str(GpuState.DRAIN): "running work may finish; then it needs a reset or an inspection",
    str(GpuState.RESET): "unusable until it is reset",
    str(GpuState.REBOOT): "unusable until its node is rebooted",
    str(GpuState.LOST): "unusable; the driver has lost it",
}


def describe(ctx: PageContext, name: str) -> Page:
    matches = [gpu for gpu in every_gpu(ctx.snapshot) if gpu.name == name]
    return describe_gpu(ctx, next((gpu for gpu in matches if gpu.is_node_live), matches[0]))


def describe_gpu(ctx: PageContext, gpu: Gpu) -> Page:
    snapshot = ctx.snapshot
    record = gpu.record
    address = f"gpu/{gpu.name}"
    page = Page(address, gpu.state, _TONES.get(gpu.state, Tone.BAD), _explain_state(gpu))
    page.fact("Node", gpu.node, f"index {gpu.index}" if gpu.index is not None else "")
    page.fact("PCI address", record.pci)
    page.fact("UUID", record.uuid)
    page.fact("Model", record.model, f"{size(record.memory_total)} of memory" if record.memory_total else "")
    action = action_name(record.recovery_action)
    page.fact("Driver", gpu.driver, f"recovery action {action}" if action else "")
    page.fact("State since", ctx.ago(record.since))
    page.fact("Held", "yes: new launches are blocked" if record.held else "no")
    if cordon := gpu.cordon:
        page.fact("Drained" if cordon.drained else "Cordoned", f"by {cordon.actor}", cordon.reason)
    page.table("Findings", FINDING_HEADS, finding_rows(ctx, [finding_view(finding) for finding in record.findings]),
               right="COUNT")  # fmt: skip
    page.table("Groups that use it", ("GROUP", "STATE", "POOL", "RANK", "LAUNCH", "STREAMS"),
               [_group_row(ctx, gpu, group) for group in record.groups], right="RANK STREAMS")  # fmt: skip
    page.table("Intents", INTENT_HEADS, intent_rows(snapshot, address, gpu.slot), right="STREAMS")
    ctx.add_events(page, address, gpu.slot, faults=[finding.id for finding in record.findings])
    _advise(ctx, page, gpu)
    return page


def _explain_state(gpu: Gpu) -> str:
    if not gpu.is_node_live:
        last = f"last reported state: {gpu.record.state}"
        return f"the daemon on node/{gpu.node} is not responding; {last}"
    detail = ": ".join(part for part in (gpu.record.reason, gpu.record.message) if part)
    return detail or _MEANINGS.get(gpu.state, "state unknown to this version of infctl")


def finding_rows(ctx: PageContext, findings: list[FindingView]) -> list[tuple[str, ...]]:
    """Format findings, most severe first, then oldest first."""
    return [
        (
            finding.id,
            finding.key,
            finding.fault_class if finding.settled else f"{finding.fault_class}?",
            str(finding.count),
            ctx.ago(finding.first_at) or "-",
            ctx.ago(finding.last_at) or "-",
            f"{finding.evidence or '-'}{f' (caused by {finding.cause})' if finding.cause else ''}",
        )
        for finding in sorted(
            findings, key=lambda finding: (-class_weight(finding.fault_class), finding.first_at or "", finding.id)
        )
    ]


def _group_row(ctx: PageContext, gpu: Gpu, group: str) -> tuple[str, ...]:
    snapshot = ctx.snapshot
    generation = snapshot.generations.get(group)
    spec = snapshot.groups.get(group)
    launch = generation.launch if generation else ""
    return (
        group,
        group_state(snapshot, group),
        spec.pool if spec else "-",
        _find_rank(ctx, gpu, group),
        launch or "-",
        str(len(ctx.live_streams(launch=launch))) if launch else "0",
    )


def _find_rank(ctx: PageContext, gpu: Gpu, group: str) -> str:
    """Return the rank pinned to the GPU, or "-" if the spec lets the engine choose."""
    spec = running_spec(ctx.snapshot, group)
    if spec is None:
        return "-"
    for node_rank, host in enumerate(spec.placement):
        if host.node == gpu.node:
            names = [name.lower() for name in host.gpus]
            for name in (gpu.record.uuid.lower(), str(gpu.record.index)):
                if name in names:
                    return str(node_rank * spec.ranks_per_host + names.index(name))
    return "-"


def _advise(ctx: PageContext, page: Page, gpu: Gpu) -> None:
    record = gpu.record
    name = short_name(gpu.name)
    if not gpu.is_node_live:
        page.step("Its current state is unknown. Check the node:", "infctl describe", f"node/{gpu.node}")
        return
    if gpu.cordon:
        undo = "undrain" if gpu.cordon.drained else "uncordon"
        page.step("No new group starts on it. To use it again:", f"infctl {undo}", gpu.slot)
    if record.action:
        page.step(record.action)
    if record.findings:
        page.step("See the timeline from the GPU fault to the affected streams:", "infctl gpu events", name)
        page.step("List the saved incident bundles:", "infctl incident ls --node", gpu.node)
    if gpu.state != GpuState.OK:
        page.step("See the latest sample:", "infctl gpu show", name)
    if record.findings and record.held:
        page.step("After the repair, clear any findings that remain open:",
                  "infctl gpu clear --reason TEXT", name)  # fmt: skip
