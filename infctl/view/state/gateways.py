"""The phase of gateways and their requests in flight, as all views show them."""

from collections.abc import Iterable

from infctl.store.gateway_workers import group_workers
from infctl.store.records.gateways import GatewayRecord
from infctl.view.state.snapshot import Snapshot


def gateway_requests(gateways: Iterable[GatewayRecord], name: str) -> int:
    """Count the requests in flight at a gateway, including those of the processes that it replaced."""
    return sum(
        gateway.requests_in_flight
        for gateway in gateways
        if name in (gateway.gateway, gateway.worker_of, gateway.replaced_by)
    )


def gateway_phase(snapshot: Snapshot, name: str) -> str:
    """Return Ready, Draining, Drained or Replaced."""
    workers = group_workers(snapshot.gateways)[name]
    if all(worker.replaced_by for worker in workers):
        return "Replaced"
    if not any(worker.drained for worker in workers):
        return "Ready"
    return "Draining" if gateway_requests(snapshot.gateways.values(), name) else "Drained"
