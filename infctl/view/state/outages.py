"""Why a group takes no requests at present, from the reports of its daemon, its hosts and the gateways."""

from dataclasses import dataclass
from enum import IntEnum

from infctl.domain.causes import find_hint, traits
from infctl.store.records.cluster import FaultNotice, GroupStatus
from infctl.store.records.gateways import GatewayRecord
from infctl.view.humanize import reason_and_message
from infctl.view.state.groups import group_created, group_phase, group_restarts, why_held
from infctl.view.state.node_readiness import host_conditions
from infctl.view.state.snapshot import Snapshot

_STARTING_PHASES = frozenset({"claiming", "spawning", "loading", "canary", "publishing"})
_PHASE_TEXTS = {"failed": "has failed", "backoff": "waits to restart", "canary": "runs its canary"}


class OutageKind(IntEnum):
    """Ordered by what an operator should read first."""

    FAULT = 0
    PLANNED = 1
    FIRST_START = 2


@dataclass(frozen=True, slots=True)
class Outage:
    """`text` is a sentence without its subject, so that groups with the same cause can share it."""

    kind: OutageKind
    text: str
    hint: str = ""


def serving_gateways(snapshot: Snapshot) -> list[GatewayRecord]:
    return [gateway for gateway in snapshot.gateways.values() if not gateway.drained and not gateway.replaced_by]


def find_outage(snapshot: Snapshot, group: str) -> Outage | None:
    """Return None if the group is ready, unless every gateway avoids it."""
    endpoint = snapshot.endpoints.get(group)
    if endpoint is not None and endpoint.state == "ready":
        reasons = [gateway.avoided.get(endpoint.launch) for gateway in serving_gateways(snapshot)]
        if reasons and all(reasons):
            hint = "check the network between the gateways and its node, and their logs"
            return Outage(OutageKind.FAULT, f"is avoided by every gateway: {reasons[0]}", hint)
        return None
    if hold := snapshot.holds.get(group):
        return Outage(OutageKind.PLANNED, f"is {hold.state} {why_held(snapshot, group)}", f"infctl undrain {hold.by}")
    nodes = [host.node for host in snapshot.groups[group].placement]
    if lost := [node for node in nodes if node not in snapshot.node_leases]:
        return Outage(OutageKind.FAULT, f"is on node/{lost[0]}, which is not responding", "start infctl-noded there")
    if (status := snapshot.group_status.get(group)) is None:
        return Outage(OutageKind.FIRST_START, "has not started yet")
    outage = _read_status(snapshot, status)
    if unfit := [node for node in nodes if host_conditions(snapshot, node)]:
        hint = "; ".join(filter(None, (outage.hint, f"see the findings about node/{unfit[0]}")))
        return Outage(outage.kind, outage.text, hint)
    return outage


def _read_status(snapshot: Snapshot, status: GroupStatus) -> Outage:
    phase = group_phase(snapshot, status.group)
    text = _PHASE_TEXTS.get(phase, f"is {phase}")
    if detail := reason_and_message(status.reason, status.message):
        text += f": {detail}"
    is_starting = phase in _STARTING_PHASES or (phase == "idle" and not detail)
    if not is_starting:
        is_planned = phase == "draining" or traits(status.reason).planned
        return Outage(OutageKind.PLANNED if is_planned else OutageKind.FAULT, text, status.hint)
    # A status forgets why the last launch ended as soon as the next one starts, which would hide a crash loop.
    fault = _find_last_fault(snapshot, status.group)
    if fault is not None and not traits(fault.reason).planned:
        cause = reason_and_message(fault.reason, fault.evidence)
        return Outage(OutageKind.FAULT, f"{text}, after {cause}", find_hint(fault.reason, fault.evidence))
    if restarts := group_restarts(snapshot, status.group):
        kind = OutageKind.PLANNED if fault else OutageKind.FAULT  # a notice may expire during a long load
        return Outage(kind, f"{text}, in restart {restarts}")
    return Outage(OutageKind.FIRST_START, text)


def _find_last_fault(snapshot: Snapshot, group: str) -> FaultNotice | None:
    created_at = group_created(snapshot, group)  # earlier notices are about a deleted group of the same name
    faults = (fault for fault in snapshot.faults.values() if fault.group == group and fault.at >= created_at)
    return max(faults, key=lambda fault: fault.generation, default=None)
