"""Finds the recorded reasons why a group receives no new requests, most important first.

Invariant: every signal comes from a record in etcd. No signals means that nothing recorded blocks routing.
"""

from collections.abc import Iterator
from operator import attrgetter

from infctl.domain.causes import traits
from infctl.domain.group.health_events import Reason
from infctl.domain.model import Role
from infctl.store.records.cluster import EndpointRecord, FaultNotice, GroupSpec, GroupStatus
from infctl.view.explain.signal import Signal
from infctl.view.humanize import duration, reason_and_message
from infctl.view.state.groups import group_phase
from infctl.view.state.replicas import is_retiring, is_spare
from infctl.view.state.snapshot import Snapshot

# what clears each health reason (docs/concepts/health.md)
_CLEARED_BY: dict[str, str] = {
    Reason.LOOP_SILENT: "its event loop responds",
    Reason.STANDS_STILL: "its scheduler makes progress again",
    Reason.RANK_STOPPED: "the rank receives SIGCONT; otherwise the launch is terminated",
    Reason.NOT_READY: "the engine reports ready",
    Reason.WRONG_WEIGHTS: "it serves the weights that it was started with",
    Reason.RANKS_MISSING: "all ranks are present again",
    Reason.WRONG: "two consecutive canaries pass; another wrong answer terminates the launch",
    Reason.CANARY_SILENT: "the engine responds to a canary",
    Reason.HOST_LOST: "that host's daemon registers its ranks in etcd again",
}
_OTHER_HALF: dict[str, Role] = {Role.PREFILL: Role.DECODE, Role.DECODE: Role.PREFILL}
_PHASE_MEANINGS = {
    "idle": "no engine has been started",
    "claiming": "its daemon is registering a new launch",
    "spawning": "its engine is starting",
    "loading": "its engine is loading the model",
    "canary": "its engine has loaded, and must answer a test request",
    "publishing": "its daemon is announcing the engine to the gateways",
    "ready": "its engine runs, but the gateways have not been told",
    "ending": "its engine is stopping",
    "backoff": "it waits before its next launch",
    "failed": "its launches keep failing",
}
_PHASE_ENDS = {
    "claiming": "its new launch and generation are registered in etcd",
    "spawning": "its processes have started, loaded and passed the canary",
    "loading": "all ranks have loaded and the canary passes",
    "canary": "the canary passes",
    "publishing": "its endpoint is published",
    "ending": "its processes have exited and the next launch starts",
}


def signals(snapshot: Snapshot, group: str) -> list[Signal]:
    """Return every signal that keeps new requests away from the group."""
    all_signals = [*_group_signals(snapshot, group)]
    endpoint = snapshot.endpoints.get(group)
    all_signals += (
        _endpoint_signals(snapshot, endpoint) if endpoint else _unpublished_signals(snapshot, group, bool(all_signals))
    )
    return sorted(all_signals, key=lambda signal: signal.partial)


def _group_signals(snapshot: Snapshot, group: str) -> Iterator[Signal]:
    """Yield the signals that do not depend on an endpoint."""
    spec = snapshot.groups.get(group)
    hold = snapshot.holds.get(group)
    if spec is None:
        yield Signal("NotWanted", "it has no spec: it was deleted or never applied",
                     clears="a spec is applied", command="infctl apply -f GROUP.yaml")  # fmt: skip
        return
    if spec.pool not in snapshot.pools and spec.template_hash:
        yield Signal("PoolMissing", f"pool/{spec.pool} was deleted", clears="the controller removes the group",
                     command="infctl controller status")  # fmt: skip
    elif spec.pool not in snapshot.pools:
        yield Signal("PoolMissing", f"pool/{spec.pool} does not exist", clears="that pool is applied",
                     command="infctl apply -f POOL.yaml")  # fmt: skip
    generation = snapshot.generations.get(group)
    endpoint = snapshot.endpoints.get(group)
    lacks_new_endpoint = endpoint is None or (generation is not None and endpoint.generation < generation.generation)
    if generation is not None and generation.fenced and lacks_new_endpoint:
        yield Signal("Fenced", f"generation {generation.generation} of {generation.launch} was set by an operator",
                     generation.at, "its daemon registers the launch again", _format_owner(generation.owner),
                     command=f"infctl describe node/{spec.node}")  # fmt: skip
    if hold is not None and is_retiring(snapshot, group):
        yield Signal("Drained" if hold.state == "drained" else "Draining",
                     f"the controller is removing it{f': {hold.reason}' if hold.reason else ''}", hold.at,
                     "the group is removed", hold.actor, command=f"infctl describe pool/{spec.pool}")  # fmt: skip
    elif hold is not None:
        yield Signal("Drained" if hold.state == "drained" else "Draining",
                     f"{hold.by} was drained{f': {hold.reason}' if hold.reason else ''}", hold.at,
                     "it is undrained", hold.actor, command=f"infctl undrain {hold.by}")  # fmt: skip


def _endpoint_signals(snapshot: Snapshot, endpoint: EndpointRecord) -> Iterator[Signal]:
    group = endpoint.group
    launch = endpoint.launch
    generation = snapshot.generations.get(group)
    status = snapshot.group_status.get(group)
    if fault := snapshot.faults.get((group, launch)):
        yield _fault_signal(fault)
    if generation is not None and endpoint.generation < generation.generation and generation.launch != launch:
        yield Signal("Superseded", f"launch {generation.launch} is registered as generation {generation.generation}; "
                     f"the endpoint belongs to {launch}", generation.at,
                     "that launch passes its canary", _format_owner(generation.owner))  # fmt: skip
    if endpoint.state == "draining" and group not in snapshot.holds:
        yield Signal("Draining", "its daemon has removed it from routing", clears="the drain or restart finishes",
                     by=f"node/{endpoint.node}", command=f"infctl describe group/{group}")  # fmt: skip
    elif endpoint.state not in ("ready", "draining"):
        yield _health_signal(endpoint, status)
    if (half := _find_missing_half(snapshot, endpoint)) is not None:
        yield Signal("HalfMissing", f"disaggregated serving needs a ready {half} group for this model",
                     clears=f"a {half} group with the same weights, tokenizer and template is ready")  # fmt: skip
    if is_spare(snapshot, group):
        yield Signal("Spare", f"it is a warm spare of pool/{endpoint.pool}", "",
                     "fewer groups are ready than the pool has replicas", "controller", partial=True)  # fmt: skip
    for (_, suspected, gateway), suspicion in sorted(snapshot.suspicions.items()):
        if suspected == launch:
            yield Signal(
                "Suspected",
                f"{suspicion.kind}: {suspicion.why}" if suspicion.why else suspicion.kind,
                suspicion.at,
                "the launch responds to that gateway again",
                f"gateway/{gateway}",
                partial=True,
            )
    for name, gateway_record in sorted(snapshot.gateways.items()):
        quarantined = gateway_record.stats.get("quarantined")
        if isinstance(quarantined, dict) and launch in quarantined and (group, launch, name) not in snapshot.suspicions:
            yield Signal("Quarantined", str(quarantined[launch]), "", "the launch responds to that gateway again",
                         f"gateway/{name}", partial=True)  # fmt: skip


def _find_missing_half(snapshot: Snapshot, endpoint: EndpointRecord) -> Role | None:
    """Return the complementary role if no group provides it; mirrors the routing rule for pairs."""
    half = _OTHER_HALF.get(endpoint.role)
    pairing_key = attrgetter("model", "revision", "tokenizer_digest", "template_hash")
    has_partner = any(
        other.role == half and other.state in ("ready", "suspect") and pairing_key(other) == pairing_key(endpoint)
        for other in snapshot.endpoints.values()
    )
    return None if has_partner else half


def _health_signal(endpoint: EndpointRecord, status: GroupStatus | None) -> Signal:
    """Build the signal for a suspect or unfit endpoint from the daemon's evidence."""
    reason = status.reason if status else ""
    ready = next((c for c in status.conditions if c.type == "Ready"), None) if status else None
    detail = reason_and_message(reason, status.message if status else "")
    return Signal(
        reason or endpoint.state.capitalize(),
        detail or f"its endpoint is {endpoint.state}",
        ready.since if ready and ready.status != "True" else "",
        _CLEARED_BY.get(reason) or traits(reason).hint or "its health checks pass",
        f"node/{endpoint.node}",
        partial=endpoint.state == "suspect",
        command=f"infctl describe group/{endpoint.group}",
    )


def _fault_signal(fault: FaultNotice) -> Signal:
    return Signal("Fault", f"launch {fault.launch} has ended: {reason_and_message(fault.reason, fault.evidence)}",
                  fault.at, "the next launch passes its canary", fault.by,
                  command=f"infctl events --fault {fault.fault_id}")  # fmt: skip


def _unpublished_signals(snapshot: Snapshot, group: str, explained: bool) -> Iterator[Signal]:
    """Yield the signals for a group that has no published endpoint."""
    spec = snapshot.groups.get(group)
    status = snapshot.group_status.get(group)
    generation = snapshot.generations.get(group)
    if spec is None:
        return
    if spec.node not in snapshot.node_leases:
        yield Signal("OwnerNotHeard", f"the lease of node/{spec.node} has expired, and its endpoints with it",
                     clears="infctl-noded runs there and reaches etcd",
                     command=f"infctl describe node/{spec.node}")  # fmt: skip
    if generation is not None and (fault := snapshot.faults.get((group, generation.launch))):
        yield _fault_signal(fault)
    if status is None:
        if spec.node in snapshot.node_leases:
            yield Signal("NotTakenUp", f"the daemon on node/{spec.node} has not reported its status",
                         clears="the daemon picks it up", command=f"infctl describe node/{spec.node}")  # fmt: skip
        return
    phase = "ready" if status.phase == "ready" else group_phase(snapshot, group)  # it has no endpoint
    if phase in ("idle", "drained") and explained:
        return
    ready = next((c for c in status.conditions if c.type == "Ready"), None)
    detail = reason_and_message(status.reason, status.message)
    yield Signal(
        f"Phase{phase.capitalize()}",
        detail or _PHASE_MEANINGS.get(phase, f"it is {phase}"),
        (ready.since if ready else "") or status.updated_at,
        _describe_clearing(phase, status, spec),
        f"node/{status.node}",
        command=f"infctl describe group/{group}",
    )


def _describe_clearing(phase: str, status: GroupStatus, spec: GroupSpec) -> str:
    if phase == "failed":
        return status.hint or f"infctl restart group/{status.group}, or a spec change"
    if phase == "backoff":
        return f"the next launch starts, automatically within {duration(spec.restart.max_delay)}"
    if phase == "ready":
        return "its daemon republishes the endpoint"
    return _PHASE_ENDS.get(phase, "the current phase completes")


def _format_owner(name: str) -> str:
    """Format the owner of a generation: a node, or infctl itself."""
    if name.startswith("@"):
        return "infctl"
    return f"node/{name}" if name else ""
