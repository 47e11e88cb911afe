"""Client for a node daemon's read-only API, whose address is in the node's lease key.

Unknown response fields from newer daemons are ignored.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import ClassVar
from urllib.parse import quote

import msgspec

from infctl.adapters.host_files import HostFiles
from infctl.client.api.base import RESPONSE_TIMEOUT_S, ReadApi, open_http
from infctl.client.connect import ClusterTarget
from infctl.domain.errors import NodeUnreachable
from infctl.store.records.cluster import NodeLease
from infctl.view.gpu.incidents import IncidentInfo
from infctl.view.gpu.sample import LiveGpus


class LaunchInfo(msgspec.Struct, frozen=True, kw_only=True):
    """A launch. `state` is running, ending or ended; `log` is a path on its host.

    `node_rank` is above 0 for a member of a launch that another node owns; such a member has no generation.
    """

    launch: str
    generation: int = 0
    node_rank: int = 0
    state: str = ""
    reason: str = ""
    message: str = ""
    process: str = ""
    exit_code: int | None = None
    signal: int | None = None
    oom_kills: int = 0
    started_at: str = ""
    ended_at: str = ""
    log: str = ""


class Launches(msgspec.Struct):
    launches: list[LaunchInfo]


class Incidents(msgspec.Struct):
    incidents: list[IncidentInfo]


class DaemonApi(ReadApi):
    """One daemon's API. All methods raise NotFound, NodeUnreachable or PermissionDenied."""

    __slots__ = ()
    KIND: ClassVar[str] = "node"
    NAME_HEADER: ClassVar[str] = "x-infctl-node"

    async def launches(self, group: str) -> list[LaunchInfo]:
        """Return the group's launches, newest first."""
        return (await self.fetch(f"/v1/groups/{group}/launches", Launches)).launches

    async def gpus(self) -> LiveGpus:
        """Return the latest sample of the node's GPUs."""
        return await self.fetch("/v1/gpus", LiveGpus)

    async def incidents(self) -> list[IncidentInfo]:
        """Return incidents, newest first. A daemon without incident support responds with 404."""
        return (await self.fetch("/v1/incidents", Incidents)).incidents

    async def host_files(self) -> HostFiles:
        """Return the host's settings and journals."""
        return await self.fetch("/v1/host-bundle", HostFiles)

    async def bundle(self, incident: str) -> AsyncIterator[bytes]:
        """Yield an incident's tar.gz in chunks."""
        async with self.get(f"/v1/incidents/{quote(incident, safe='')}/bundle", RESPONSE_TIMEOUT_S) as response:
            async for piece in response.aiter_raw():
                yield piece

    async def log(
        self, group: str, launch: str, lines: int, *, follow: bool = False
    ) -> AsyncIterator[tuple[str, bool]]:
        """Yield (chunk of whole lines, whether some of the requested earlier lines are missing)."""
        path = f"/v1/groups/{group}/launches/{launch}/log?lines={lines}{'&follow=1' if follow else ''}"
        async with self.get(path, None if follow else RESPONSE_TIMEOUT_S) as response:
            cut = response.headers.get("x-infctl-cut") == "1"
            async for text in response.aiter_text():
                yield text, cut

    def unreachable(self, problem: str) -> NodeUnreachable:
        return NodeUnreachable(
            f"the read API of {self.address} at {self.url} {problem}",
            hint="it listens on loopback only; run infctl on that host, or set readApi.listen in its node.yaml"
            if self.is_local
            else "check that infctl-noded is running and reachable from here",
        )


@asynccontextmanager
async def open_daemon(lease: NodeLease, cluster_target: ClusterTarget) -> AsyncIterator[DaemonApi]:
    """Connect to the daemon that holds this lease. Raises ConfigError or NodeUnreachable."""
    if not lease.address:
        raise NodeUnreachable(
            f"the daemon on node/{lease.node} is not serving its read API",
            reason="ReadApiOff",
            hint=f"for the reason, run journalctl -u infctl-noded on {lease.node}",
        )
    url = lease.address if "://" in lease.address else f"http://{lease.address}"
    async with open_http(url, cluster_target) as http:
        yield DaemonApi(lease.node, url, http)
