"""Collects GPU incidents from every daemon that holds a lease, `CONCURRENCY` at a time.

Invariant: a daemon that fails is reported and does not affect the results from the others.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

import msgspec

from infctl.client.api.daemon import open_daemon
from infctl.client.connect import ClusterTarget
from infctl.domain.errors import InfctlError, NodeUnreachable, NotFound, UsageError
from infctl.store.records import NodeLease
from infctl.view.gpu.incidents import IncidentInfo

CONCURRENCY = 16
TIMEOUT = 30.0
MAX_BYTES = 32 << 20


@dataclass(frozen=True, slots=True)
class IncidentResults:
    """`incidents` is newest first; `silent` holds the errors by node."""

    incidents: list[IncidentInfo]
    silent: dict[str, InfctlError]


async def fetch_all(leases: Sequence[NodeLease], place: ClusterTarget) -> IncidentResults:
    """Fetch these daemons' incidents; their errors are returned, not raised."""
    gate = asyncio.Semaphore(CONCURRENCY)
    silent: dict[str, InfctlError] = {}

    async def fetch_one(lease: NodeLease) -> list[IncidentInfo]:
        async with gate:
            try:
                async with asyncio.timeout(TIMEOUT), open_daemon(lease, place) as api:
                    # trust the node that was queried, not the name in the bundle
                    return [_of(lease.node, info) for info in await api.incidents()]
            except TimeoutError:
                silent[lease.node] = NodeUnreachable(f"the daemon on node/{lease.node} timed out")
            except InfctlError as error:
                silent[lease.node] = error
        return []

    found = [info for answer in await asyncio.gather(*map(fetch_one, leases)) for info in answer]
    found.sort(key=lambda info: (info.saved_at, info.node, info.id), reverse=True)
    return IncidentResults(found, silent)


def _of(node: str, info: IncidentInfo) -> IncidentInfo:
    return msgspec.structs.replace(info, node=node)


def one_of(answers: IncidentResults, incident: str) -> IncidentInfo:
    """Find an incident by id. Raises NotFound, UsageError if it is ambiguous, or a node's error if none was listed."""
    found = [info for info in answers.incidents if info.id == incident]
    if len(found) > 1:
        nodes = ", ".join(sorted(info.node for info in found))
        raise UsageError(f"several nodes have an incident {incident}: {nodes}", reason="Ambiguous", hint="pass --node")
    if found:
        return found[0]
    if answers.silent and not answers.incidents:
        raise next(iter(answers.silent.values()))
    away = f"; unreachable: {', '.join(sorted(answers.silent))}" if answers.silent else ""
    raise NotFound(f"no incident {incident}{away}", hint="infctl incident ls")


async def fetch(lease: NodeLease, place: ClusterTarget, incident: str, into: BinaryIO) -> int:
    """Download a bundle and return its size. Raises NotFound, NodeUnreachable or PermissionDenied."""
    size = 0
    async with open_daemon(lease, place) as api:
        async for piece in api.bundle(incident):
            size += len(piece)
            if size > MAX_BYTES:
                raise NodeUnreachable(f"the bundle of {incident} is larger than {MAX_BYTES >> 20} MiB")
            into.write(piece)
    return size


@asynccontextmanager
async def written_aside(path: Path) -> AsyncIterator[BinaryIO]:
    """Yield a private temporary file that atomically replaces `path` on success. Raises OSError."""
    aside = path.with_name(f".{path.name}.{os.getpid()}")
    fd = os.open(aside, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW, 0o600)
    try:
        with open(fd, "wb") as file:
            yield file
        os.replace(aside, path)
    except BaseException:
        aside.unlink(missing_ok=True)
        raise
