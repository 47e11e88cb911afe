"""Current cluster problems for the dashboard's summary, most severe first."""

from collections.abc import Iterator
from dataclasses import dataclass

from infctl.domain.gpu.types import FaultClass
from infctl.domain.operations.disruption import count_complete_workers
from infctl.store.gateway_workers import merge_workers
from infctl.view.humanize import reason_and_message
from infctl.view.state.gpus import class_weight, short_name
from infctl.view.state.groups import AT_REST, group_phase
from infctl.view.state.nodes import list_groups_by_node, node_phase
from infctl.view.state.pool_problems import all_problems
from infctl.view.state.replicas import sleep_phase
from infctl.view.state.snapshot import Snapshot
from infctl.view.tones import Tone

MAX_TABLE_AGE_SECONDS = 10.0  # seconds; maximum age of a gateway's routing table
_FAILING_PHASES = frozenset({"failed", "backoff", "ending"})


@dataclass(frozen=True, slots=True)
class Alert:
    """`subject` is an address such as `group/a`; `since` is an RFC 3339 time or empty."""

    tone: Tone
    subject: str
    text: str
    since: str = ""


def alerts(snapshot: Snapshot) -> list[Alert]:
    all_alerts = [
        *_pool_alerts(snapshot),
        *_node_alerts(snapshot),
        *_group_alerts(snapshot),
        *_gpu_alerts(snapshot),
        *_gateway_alerts(snapshot),
    ]
    all_alerts += [
        Alert(Tone.BAD if problem.bad else Tone.WARN, problem.subject, problem.text, problem.since)
        for problem in all_problems(snapshot)
    ]
    return sorted(all_alerts, key=lambda alert: (alert.tone is not Tone.BAD, alert.subject))


def _pool_alerts(snapshot: Snapshot) -> Iterator[Alert]:
    roles: dict[str, list[str]] = {}
    for endpoint in snapshot.endpoints.values():
        if endpoint.state == "ready":
            roles.setdefault(endpoint.pool, []).append(endpoint.role)
    pools_with_groups = {group.pool for group in snapshot.groups.values()}
    for name, pool in snapshot.pools.items():
        ready = count_complete_workers(roles.get(name, ()))
        needed = max(1, pool.min_ready)
        if name in pools_with_groups and ready < needed and not sleep_phase(snapshot, name):
            tone = Tone.WARN if ready else Tone.BAD
            yield Alert(tone, f"pool/{name}", f"{ready} ready, {needed} needed" if ready else "no ready groups")


def _node_alerts(snapshot: Snapshot) -> Iterator[Alert]:
    groups_by_node = list_groups_by_node(snapshot)
    for name in {*snapshot.node_status, *snapshot.node_specs, *groups_by_node}:
        if name not in snapshot.node_leases:
            yield Alert(
                Tone.BAD if name in groups_by_node else Tone.WARN, f"node/{name}", "node daemon is not responding"
            )
        elif (spec := snapshot.node_specs.get(name)) is not None and spec.cordoned:
            by = f" by {spec.actor}{f': {spec.reason}' if spec.reason else ''}" if spec.actor else ""
            yield Alert(
                Tone.WARN, f"node/{name}", f"{node_phase(snapshot, name, groups_by_node.get(name, ())).lower()}{by}"
            )


def _group_alerts(snapshot: Snapshot) -> Iterator[Alert]:
    for name in snapshot.groups:
        status = snapshot.group_status.get(name)
        if status is None or status.node not in snapshot.node_leases:
            continue  # covered by the node's alert
        phase = group_phase(snapshot, name)
        endpoint = snapshot.endpoints.get(name)
        detail = reason_and_message(status.reason, status.message)
        if phase in _FAILING_PHASES:
            tone = Tone.BAD if phase == "failed" else Tone.WARN
            yield Alert(tone, f"group/{name}", f"{phase}{f': {detail}' if detail else ''}", status.updated_at)
        elif phase not in AT_REST and endpoint is not None and endpoint.state in ("suspect", "unfit"):
            condition = next((c for c in status.conditions if c.status == "False"), None)
            text = (
                f"{endpoint.state}: {reason_and_message(condition.reason, condition.message)}"
                if condition
                else endpoint.state
            )
            yield Alert(Tone.WARN, f"group/{name}", text, condition.since if condition else "")


def _gpu_alerts(snapshot: Snapshot) -> Iterator[Alert]:
    for node, status in snapshot.node_status.items():
        if node not in snapshot.node_leases:
            continue
        for gpu in status.gpus:
            if not gpu.findings:
                continue
            worst = max(gpu.findings, key=lambda f: class_weight(f.fault_class))
            if class_weight(worst.fault_class) >= FaultClass.UNKNOWN.weight:
                tone = Tone.BAD if gpu.held else Tone.WARN
                text = f"{worst.key}: {worst.evidence or worst.fault_class}"
                gpu_name = f"{node}/{gpu.index}" if gpu.index >= 0 else short_name(gpu.name)
                yield Alert(tone, f"gpu/{gpu_name}", text, worst.first_at)


def _gateway_alerts(snapshot: Snapshot) -> Iterator[Alert]:
    if snapshot.endpoints and not snapshot.gateways:
        yield Alert(Tone.BAD, "gateway", "no gateway is running; clients cannot reach this cluster")
    for name, gateway in merge_workers(snapshot.gateways).items():
        if gateway.snapshot_age_ms > MAX_TABLE_AGE_SECONDS * 1000.0:
            text = f"routing table is {gateway.snapshot_age_ms / 1000.0:.0f} s old"
            yield Alert(Tone.WARN, f"gateway/{name}", text, gateway.updated_at)
