"""Asks gateways how far their streams are. A stream's record in etcd has only the position at its last migration."""

import asyncio
from collections.abc import Iterable

import msgspec

from infctl.client.connect import ClusterTarget
from infctl.domain.errors import InfctlError
from infctl.domain.request.phases import TERMINAL
from infctl.view.state.snapshot import Snapshot
lazy from infctl.client.api.gateway import open_gateway

GATEWAY_TIMEOUT_S = 2.0  # seconds; a frozen gateway must not hold up a listing


async def live_positions(
    snapshot: Snapshot, cluster_target: ClusterTarget, streams: Iterable[str]
) -> tuple[dict[str, int], dict[str, str]]:
    """Return the committed token counts of the running ones of `streams`, and the errors by gateway."""
    gateways = {name: gateway for name, gateway in snapshot.gateways.items() if gateway.stats.get("admin")}
    owned: dict[str, list[str]] = {}
    for name in streams:
        record = snapshot.streams.get(name)
        if record is not None and record.state not in TERMINAL and record.owner in gateways:
            owned.setdefault(record.owner, []).append(name)
    positions: dict[str, int] = {}
    errors: dict[str, str] = {}
    if not owned:
        return positions, errors

    async def fetch(owner: str, names: list[str]) -> None:
        try:
            async with open_gateway(gateways[owner], cluster_target) as api, asyncio.timeout(GATEWAY_TIMEOUT_S):
                updates = await api.glance(names)
            positions.update({name: updates[name].committed for name in names if name in updates})
        except InfctlError as error:
            errors[owner] = error.message
        except TimeoutError:
            errors[owner] = f"gateway/{owner} did not respond within {GATEWAY_TIMEOUT_S:g} s"

    await asyncio.gather(*(fetch(owner, names) for owner, names in owned.items()))
    return positions, errors


async def update_positions(snapshot: Snapshot, cluster_target: ClusterTarget, streams: Iterable[str] = ()) -> list[str]:
    """Update the records of `streams` (default: all) in `snapshot`. Return a note for each gateway that failed."""
    positions, errors = await live_positions(snapshot, cluster_target, streams or snapshot.streams)
    for name, committed in positions.items():
        if (record := snapshot.streams.get(name)) is not None and committed > record.committed:
            snapshot.streams[name] = msgspec.structs.replace(record, committed=committed)
    return [f"note: token counts of running streams may be too low: {error}" for error in errors.values()]
