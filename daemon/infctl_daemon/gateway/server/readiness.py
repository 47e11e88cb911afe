"""The response of `/ready`: whether new requests can be served, and where the routing table came from."""

from typing import Any

from infctl.domain.routing.pairs import complete
from infctl_daemon.gateway.routing.watcher import RoutingWatcher


def store_state(table: RoutingWatcher) -> str:
    if table.replaced:
        return "replaced"
    return "away" if table.is_interrupted or table.source != "store" else "ok"


def readiness(
    table: RoutingWatcher, now: float, *, can_wake: bool = False, leaving: str = ""
) -> tuple[dict[str, Any], int]:
    """Return the body and status: 200 if the table is loaded and a group is ready, else 503 with the reason.

    `leaving` is why load balancers should move on anyway. `can_wake`: a pool sleeps, and only a request can wake it.
    """
    groups = sorted(endpoint.group for endpoint in complete(table.endpoints()))
    is_loaded = table.ready.is_set()
    if groups or can_wake:
        reason = None
    elif table.source == "snapshot":
        reason = "from snapshot: no worker in it has answered a probe"
    elif is_loaded:
        reason = "no group is ready, or only one half of a pair"
    else:
        reason = "routing table not loaded yet"
    body = {
        "ready": bool(is_loaded and (groups or can_wake) and not leaving),
        "groups": groups,
        "store": store_state(table),
        "from_snapshot": table.source == "snapshot",
        "snapshot_revision": table.revision,
        "snapshot_age_ms": round((now - table.fresh_at) * 1000.0, 1) if is_loaded else None,
        "reason": leaving or reason,
    }
    if table.replaced:
        body["store_replaced"] = table.replaced
    return body, 200 if body["ready"] else 503
