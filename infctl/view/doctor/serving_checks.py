"""`infctl doctor` checks on whether pools serve, and on the groups that do not. No I/O."""

from collections.abc import Iterator, Mapping, Sequence

from infctl.domain.causes import traits
from infctl.domain.operations.disruption import count_complete_workers
from infctl.domain.operations.planner.spec import SleepState
from infctl.store.records.cluster import FaultNotice, KnownAnswer
from infctl.view.doctor.cluster_report import Check
from infctl.view.humanize import duration, reason_and_message, some_of
from infctl.view.state.load import failing_groups
from infctl.view.state.outages import Outage, OutageKind, find_outage, serving_gateways
from infctl.view.state.pool_problems import controller_problems, unplaced_text
from infctl.view.state.replicas import awaits_controller, sleep_phase
from infctl.view.state.snapshot import Snapshot
from infctl.view.state.verdicts import list_verdicts

MAX_FAULTS = 10  # rows of history, so that they leave room for the findings on one screen


def check_serving(snapshot: Snapshot) -> Iterator[Check]:
    groups_by_pool: dict[str, list[str]] = {name: [] for name in sorted(snapshot.pools)}
    for name, group in sorted(snapshot.groups.items()):
        groups_by_pool.get(group.pool, []).append(name)
    for pool, groups in groups_by_pool.items():
        yield from _check_pool(snapshot, pool, groups)
        for answers in (snapshot.answers, snapshot.prefill_answers):
            yield from _check_canary_tie(snapshot, pool, groups, answers.get(pool))


def _check_canary_tie(
    snapshot: Snapshot, pool: str, groups: Sequence[str], answer: KnownAnswer | None
) -> Iterator[Check]:
    if answer is None or answer.confirmed:
        return
    voters = [vote.group for vote in (*answer.voices, *answer.refused)]
    serving = [f"group/{group}" for group in voters if group in groups and not find_outage(snapshot, group)]
    if len(serving) > 1:
        text = f"pool/{pool}: {' and '.join(serving)} serve, but give different canary answers, so one may be damaged"
        yield Check("pools", "warn", text, "compare their weights and GPUs; another replica or canary.answer decides")


def _check_pool(snapshot: Snapshot, pool: str, groups: Sequence[str]) -> Iterator[Check]:
    subject = f"pool/{pool}"
    spec = snapshot.pools[pool]
    wanted = _count_replicas(snapshot, pool) + sum(not snapshot.groups[group].template_hash for group in groups)
    status = snapshot.pool_status.get(pool)
    if status and not wanted and not status.sleep.wants_groups:
        if status.sleep.state == SleepState.NO_ROOM:
            yield Check("pools", "bad", f"{subject} {status.sleep.message}", "add GPUs, or let another pool sleep")
        elif snapshot.pause:
            yield Check("pools", "bad", f"{subject} cannot wake: the controller is paused", "infctl controller resume")
        else:
            yield Check("pools", "ok", f"{subject}: {status.sleep.message}")
        return
    if not wanted:
        yield Check("pools", "ok", f"{subject} {'is scaled to zero' if spec.roles else 'has no groups'}")
        return
    outages = {group: outage for group in groups if (outage := find_outage(snapshot, group))}
    for group in failing_groups(snapshot, pool):
        text = "has failed many requests in the last minute"
        outages.setdefault(group, Outage(OutageKind.FAULT, text, f"infctl logs group/{group}"))
    roles = [snapshot.groups[group].role for group in groups if group not in outages]
    workers = count_complete_workers(roles)
    group_causes = _merge_outages(outages)
    causes = sorted([*group_causes, *_find_controller_causes(snapshot, pool)], key=lambda cause: cause.kind)
    if not workers:
        yield _report_outage(snapshot, pool, causes, roles)
        return
    ready = f"{len(roles)} of {wanted} groups ready"
    is_short = len(roles) < wanted and any(cause.kind is OutageKind.FAULT for cause in causes)
    if not serving_gateways(snapshot):
        cause = "every gateway is drained" if snapshot.gateways else "no gateway is running"
        hint = "infctl undrain gateway/NAME" if snapshot.gateways else "start infctl-gateway, or let it reach etcd"
        yield Check("pools", "bad", f"{subject} does not serve: {cause}", hint)
    elif is_short or workers < spec.min_ready:
        message = f"{subject} is degraded: {ready}, minReady is {spec.min_ready}"
        yield Check("pools", "warn", message, f"infctl describe {subject}")
    else:
        yield Check("pools", "ok", f"{subject} serves: {ready}")
    for outage in group_causes:
        if outage.kind is OutageKind.FAULT:
            yield Check("groups", "warn", f"{subject}: {outage.text}", outage.hint)
        else:
            yield Check("groups", "ok", f"{subject}: {outage.text}")


def _count_replicas(snapshot: Snapshot, pool: str) -> int:
    """Count the groups that the controller should run, without spares."""
    roles = snapshot.pools[pool].roles
    if not roles or awaits_controller(snapshot, pool):
        return sum(role.replicas for role in roles.values())
    return sum(role.desired for role in snapshot.pool_status[pool].roles.values())


def _merge_outages(outages: Mapping[str, Outage]) -> list[Outage]:
    """Return each distinct outage once, as a whole sentence."""
    groups_by_outage: dict[Outage, list[str]] = {}
    for group, outage in outages.items():
        groups_by_outage.setdefault(outage, []).append(f"group/{group}")
    merged = []
    for outage, (first, *others) in groups_by_outage.items():
        subject = f"{first} (like {some_of(others)})" if others else first
        merged.append(Outage(outage.kind, f"{subject} {outage.text}", outage.hint or f"infctl describe {first}"))
    return merged


def _find_controller_causes(snapshot: Snapshot, pool: str) -> Iterator[Outage]:
    """Yield the reasons why some of the pool's replicas do not exist, or had to be placed again."""
    if not snapshot.pools[pool].roles:
        return
    status = snapshot.pool_status.get(pool)
    if status is None or awaits_controller(snapshot, pool) or any(r.groups < r.desired for r in status.roles.values()):
        for problem in controller_problems(snapshot):
            yield Outage(OutageKind.FAULT, f"controller: {problem.text}", problem.hint or problem.command)
    if status is None:
        return
    for role, counts in status.roles.items():
        if counts.unplaced:
            yield Outage(OutageKind.FAULT, unplaced_text(role, counts.unplaced, counts.why_unplaced))
    for failure in status.host_failures:
        if failure.backing_off:
            yield Outage(OutageKind.FAULT, f"a replica failed on node/{failure.nodes[0]}: {failure.why}")
    if status.state == "failed":
        yield Outage(OutageKind.FAULT, "its rollout has failed", status.hint)


def _report_outage(snapshot: Snapshot, pool: str, causes: Sequence[Outage], ready_roles: Sequence[str]) -> Check:
    """Report a pool without a worker. Only a new pool's first, faultless start is no failure."""
    subject = f"pool/{pool}"
    if not causes and ready_roles:
        causes = [Outage(OutageKind.FAULT, f"it has only {ready_roles[0]} groups", "add the other half of a pair")]
    elif not causes:
        causes = [Outage(OutageKind.FIRST_START, "the controller has not made its groups yet")]
    text = some_of([cause.text for cause in causes], "; ")
    has_served = pool in snapshot.pool_status and bool(snapshot.pool_status[pool].stable)
    if causes[0].kind is OutageKind.FIRST_START and not has_served:
        return Check("pools", "warn", f"{subject} is starting: {text}", f"infctl wait {subject} --for ready")
    if causes[0].kind is OutageKind.FIRST_START and sleep_phase(snapshot, pool):
        return Check("pools", "ok", f"{subject} is waking up: {text}")
    return Check("pools", "bad", f"{subject} does not serve: {text}", causes[0].hint or f"infctl describe {subject}")


def check_verdicts(snapshot: Snapshot) -> Iterator[Check]:
    """A load limit costs capacity. A refused request harms nobody any more, so it is only mentioned."""
    requests = []
    for verdict in list_verdicts(snapshot).values():
        if verdict.type == "LoadLimit":
            yield Check("load limit", "warn", verdict.message, verdict.hint)
        else:
            requests.append(verdict.message)
    if requests:
        hint = "infctl get verdicts lists them; once the engine is fixed, infctl delete verdict/NAME clears one"
        yield Check("poison", "ok", some_of(requests, "; "), hint)


def list_faults(snapshot: Snapshot, now_ms: float) -> Iterator[Check]:
    """Name the latest faults, since many heal before anyone can look. Other checks report those that last."""
    faults_by_group: dict[str, list[FaultNotice]] = {}
    for fault in sorted(snapshot.faults.values(), key=lambda fault: fault.at_ms, reverse=True):
        if not traits(fault.reason).planned:
            faults_by_group.setdefault(fault.group, []).append(fault)
    for latest, *earlier in list(faults_by_group.values())[:MAX_FAULTS]:
        message = f"group/{latest.group} lost launch {latest.launch} {duration((now_ms - latest.at_ms) / 1000.0)} ago"
        if earlier:
            message += f", and {len(earlier)} before it"
        yield Check("faults", "ok", f"{message}: {reason_and_message(latest.reason, latest.evidence)}")
