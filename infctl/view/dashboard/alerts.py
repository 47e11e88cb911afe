"""Current cluster problems for the dashboard's summary, most severe first."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from infctl.domain.gpu.types import FaultClass
from infctl.domain.operations.disruption import strength
from infctl.store.gateway_workers import merge_workers
from infctl.view.humanize import reason_and_message
from infctl.view.state.drains import AT_REST, group_phase, node_phase, placed
from infctl.view.state.gpus import class_weight, short_name
from infctl.view.state.pool_problems import all_problems
from infctl.view.state.snapshot import Snapshot
from infctl.view.tones import Tone

STALE = 10.0  # seconds; maximum age of a gateway's routing table
_WRONG = frozenset({"failed", "backoff", "ending"})


@dataclass(frozen=True, slots=True)
class Alert:
    """`subject` is an address such as `group/a`; `since` is an RFC 3339 time or empty."""

    tone: Tone
    subject: str
    text: str
    since: str = ""


def alerts(s: Snapshot) -> list[Alert]:
    found = [*_pools(s), *_nodes(s), *_groups(s), *_gpus(s), *_gateways(s)]
    found += [Alert(Tone.BAD if one.bad else Tone.WARN, one.subject, one.text, one.since) for one in all_problems(s)]
    return sorted(found, key=lambda alert: (alert.tone is not Tone.BAD, alert.subject))


def _pools(s: Snapshot) -> Iterator[Alert]:
    roles: dict[str, list[str]] = {}
    for endpoint in s.endpoints.values():
        if endpoint.state == "ready":
            roles.setdefault(endpoint.pool, []).append(endpoint.role)
    wanted = {group.pool for group in s.groups.values()}
    for name, pool in s.pools.items():
        ready = strength(roles.get(name, ()))
        least = max(1, pool.min_ready)
        if name in wanted and ready < least:
            tone = Tone.WARN if ready else Tone.BAD
            yield Alert(tone, f"pool/{name}", f"{ready} ready, {least} needed" if ready else "no ready groups")


def _nodes(s: Snapshot) -> Iterator[Alert]:
    used = placed(s)
    for name in {*s.node_status, *s.node_specs, *used}:
        if name not in s.node_leases:
            yield Alert(Tone.BAD if name in used else Tone.WARN, f"node/{name}", "node daemon is not responding")
        elif (spec := s.node_specs.get(name)) is not None and spec.cordoned:
            by = f" by {spec.actor}{f': {spec.reason}' if spec.reason else ''}" if spec.actor else ""
            yield Alert(Tone.WARN, f"node/{name}", f"{node_phase(s, name, used.get(name, ())).lower()}{by}")


def _groups(s: Snapshot) -> Iterator[Alert]:
    for name in s.groups:
        status = s.group_status.get(name)
        if status is None or status.node not in s.node_leases:
            continue  # covered by the node's alert
        phase = group_phase(s, name)
        endpoint = s.endpoints.get(name)
        said = reason_and_message(status.reason, status.message)
        if phase in _WRONG:
            tone = Tone.BAD if phase == "failed" else Tone.WARN
            yield Alert(tone, f"group/{name}", f"{phase}{f': {said}' if said else ''}", status.updated_at)
        elif phase not in AT_REST and endpoint is not None and endpoint.state in ("suspect", "unfit"):
            why = next((c for c in status.conditions if c.status == "False"), None)
            text = f"{endpoint.state}: {reason_and_message(why.reason, why.message)}" if why else endpoint.state
            yield Alert(Tone.WARN, f"group/{name}", text, why.since if why else "")


def _gpus(s: Snapshot) -> Iterator[Alert]:
    for node, status in s.node_status.items():
        if node not in s.node_leases:
            continue
        for gpu in status.gpus:
            if not gpu.findings:
                continue
            worst = max(gpu.findings, key=lambda f: class_weight(f.fault_class))
            if class_weight(worst.fault_class) >= FaultClass.UNKNOWN.weight:
                tone = Tone.BAD if gpu.held else Tone.WARN
                text = f"{worst.key}: {worst.evidence or worst.fault_class}"
                where = f"{node}/{gpu.index}" if gpu.index >= 0 else short_name(gpu.name)
                yield Alert(tone, f"gpu/{where}", text, worst.first_at)


def _gateways(s: Snapshot) -> Iterator[Alert]:
    if s.endpoints and not s.gateways:
        yield Alert(Tone.BAD, "gateway", "no gateway is running; clients cannot reach this cluster")
    for name, gateway in merge_workers(s.gateways).items():
        if gateway.snapshot_age_ms > STALE * 1000.0:
            text = f"routing table is {gateway.snapshot_age_ms / 1000.0:.0f} s old"
            yield Alert(Tone.WARN, f"gateway/{name}", text, gateway.updated_at)
