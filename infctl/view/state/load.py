"""A group's current load, aggregated from the reports of all gateways."""

from dataclasses import dataclass

from infctl.domain.operations.disruption import count_complete_workers
from infctl.domain.routing.trial import is_failing
from infctl.view.state.snapshot import Snapshot


@dataclass(slots=True)
class GroupTraffic:
    """Counts are sums over the gateways that report the launch.

    Latencies are the slowest gateway's, in milliseconds, or None. `oldest_at_ms` is 0.0 for an idle group.
    """

    reporting_gateways: int = 0
    streams: int = 0
    tokens: int = 0
    tokens_per_s: float = 0.0
    oldest_at_ms: float = 0.0
    ttft_ms: float | None = None
    ttft_p95_ms: float | None = None
    itl_ms: float | None = None
    prompt_tokens: int = 0
    predicted_tokens: int = 0
    cached_tokens: int = 0


def group_traffic(snapshot: Snapshot, group: str) -> GroupTraffic:
    """Aggregate the load of the group's registered launch in one pass; there may be thousands of groups."""
    traffic = GroupTraffic()
    generation = snapshot.generations.get(group)
    if generation is None:
        return traffic
    launch = generation.launch
    for gateway in snapshot.gateways.values():
        load = gateway.launches.get(launch)
        if load is None:
            continue
        traffic.reporting_gateways += 1
        traffic.tokens += load.tokens
        traffic.tokens_per_s += load.tokens_per_s
        traffic.prompt_tokens += load.prompt_tokens
        traffic.predicted_tokens += load.predicted_tokens
        traffic.cached_tokens += load.cached_tokens
        if load.streams:
            traffic.streams += load.streams
            if not traffic.oldest_at_ms or load.oldest_at_ms < traffic.oldest_at_ms:
                traffic.oldest_at_ms = load.oldest_at_ms
        if load.ttft_ms is not None and load.ttft_ms > (traffic.ttft_ms or -1.0):
            traffic.ttft_ms = load.ttft_ms
        if load.ttft_p95_ms is not None and load.ttft_p95_ms > (traffic.ttft_p95_ms or -1.0):
            traffic.ttft_p95_ms = load.ttft_p95_ms
        if load.itl_ms is not None and load.itl_ms > (traffic.itl_ms or -1.0):
            traffic.itl_ms = load.itl_ms
    return traffic


def find_slowdown(snapshot: Snapshot, group: str) -> float | None:
    """Return how many times slower than its peers the group decodes, if any gateway reports it as a straggler."""
    if (endpoint := snapshot.endpoints.get(group)) is None:
        return None
    loads = (gateway.launches.get(endpoint.launch) for gateway in snapshot.gateways.values())
    return max((load.slowdown for load in loads if load and load.slowdown), default=None)


def failing_groups(snapshot: Snapshot, pool: str) -> list[str]:
    """Return the pool's ready groups that have failed many of their requests in the last minute."""
    failing = []
    for endpoint in snapshot.endpoints.values():
        if endpoint.pool == pool and endpoint.state == "ready":
            loads = [load for gateway in snapshot.gateways.values() if (load := gateway.launches.get(endpoint.launch))]
            if is_failing(sum(load.failures for load in loads), sum(load.attempts + load.streams for load in loads)):
                failing.append(endpoint.group)
    return sorted(failing)


def count_serving(snapshot: Snapshot, pool: str) -> int:
    """Count the pool's workers that are ready and do not fail their requests, as `count_complete_workers` does."""
    failing = set(failing_groups(snapshot, pool))
    ready = (
        endpoint for endpoint in snapshot.endpoints.values() if endpoint.pool == pool and endpoint.state == "ready"
    )
    return count_complete_workers(endpoint.role for endpoint in ready if endpoint.group not in failing)
