"""Why a group gets no new requests: the recorded facts that gateways and its daemon go by, the weightiest first.

Kept true: no signal means that nothing in the store speaks against it; nothing is guessed.
"""

from __future__ import annotations

from collections.abc import Iterator

from infctl.domain.causes import traits
from infctl.domain.health_events import Reason
from infctl.domain.model import Role
from infctl.store.records import EndpointRecord, FaultNotice, GroupSpec, GroupStatus
from infctl.view.drains import group_phase
from infctl.view.explain.signal import Signal
from infctl.view.humanize import duration, reason_and_message
from infctl.view.snapshot import Snapshot

# docs/health.md: what turns each of them good again
_TURNS_GOOD: dict[str, str] = {
    Reason.LOOP_SILENT: "its event loop answers once",
    Reason.STANDS_STILL: "its scheduler's time stamps move again",
    Reason.RANK_STOPPED: "the rank gets SIGCONT; after 10 s without it the launch is ended",
    Reason.NOT_READY: "the engine says that it is ready",
    Reason.WRONG_WEIGHTS: "it serves the weights that it was started with",
    Reason.RANKS_MISSING: "every rank is seen again",
    Reason.WRONG: "two canaries in a row are answered rightly; another wrong answer ends the launch",
    Reason.CANARY_SILENT: "a canary is answered",
    Reason.HOST_LOST: "the daemon of that host has its part of the launch in the store again",
}
_OTHER_HALF: dict[str, Role] = {Role.PREFILL: Role.DECODE, Role.DECODE: Role.PREFILL}
_NEXT = {
    "claiming": "etcd holds its new launch and generation",
    "spawning": "its processes are there, loaded, and give the canary's known answer",
    "loading": "every rank has loaded and the canary's answer is the known one",
    "canary": "the canary's answer is the one that the pool knows",
    "publishing": "its endpoint is written",
    "ending": "its processes are gone; then the next launch begins",
}


def signals(s: Snapshot, group: str) -> list[Signal]:
    """Everything that keeps new requests from the group."""
    found = [*_of_group(s, group)]
    endpoint = s.endpoints.get(group)
    found += _of_endpoint(s, endpoint) if endpoint else _without_endpoint(s, group, bool(found))
    return sorted(found, key=lambda signal: signal.partial)


def _of_group(s: Snapshot, group: str) -> Iterator[Signal]:
    """What stands whether there is an endpoint or not."""
    spec, hold = s.groups.get(group), s.holds.get(group)
    if spec is None:
        yield Signal("NotWanted", "it has no specification: it was deleted, or never applied",
                     clears="a specification is applied", command="infctl apply -f GROUP.yaml")  # fmt: skip
        return
    if spec.pool not in s.pools:
        yield Signal("PoolMissing", f"pool/{spec.pool} does not exist", clears="that pool is applied",
                     command="infctl apply -f POOL.yaml")  # fmt: skip
    generation, endpoint = s.generations.get(group), s.endpoints.get(group)
    old = endpoint is None or (generation is not None and endpoint.generation < generation.generation)
    if generation is not None and generation.fenced and old:
        yield Signal("Fenced", f"generation {generation.generation} of {generation.launch} was registered by hand",
                     generation.at, "its daemon registers the launch anew", _owner(generation.owner),
                     command=f"infctl describe node/{spec.node}")  # fmt: skip
    if hold is not None:
        yield Signal("Drained" if hold.state == "drained" else "Draining",
                     f"{hold.by} was drained{f': {hold.reason}' if hold.reason else ''}", hold.at,
                     "it is undrained", hold.actor, command=f"infctl undrain {hold.by}")  # fmt: skip


def _of_endpoint(s: Snapshot, endpoint: EndpointRecord) -> Iterator[Signal]:
    group, launch = endpoint.group, endpoint.launch
    generation, status = s.generations.get(group), s.group_status.get(group)
    if fault := s.faults.get((group, launch)):
        yield _fault(fault)
    if generation is not None and endpoint.generation < generation.generation and generation.launch != launch:
        yield Signal("Superseded", f"launch {generation.launch} is registered, as generation "
                     f"{generation.generation}; the endpoint is of {launch}", generation.at,
                     "that launch has passed its canary", _owner(generation.owner))  # fmt: skip
    if endpoint.state == "draining" and group not in s.holds:
        yield Signal("Draining", "its daemon has taken it out of routing", clears="the drain or the restart is over",
                     by=f"node/{endpoint.node}", command=f"infctl describe group/{group}")  # fmt: skip
    elif endpoint.state not in ("ready", "draining"):
        yield _doubt(endpoint, status)
    if (half := _missing_half(s, endpoint)) is not None:
        yield Signal("HalfMissing", f"it is one half of a pair, and no {half} group of its model answers",
                     clears=f"a {half} group with the same weights and tokenizer is ready")  # fmt: skip
    for (_, of, gateway), one in sorted(s.suspicions.items()):
        if of == launch:
            yield Signal("Suspected", f"{one.kind}: {one.why}" if one.why else one.kind, one.at,
                         "the launch answers that gateway again", f"gateway/{gateway}", partial=True)  # fmt: skip
    for name, gateway_record in sorted(s.gateways.items()):
        kept_out = gateway_record.stats.get("quarantined")
        if isinstance(kept_out, dict) and launch in kept_out and (group, launch, name) not in s.suspicions:
            yield Signal("Quarantined", str(kept_out[launch]), "", "the launch answers that gateway again",
                         f"gateway/{name}", partial=True)  # fmt: skip


def _missing_half(s: Snapshot, endpoint: EndpointRecord) -> Role | None:
    """As `domain.pairs.complete`: what a half needs to serve at all, and what is not there."""
    half = _OTHER_HALF.get(endpoint.role)
    kind = (endpoint.model, endpoint.revision, endpoint.tokenizer_digest)
    there = any(
        e.role == half and e.state in ("ready", "suspect") and (e.model, e.revision, e.tokenizer_digest) == kind
        for e in s.endpoints.values()
    )
    return None if there else half


def _doubt(endpoint: EndpointRecord, status: GroupStatus | None) -> Signal:
    """Suspect or unfit: the daemon's judgement, with the evidence that it gave."""
    reason = status.reason if status else ""
    ready = next((c for c in status.conditions if c.type == "Ready"), None) if status else None
    why = reason_and_message(reason, status.message if status else "")
    return Signal(
        reason or endpoint.state.capitalize(),
        why or f"its endpoint says {endpoint.state}",
        ready.since if ready and ready.status != "True" else "",
        _TURNS_GOOD.get(reason) or traits(reason).hint or "nothing speaks against it any more",
        f"node/{endpoint.node}",
        partial=endpoint.state == "suspect",
        command=f"infctl describe group/{endpoint.group}",
    )


def _fault(fault: FaultNotice) -> Signal:
    return Signal("Fault", f"launch {fault.launch} is over: {reason_and_message(fault.reason, fault.evidence)}",
                  fault.at, "the next launch has passed its canary", fault.by,
                  command=f"infctl events --fault {fault.fault_id}")  # fmt: skip


def _without_endpoint(s: Snapshot, group: str, explained: bool) -> Iterator[Signal]:
    """No launch of it is published: how far its daemon is with one, or why that says nothing."""
    spec, status, generation = s.groups.get(group), s.group_status.get(group), s.generations.get(group)
    if spec is None:
        return
    if spec.node not in s.node_leases:
        yield Signal("OwnerNotHeard", f"the daemon of node/{spec.node} has no lease; its endpoints went with it",
                     clears="infctl-noded runs there and reaches etcd",
                     command=f"infctl describe node/{spec.node}")  # fmt: skip
    if generation is not None and (fault := s.faults.get((group, generation.launch))):
        yield _fault(fault)
    if status is None:
        if spec.node in s.node_leases:
            yield Signal("NotTakenUp", f"the daemon of node/{spec.node} has not said anything of it",
                         clears="it takes it up", command=f"infctl describe node/{spec.node}")  # fmt: skip
        return
    phase = group_phase(s, group)
    if phase in ("idle", "drained") and explained:
        return
    ready = next((c for c in status.conditions if c.type == "Ready"), None)
    why = reason_and_message(status.reason, status.message)
    yield Signal(
        f"Phase{phase.capitalize()}",
        why or f"it is {phase}",
        (ready.since if ready else "") or status.updated_at,
        _clears(phase, status, spec),
        f"node/{status.node}",
        command=f"infctl describe group/{group}",
    )


def _clears(phase: str, status: GroupStatus, spec: GroupSpec) -> str:
    if phase == "failed":
        return status.hint or f"infctl restart group/{status.group}, or a changed specification"
    if phase == "backoff":
        return f"the next launch, which begins by itself within {duration(spec.restart.max_delay)}"
    if phase == "ready":
        return "its daemon writes the endpoint anew"
    return _NEXT.get(phase, "what it waits for is there")


def _owner(name: str) -> str:
    """Who registered a generation: a node's name, or ours."""
    return "infctl" if name.startswith("@") else (f"node/{name}" if name else "")
