"""Collects a fault's bundle: the output of `infctl explain fault/ID` and the records and logs behind it.

Invariant: like GPU incident bundles, it contains no keys, passwords, prompts or output. It lists what is missing.
"""

import asyncio
import io
from datetime import UTC, datetime

from infctl import __version__
from infctl.client.api.daemon import open_daemon
from infctl.client.connect import ClusterTarget, open_cluster
from infctl.client.diagnose.incidents import FETCH_TIMEOUT_S, fetch, fetch_all
from infctl.client.query.history import read_fault_events
from infctl.client.state.read import EVERYTHING, list_missing, read_available
from infctl.domain.errors import InfctlError, NodeUnreachable, NotFound
from infctl.store.records.cluster import NodeLease
from infctl.view.explain.fault import is_known
from infctl.view.reports.fault_files import BundleRedactor, Files, fault_files
from infctl.view.state.snapshot import Snapshot

MAX_LOG_LINES = 2000  # per engine log
MAX_LOG_CHARACTERS = 2 << 20  # characters per engine log
MAX_INCIDENTS = 8


async def collect_fault(cluster_target: ClusterTarget, name: str) -> Files:
    """Collect the files for a fault id. Raises NotFound, StoreError or ConfigError."""
    async with open_cluster(cluster_target) as (store, keys):
        snapshot = await read_available(store, keys, EVERYTHING)
    snapshot.events = await read_fault_events(snapshot, cluster_target, name) | snapshot.events
    if not is_known(snapshot, name):
        raise NotFound(f"fault/{name} not found", hint="infctl events --since 7d")
    redactor = BundleRedactor()
    fault = fault_files(snapshot, name, datetime.now(UTC), redactor)
    missing = list_missing(snapshot)
    files = fault.files | await _fetch_logs(snapshot, cluster_target, fault.launches, redactor, missing)
    files |= await _fetch_incidents(snapshot, cluster_target, fault.ids, missing)
    about = {
        "fault": name,
        "related": sorted(fault.ids - {name}),
        "infctl": __version__,
        "cluster": cluster_target.cluster,
        "launches": fault.launches,
        "missing": [redactor.text(problem) for problem in missing],
    }
    return {"about.json": about, **files}


async def _fetch_logs(
    snapshot: Snapshot,
    cluster_target: ClusterTarget,
    launches: dict[str, str],
    redactor: BundleRedactor,
    missing: list[str],
) -> Files:
    """Fetch the tail of each launch's log from each of its hosts."""
    files: Files = {}
    for launch, group in sorted(launches.items()):
        nodes = _hosts_of(snapshot, group, launch)
        if not nodes:
            missing.append(f"log of {launch}: its host is unknown")
        for node in nodes:
            name = f"{launch}.log" if len(nodes) == 1 else f"{launch}-{node}.log"
            try:
                files[name] = redactor.log(
                    await _fetch_log_tail(snapshot.node_leases.get(node), cluster_target, node, group, launch)
                )
            except InfctlError as error:
                missing.append(f"log of {launch} on node/{node}: {error.message}")
    return files


def _hosts_of(snapshot: Snapshot, group: str, launch: str) -> list[str]:
    if (plan := snapshot.plans.get(launch)) is not None:
        return [host.node for host in plan.spec.placement]
    spec = snapshot.groups.get(group)
    status = snapshot.group_status.get(group)
    owner = (status.node if status else "") or (spec.node if spec else "")
    return [owner] if owner else []


async def _fetch_log_tail(
    lease: NodeLease | None, cluster_target: ClusterTarget, node: str, group: str, launch: str
) -> str:
    """Raises InfctlError."""
    if lease is None:
        raise NotFound("its daemon is not responding")
    pieces: list[str] = []
    try:
        async with asyncio.timeout(FETCH_TIMEOUT_S), open_daemon(lease, cluster_target) as api:
            async for text, _ in api.log(group, launch, MAX_LOG_LINES):
                pieces.append(text)
    except TimeoutError:
        raise NodeUnreachable("its daemon timed out") from None
    return "".join(pieces)[-MAX_LOG_CHARACTERS:]


async def _fetch_incidents(
    snapshot: Snapshot, cluster_target: ClusterTarget, ids: frozenset[str], missing: list[str]
) -> Files:
    """Fetch the bundles of the GPU findings behind the fault; they were redacted when saved."""
    findings = {finding.id for node in snapshot.node_status.values() for gpu in node.gpus for finding in gpu.findings}
    findings |= {event.fault_id for event in snapshot.events.values() if event.kind.startswith("gpu.")}
    if not ids & findings:
        return {}
    listing = await fetch_all(list(snapshot.node_leases.values()), cluster_target)
    missing += [f"incidents of node/{node}: {error.message}" for node, error in sorted(listing.errors.items())]
    files: Files = {}
    for incident in [info for info in listing.incidents if info.id in ids][:MAX_INCIDENTS]:
        try:
            archive = io.BytesIO()
            await fetch(snapshot.node_leases[incident.node], cluster_target, incident.id, archive)
            files[f"incident-{incident.id}.tar.gz"] = archive.getvalue()
        except InfctlError as error:
            missing.append(f"incident {incident.id}: {error.message}")
    return files
