"""`infctl gpu`: inspect GPUs and their events, and clear their findings."""

from datetime import datetime
from typing import Annotated, Any

import typer

from infctl.cli import io
from infctl.cli.commands.get import show_kinds
from infctl.cli.confirmation import ConfirmFlags, Risk, confirm_change
from infctl.cli.options import ClusterFlags, Format, NoHeaders, Output, TableFormat, Yes, check_output
from infctl.cli.output.data import print_json, print_yaml
from infctl.cli.output.page import print_page
from infctl.cli.output.table import print_cells
from infctl.cli.progress import warn_unresponsive, watch_intent
from infctl.cli.runner import run_async
from infctl.cli.tree import LazyGroup, leaf
from infctl.client.connect import open_cluster
from infctl.client.ops.gpus import live_sample, write_clear
from infctl.client.ops.intents import find_unresponsive
from infctl.client.state.read import EVERYTHING, list_warnings, read_available
from infctl.domain.errors import InfctlError, UsageError
from infctl.view.describe.context import PageContext
from infctl.view.describe.gpu import describe_gpu
from infctl.view.gpu.sample import add_sample
from infctl.view.gpu.timeline import timeline
from infctl.view.humanize import clock, reason_and_message
from infctl.view.kinds import Kind
from infctl.view.models.resources import as_list
from infctl.view.state.gpus import Gpu, find_gpu
from infctl.view.state.snapshot import Snapshot

HELP = """Inspect the cluster's GPUs and clear their findings.

Identify a GPU by its name (gpu/...), its UUID or a prefix of it, NODE/INDEX, or its PCI address.
"""
SYNONYMS = {"list": "ls", "get": "ls", "describe": "show", "log": "events", "timeline": "events", "reset": "clear"}
CLEAR_TIMEOUT_S = 60.0

LS = """List GPUs with their location, health and the groups that use them.

\b
Examples:
  infctl gpu ls
  infctl gpu ls --node gpu-07 -o wide
"""
SHOW = """Show a GPU's details and a live sample from its node daemon.

If the daemon is unreachable, the data in etcd is still shown, with a note on why the sample is missing.

\b
Examples:
  infctl gpu show gpu-07/3
  infctl gpu show GPU-8a3f21c0
  infctl gpu show 00000000:18:00
"""
EVENTS = """Show the timeline of a GPU's faults and their effects on ranks, groups and streams, oldest first.

It includes events about the GPU and events that carry the ID of one of its findings. For those from more than a few
minutes ago, use `infctl events --since`.

\b
Examples:
  infctl gpu events gpu-07/3
  infctl gpu events gpu-07/3 --fault gpu-07-f12 -o json
"""
CLEAR = """Tell the node daemon to close the findings of a repaired GPU.

Some findings close automatically after a reboot, a GPU reset or an all-clear from the driver. A fault that persists is
detected again.

\b
Examples:
  infctl gpu clear gpu-07/3 --reason "card reseated"
  infctl gpu clear gpu-07/3 --finding gpu-07-f12 --reason "known, see ticket 4711"
"""

GpuName = Annotated[str, typer.Argument(metavar="GPU", show_default=False)]


def command() -> Any:
    return LazyGroup(
        "gpu",
        help=HELP,
        synonyms=SYNONYMS,
        sections={
            "Commands": {
                "ls": ("List GPUs.", lambda: leaf("ls", ls, LS)),
                "show": ("Show a GPU's details and a live sample.", lambda: leaf("show", show, SHOW)),
                "events": ("Show a GPU's fault timeline.", lambda: leaf("events", events, EVENTS)),
                "clear": ("Close the findings of a repaired GPU.", lambda: leaf("clear", clear, CLEAR)),
            }
        },
    )


def ls(
    cluster_flags: ClusterFlags,
    node: Annotated[str, typer.Option("--node", metavar="NODE", help="Only GPUs of this node.")] = "",
    output: Format = Output.TABLE,
    no_headers: NoHeaders = False,
) -> None:
    node_name = node.removeprefix("node/")
    keep = (lambda document: document["status"]["node"] == node_name) if node_name else None
    run_async(show_kinds({Kind.GPU: []}, output, no_headers, keep, cluster_flags))


def show(cluster_flags: ClusterFlags, gpu: GpuName) -> None:
    run_async(_show(gpu, cluster_flags))


async def _show(gpu_name: str, cluster_flags: ClusterFlags) -> None:
    cluster_target = cluster_flags.resolve()
    snapshot, gpu = await _read_gpu(gpu_name, EVERYTHING, cluster_flags)
    page = describe_gpu(PageContext(snapshot, datetime.now().astimezone()), gpu)
    try:
        add_sample(page, *await live_sample(snapshot, gpu, cluster_target))
    except InfctlError as error:
        hint = f" ({error.hint})" if error.hint else ""
        io.err(io.printable(f"note: no sample: {error.message}{hint}"))
    print_page(page)


def events(
    cluster_flags: ClusterFlags,
    gpu: GpuName,
    fault: Annotated[str, typer.Option("--fault", metavar="ID", help="Only events caused by this finding.")] = "",
    output: TableFormat = "table",
    no_headers: NoHeaders = False,
) -> None:
    check_output(output, "table", "json", "yaml")
    run_async(_events(gpu, fault, output, no_headers, cluster_flags))


async def _events(gpu_name: str, fault: str, output: str, no_headers: bool, cluster_flags: ClusterFlags) -> None:
    snapshot, gpu = await _read_gpu(gpu_name, ("nodes", "events"), cluster_flags)
    gpu_events = timeline(snapshot, gpu, fault)
    if output != "table":
        (print_json if output == "json" else print_yaml)(as_list(Kind.EVENT.title, gpu_events, snapshot.revision))
        return
    now = datetime.now().astimezone()
    rows = []
    for event in gpu_events:
        status = event["status"]
        text = reason_and_message(status["reason"] or "", status["message"] or "") or "-"
        rows.append((clock(event["metadata"]["createdAt"] or "-", now), status["type"], status["subject"], text))
    if rows:
        print_cells(("AT", "KIND", "SUBJECT", "MESSAGE"), rows, headers=not no_headers, flex=True)
    else:
        with_fault = f" with fault {fault}" if fault else ""
        io.err(f"no events for gpu/{gpu.name}{with_fault} in the last minutes; see infctl events --since 1d")


def clear(
    cluster_flags: ClusterFlags,
    gpu: GpuName,
    reason: Annotated[str, typer.Option("-m", "--reason", metavar="TEXT", help="Reason, recorded in the audit log.")],
    finding: Annotated[str, typer.Option("--finding", metavar="ID", help="Close only this finding.")] = "",
    wait: Annotated[bool, typer.Option("--wait/--no-wait", help="Wait until it finishes.")] = True,
    yes: Yes = False,
) -> None:
    if not reason.strip():
        raise UsageError("--reason is empty", hint="describe how the GPU was repaired")
    run_async(_clear(gpu, finding, ConfirmFlags(reason, yes), wait, cluster_flags))


async def _clear(
    gpu_name: str, finding: str, confirm_flags: ConfirmFlags, wait: bool, cluster_flags: ClusterFlags
) -> None:
    cluster_target = cluster_flags.resolve()
    async with open_cluster(cluster_target) as (store, keys):
        snapshot = await read_available(store, keys, ("nodes",))
        gpu = find_gpu(snapshot, gpu_name)
        reason = confirm_change(f"Clear gpu/{gpu.name}?", Risk.LOW, f"gpu/{gpu.name}", confirm_flags, cluster_target)
        status = snapshot.node_status.get(gpu.node)
        node_findings = [node_finding.id for node_finding in status.gpu_findings] if status else []
        written = await write_clear(store, keys, gpu, finding, reason, node_findings)
        warn_unresponsive(await find_unresponsive(store, keys, written.executors), written.executors)
        if not wait:
            io.out(f"{written.intent.target} clear requested (intent {written.intent.intent})")
            return
        await watch_intent(store, keys, written, CLEAR_TIMEOUT_S, "clear", "")


async def _read_gpu(gpu_name: str, prefixes: tuple[str, ...], cluster_flags: ClusterFlags) -> tuple[Snapshot, Gpu]:
    """Read `prefixes` and find the GPU in them. Raises NotFound, UsageError, StoreError."""
    async with open_cluster(cluster_flags.resolve()) as (store, keys):
        snapshot = await read_available(store, keys, prefixes)
    for warning in list_warnings(snapshot):
        io.err(warning)
    return snapshot, find_gpu(snapshot, gpu_name)
