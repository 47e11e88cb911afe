"""`infctl incident`: list, show and export GPU incident bundles, and export a bundle for any other fault."""

import sys
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import Annotated, Any

import typer

from infctl.cli import io
from infctl.cli.options import ClusterFlags, NoHeaders, TableFormat, check_output
from infctl.cli.output.data import print_json, print_yaml
from infctl.cli.output.page import print_page
from infctl.cli.output.table import print_cells
from infctl.cli.runner import run_async
from infctl.cli.tree import LazyGroup, leaf
from infctl.client.connect import ClusterTarget, open_cluster
from infctl.client.diagnose.fault_bundle import collect_fault
from infctl.client.diagnose.incidents import IncidentResults, fetch, fetch_all, find_incident
from infctl.client.diagnose.support_bundle import write
from infctl.client.state.read import read_prefixes
from infctl.config.replace_file import open_export
from infctl.domain.errors import NodeUnreachable, NotFound, PartialFailure, UsageError
from infctl.store.records.cluster import NodeLease
from infctl.view.gpu.incidents import as_documents, describe
from infctl.view.humanize import age, size
from infctl.view.state.gpus import short_name

HELP = """List and export the diagnostic bundles that node daemons save on a GPU fault.

An incident has the ID of its finding. Its bundle contains kernel log lines, NVML samples from before and after, and the
tail of the engine logs, with keys, addresses and prompts redacted. Each node keeps its last 50 incidents.
"""
SYNONYMS = {"list": "ls", "get": "ls", "describe": "show", "download": "export", "fetch": "export", "save": "export"}

LS = """List the incidents of all nodes, newest first.

\b
Examples:
  infctl incident ls
  infctl incident ls --node gpu-07 -o json
"""
SHOW = """Show an incident's summary and the contents of its bundle.

\b
Examples:
  infctl incident show gpu-07-f12
"""
EXPORT = """Download an incident's bundle, or build one for any fault, as a tar.gz.

A fault bundle contains the timeline, fault notices, the tail of the engine logs, the affected streams, groups and GPUs,
and related GPU incident bundles. Keys, addresses, client names and prompts are redacted. Fault notices and streams'
records are kept for only a few minutes, so export soon after the fault.

\b
Examples:
  infctl incident export gpu-07-f12
  infctl incident export fault/f2al5f53qkx7d4ub2
  infctl incident export gpu-07-f12 -f - | tar -xzO group-llama-a.log
"""

Id = Annotated[str, typer.Argument(metavar="ID", show_default=False)]
Node = Annotated[str, typer.Option("--node", metavar="NODE", help="Query only this node.")]


def command() -> Any:
    return LazyGroup(
        "incident",
        help=HELP,
        synonyms=SYNONYMS,
        sections={
            "Commands": {
                "ls": ("List the incidents of all nodes.", lambda: leaf("ls", ls, LS)),
                "show": ("Show an incident's summary.", lambda: leaf("show", show, SHOW)),
                "export": ("Save an incident or fault bundle.", lambda: leaf("export", export, EXPORT)),
            }
        },
    )


def ls(
    cluster_flags: ClusterFlags, node: Node = "", output: TableFormat = "table", no_headers: NoHeaders = False
) -> None:
    check_output(output, "table", "json", "yaml")
    run_async(_ls(node, output, no_headers, cluster_flags))


async def _ls(node: str, output: str, no_headers: bool, cluster_flags: ClusterFlags) -> None:
    listing, _, cluster_target = await _fetch(node, cluster_flags)
    now = datetime.now().astimezone()
    if output != "table":
        (print_json if output == "json" else print_yaml)(as_documents(listing.incidents))
    elif listing.incidents:
        rows = [
            (info.id, info.node, short_name(str(info.gpu.get("name") or info.finding.pci or "-")), info.finding.key,
             info.finding.fault_class, ",".join(info.groups) or "-", age(info.saved_at, now), size(info.bytes))
            for info in listing.incidents
        ]  # fmt: skip
        heads = ("ID", "NODE", "GPU", "FINDING", "CLASS", "GROUPS", "AGE", "SIZE")
        print_cells(heads, rows, headers=not no_headers, right=(7,))
    elif not listing.errors:
        io.err(f"no incidents in cluster {cluster_target.cluster} ({cluster_target.origin})")
    if listing.errors:
        io.flush()
        raise PartialFailure(
            f"no response from {len(listing.errors)} of the nodes: {', '.join(sorted(listing.errors))}",
            reason="NodesSilent",
            hint="their incidents are not shown",
        )


def show(cluster_flags: ClusterFlags, incident: Id, node: Node = "") -> None:
    run_async(_show(incident, node, cluster_flags))


async def _show(incident: str, node: str, cluster_flags: ClusterFlags) -> None:
    listing, _, _ = await _fetch(node, cluster_flags)
    print_page(describe(find_incident(listing, incident), datetime.now().astimezone()))


def export(
    cluster_flags: ClusterFlags,
    incident: Id,
    file: Annotated[
        str, typer.Option("-f", "--filename", metavar="FILE", help="Output file, or - for stdout. Default: ID.tar.gz.")
    ] = "",
    node: Node = "",
) -> None:
    run_async(_export(incident, file, node, cluster_flags))


async def _export(incident: str, file: str, node: str, cluster_flags: ClusterFlags) -> None:
    if file == "-" and io.is_tty(sys.stdout):
        raise UsageError("refusing to write a tar.gz to a terminal", hint="pass -f FILE, or pipe the output")
    if incident.startswith("fault/"):
        await _export_fault(incident[6:], file, cluster_flags.resolve())
        return
    listing, leases, cluster_target = await _fetch(node, cluster_flags)
    if not node and all(info.id != incident for info in listing.incidents):
        # Try the ID as a fault. If that fails too, `one_of` reports the missing incident.
        with suppress(NotFound):
            await _export_fault(incident, file, cluster_target)
            return
    info = find_incident(listing, incident)
    lease = leases[info.node]
    if file == "-":
        await fetch(lease, cluster_target, info.id, sys.stdout.buffer)
        sys.stdout.buffer.flush()
        return
    path = Path(file or f"{info.id}.tar.gz")
    with open_export(path) as archive:
        written = await fetch(lease, cluster_target, info.id, archive)
    io.out(f"{path}  {size(written)}")


async def _export_fault(name: str, file: str, cluster_target: ClusterTarget) -> None:
    """Build and write the bundle of a fault. Raises NotFound, StoreError."""
    files = await collect_fault(cluster_target, name)
    for missing in files["about.json"]["missing"]:
        io.err(f"warning: missing from the bundle: {io.printable(missing)}")
    if file == "-":
        write(files, f"fault-{name}", sys.stdout.buffer)
        sys.stdout.buffer.flush()
        return
    path = Path(file or f"fault-{name}.tar.gz")
    with open_export(path) as archive:
        write(files, f"fault-{name}", archive)
    io.out(f"{path}  {size(path.stat().st_size)}")


async def _fetch(node: str, cluster_flags: ClusterFlags) -> tuple[IncidentResults, dict[str, NodeLease], ClusterTarget]:
    """Fetch the daemons' incidents, warning about those that fail. Raises NotFound, NodeUnreachable, StoreError."""
    cluster_target = cluster_flags.resolve()
    node_name = node.removeprefix("node/")
    async with open_cluster(cluster_target) as (store, keys):
        snapshot = await read_prefixes(store, keys, ("nodes",))
    leases = snapshot.node_leases
    if node_name:
        if node_name not in leases and node_name not in {*snapshot.node_status, *snapshot.node_specs}:
            raise NotFound(f"node/{node_name} not found", hint="infctl get nodes")
        if node_name not in leases:
            raise NodeUnreachable(
                f"the daemon on node/{node_name} is not responding",
                hint="its bundles are in incidents/ under the stateDir of infctl-noded on that host",
            )
        leases = {node_name: leases[node_name]}
    listing = await fetch_all(list(leases.values()), cluster_target)
    for _, error in sorted(listing.errors.items()):
        io.err(io.printable(f"warning: {error.message}"))
    return listing, leases, cluster_target
