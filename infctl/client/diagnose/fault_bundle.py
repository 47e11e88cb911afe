"""Collects a fault's bundle: the output of `infctl explain fault/ID` and the records and logs behind it.

Invariant: like GPU incident bundles, it contains no keys, passwords, prompts or output. It lists what is missing.
"""

from __future__ import annotations

import asyncio
import io
from datetime import UTC, datetime

from infctl import __version__
from infctl.client.api.daemon import open_daemon
from infctl.client.connect import ClusterTarget, open_cluster
from infctl.client.diagnose.incidents import TIMEOUT, fetch, fetch_all
from infctl.client.state.read import EVERYTHING, read_available
from infctl.domain.errors import InfctlError, NodeUnreachable, NotFound
from infctl.store.records import NodeLease
from infctl.view.explain.fault import is_known
from infctl.view.reports.fault_files import BundleRedactor, Files, fault_files
from infctl.view.state.snapshot import Snapshot

LINES = 2000  # per engine log
MAX_LOG = 2 << 20  # characters per engine log
MAX_INCIDENTS = 8


async def collect_fault(place: ClusterTarget, name: str) -> Files:
    """Collect the files for a fault id. Raises NotFound, StoreError or ConfigError."""
    async with open_cluster(place) as (store, keys):
        s = await read_available(store, keys, EVERYTHING)
    if not is_known(s, name):
        raise NotFound(f"fault/{name} not found", hint="notices and events expire after a few minutes: infctl events")
    hide = BundleRedactor()
    told = fault_files(s, name, datetime.now(UTC), hide)
    missing = [f"{key}: cannot be decoded" for key in s.unreadable]
    files = told.files | await _logs(s, place, told.launches, hide, missing)
    files |= await _incidents(s, place, told.ids, missing)
    about = {"fault": name, "related": sorted(told.ids - {name}), "infctl": __version__, "cluster": place.cluster,
             "launches": told.launches, "missing": [hide.text(one) for one in missing]}  # fmt: skip
    return {"about.json": about, **files}


async def _logs(
    s: Snapshot, place: ClusterTarget, launches: dict[str, str], hide: BundleRedactor, missing: list[str]
) -> Files:
    """Fetch the tail of each launch's log from each of its hosts."""
    files: Files = {}
    for launch, group in sorted(launches.items()):
        nodes = _nodes(s, group, launch)
        if not nodes:
            missing.append(f"log of {launch}: its host is unknown")
        for node in nodes:
            name = f"{launch}.log" if len(nodes) == 1 else f"{launch}-{node}.log"
            try:
                files[name] = hide.log(await _tail(s.node_leases.get(node), place, node, group, launch))
            except InfctlError as error:
                missing.append(f"log of {launch} on node/{node}: {error.message}")
    return files


def _nodes(s: Snapshot, group: str, launch: str) -> list[str]:
    if (plan := s.plans.get(launch)) is not None:
        return [host.node for host in plan.spec.placement]
    spec = s.groups.get(group)
    status = s.group_status.get(group)
    owner = (status.node if status else "") or (spec.node if spec else "")
    return [owner] if owner else []


async def _tail(lease: NodeLease | None, place: ClusterTarget, node: str, group: str, launch: str) -> str:
    """Raises InfctlError."""
    if lease is None:
        raise NotFound("its daemon is not responding")
    pieces: list[str] = []
    try:
        async with asyncio.timeout(TIMEOUT), open_daemon(lease, place) as api:
            async for text, _ in api.log(group, launch, LINES):
                pieces.append(text)
    except TimeoutError:
        raise NodeUnreachable("its daemon timed out") from None
    return "".join(pieces)[-MAX_LOG:]


async def _incidents(s: Snapshot, place: ClusterTarget, ids: frozenset[str], missing: list[str]) -> Files:
    """Fetch the bundles of the GPU findings behind the fault; they were redacted when saved."""
    findings = {finding.id for node in s.node_status.values() for gpu in node.gpus for finding in gpu.findings}
    findings |= {event.fault_id for event in s.events.values() if event.kind.startswith("gpu.")}
    if not ids & findings:
        return {}
    answers = await fetch_all(list(s.node_leases.values()), place)
    missing += [f"incidents of node/{node}: {error.message}" for node, error in sorted(answers.silent.items())]
    files: Files = {}
    for told in [one for one in answers.incidents if one.id in ids][:MAX_INCIDENTS]:
        try:
            await fetch(s.node_leases[told.node], place, told.id, into := io.BytesIO())
            files[f"incident-{told.id}.tar.gz"] = into.getvalue()
        except InfctlError as error:
            missing.append(f"incident {told.id}: {error.message}")
    return files
