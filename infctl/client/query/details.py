"""Fetches details that only a gateway or daemon has, for objects in an existing snapshot."""

from collections.abc import AsyncIterator

from infctl.client.api.daemon import LaunchInfo, open_daemon
from infctl.client.api.gateway import open_gateway
from infctl.client.connect import ClusterTarget
from infctl.domain.errors import InfctlError, NotFound
from infctl.view.state.snapshot import Snapshot
from infctl.view.streams.gateway_models import StreamInfo

MAX_LOG_LINES = 500


async def fetch_stream_info(snapshot: Snapshot, cluster_target: ClusterTarget, stream: str) -> StreamInfo | None:
    """Query the stream's gateway; return None if it is unavailable."""
    record = snapshot.streams.get(stream)
    gateway = snapshot.gateways.get(record.owner) if record else None
    if gateway is None:
        return None
    try:
        async with open_gateway(gateway, cluster_target) as api:
            return next(iter(await api.streams(stream)), None)
    except InfctlError:
        return None


async def fetch_launches(snapshot: Snapshot, cluster_target: ClusterTarget, group: str) -> list[LaunchInfo]:
    """Return a group's recent launches, newest first; empty if its daemon is unavailable."""
    status = snapshot.group_status.get(group)
    lease = snapshot.node_leases.get(status.node) if status else None
    if lease is None:
        return []
    try:
        async with open_daemon(lease, cluster_target) as api:
            return await api.launches(group)
    except InfctlError:
        return []


async def follow_log(snapshot: Snapshot, cluster_target: ClusterTarget, group: str) -> AsyncIterator[str]:
    """Yield the tail of the newest launch's log, then follow it. Raises NotFound or the daemon API's errors."""
    status = snapshot.group_status.get(group)
    lease = snapshot.node_leases.get(status.node) if status else None
    if lease is None:
        node = status.node if status else "?"
        raise NotFound(f"cannot read the log of group/{group}: the daemon on node/{node} is not responding")
    async with open_daemon(lease, cluster_target) as api:
        launches = await api.launches(group)
        if not launches:
            raise NotFound(f"group/{group} has had no launch on node/{lease.node}")
        rest = ""
        async for text, _ in api.log(group, launches[0].launch, MAX_LOG_LINES, follow=launches[0].state != "ended"):
            *lines, rest = (rest + text).split("\n")
            for line in lines:
                yield line
        if rest:
            yield rest
