"""Collects GPU incidents from every daemon that holds a lease, `CONCURRENCY` at a time.

Invariant: a daemon that fails is reported and does not affect the results from the others.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from typing import BinaryIO

import msgspec

from infctl.client.api.daemon import open_daemon
from infctl.client.connect import ClusterTarget
from infctl.domain.errors import InfctlError, NodeUnreachable, NotFound, UsageError
from infctl.store.records.cluster import NodeLease
from infctl.view.gpu.incidents import IncidentInfo

CONCURRENCY = 16
FETCH_TIMEOUT_S = 30.0
MAX_BYTES = 32 << 20


@dataclass(frozen=True, slots=True)
class IncidentResults:
    """`incidents` is newest first; `errors` is by node."""

    incidents: list[IncidentInfo]
    errors: dict[str, InfctlError]


async def fetch_all(leases: Sequence[NodeLease], cluster_target: ClusterTarget) -> IncidentResults:
    """Fetch these daemons' incidents; their errors are returned, not raised."""
    semaphore = asyncio.Semaphore(CONCURRENCY)
    errors: dict[str, InfctlError] = {}

    async def fetch_one(lease: NodeLease) -> list[IncidentInfo]:
        async with semaphore:
            try:
                async with asyncio.timeout(FETCH_TIMEOUT_S), open_daemon(lease, cluster_target) as api:
                    # trust the node that was queried, not the name in the bundle
                    return [_with_node(lease.node, info) for info in await api.incidents()]
            except TimeoutError:
                errors[lease.node] = NodeUnreachable(f"the daemon on node/{lease.node} timed out")
            except InfctlError as error:
                errors[lease.node] = error
        return []

    incidents = [info for of_node in await asyncio.gather(*map(fetch_one, leases)) for info in of_node]
    incidents.sort(key=lambda info: (info.saved_at, info.node, info.id), reverse=True)
    return IncidentResults(incidents, errors)


def _with_node(node: str, info: IncidentInfo) -> IncidentInfo:
    return msgspec.structs.replace(info, node=node)


def find_incident(listing: IncidentResults, incident: str) -> IncidentInfo:
    """Find an incident by id. Raises NotFound, UsageError if it is ambiguous, or a node's error if none was listed."""
    incidents = [info for info in listing.incidents if info.id == incident]
    if len(incidents) > 1:
        nodes = ", ".join(sorted(info.node for info in incidents))
        raise UsageError(f"several nodes have an incident {incident}: {nodes}", reason="Ambiguous", hint="pass --node")
    if incidents:
        return incidents[0]
    if listing.errors and not listing.incidents:
        raise next(iter(listing.errors.values()))
    unreachable = f"; unreachable: {', '.join(sorted(listing.errors))}" if listing.errors else ""
    raise NotFound(f"no incident {incident}{unreachable}", hint="infctl incident ls")


async def fetch(lease: NodeLease, cluster_target: ClusterTarget, incident: str, output: BinaryIO) -> int:
    """Download a bundle and return its size. Raises NotFound, NodeUnreachable or PermissionDenied."""
    size = 0
    async with open_daemon(lease, cluster_target) as api:
        async for piece in api.bundle(incident):
            size += len(piece)
            if size > MAX_BYTES:
                raise NodeUnreachable(f"the bundle of {incident} is larger than {MAX_BYTES >> 20} MiB")
            output.write(piece)
    return size
