"""`infctl doctor` checks on the records that daemons and gateways write. No I/O."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from infctl.domain.engine.embedding import task_of
from infctl.domain.model import CHAT, FRAMES, Limits
from infctl.domain.operations.drain import DrainSchedule
from infctl.domain.operations.intents import FOR_DAEMONS
from infctl.domain.request.phases import TERMINAL
from infctl.store.gateway_workers import merge_workers
from infctl.store.records.access import Identity
from infctl.store.records.cluster import EndpointRecord
from infctl.store.releases import UPGRADE_HINT, describe_old_programs
from infctl.store.stamp import ms_of, text_of
from infctl.view.doctor.cluster_report import Check
from infctl.view.humanize import MAX_NAMES, some_of
from infctl.view.state.kv_use import judge_kv_use
from infctl.view.state.pool_problems import all_problems, uses_controller
from infctl.view.state.snapshot import Snapshot

SKEW_WARNING_SECONDS = 2.0
SKEW_ERROR_SECONDS = 60.0
_MAX_RECORD_AGE = 15.0  # assumed maximum age of a gateway's record, which is written every 2 s
_SILENT_MS = 5000.0  # two of those writes are missing


@dataclass(frozen=True, slots=True)
class ClockSample:
    """A remote clock, `skew` ± `uncertainty` seconds ahead of the local one."""

    subject: str
    skew: float
    uncertainty: float


@dataclass(frozen=True, slots=True)
class LeaseSample:
    """A lease's remaining and granted TTL in seconds."""

    subject: str
    remaining: float
    granted: float


def check_clocks(samples: Iterable[ClockSample], total: int) -> Iterator[Check]:
    """Check for clock skew. `total` is the number of clocks, including unreachable ones."""
    compared = 0
    has_skew = False
    for sample in samples:
        compared += 1
        min_skew = abs(sample.skew) - sample.uncertainty
        if min_skew > SKEW_WARNING_SECONDS:
            has_skew = True
            direction = "ahead of" if sample.skew > 0 else "behind"
            hint = "run NTP on both machines; ages, certificates and the deadlines of resumed streams depend on it"
            message = f"{sample.subject} is {abs(sample.skew):.0f} s {direction} this machine"
            yield Check("clocks", "bad" if min_skew > SKEW_ERROR_SECONDS else "warn", message, hint)
    if not has_skew and total:
        yield Check("clocks", "ok", f"{compared} of {total} compared, all within {SKEW_WARNING_SECONDS:g} s")


def gateway_clocks(snapshot: Snapshot, now_ms: float) -> Iterator[ClockSample]:
    """Estimate each gateway's skew from the timestamp of its record, which should be seconds old."""
    for name, gateway in sorted(merge_workers(snapshot.gateways).items()):
        try:
            age = (now_ms - ms_of(gateway.updated_at)) / 1000.0
        except ValueError:
            continue
        yield ClockSample(f"gateway/{name}", _MAX_RECORD_AGE / 2 - age, _MAX_RECORD_AGE / 2)


def check_leases(samples: Sequence[LeaseSample]) -> Iterator[Check]:
    """Check lease TTLs. Timely renewals leave at least a quarter of the TTL."""
    stall = Limits().stall
    has_problem = False
    for sample in samples:
        if sample.granted <= stall:
            has_problem = True
            message = (
                f"{sample.subject} has a lease TTL of {sample.granted:g} s, too short to detect a stall ({stall:g} s)"
            )
            yield Check("leases", "bad", message, "set limits.leaseTtlSeconds to 10 or more, and restart it")
        elif sample.remaining < sample.granted / 4:
            has_problem = True
            message = f"{sample.subject} is renewing late: {sample.remaining:g} of {sample.granted:g} s left"
            yield Check("leases", "warn", message, "check that it runs, its host's load and its path to etcd")
    if samples and not has_problem:
        min_share = min(sample.remaining / sample.granted for sample in samples)
        yield Check("leases", "ok", f"{len(samples)} renewed in time, at least {min_share:.0%} left")


def check_silent_gateways(snapshot: Snapshot, samples: Sequence[LeaseSample], now_ms: float) -> Iterator[Check]:
    """Name the gateways whose report and renewal are both overdue. An old report alone may be a wrong clock."""
    overdue = {sample.subject for sample in samples if sample.remaining + 1 <= sample.granted / 2}  # etcd rounds down
    for name, gateway in sorted(snapshot.gateways.items()):
        if f"gateway/{name}" in overdue and gateway.updated_at < text_of(now_ms - _SILENT_MS):
            hint = "check that it runs, and its path to etcd"
            yield Check("gateways", "warn", f"gateway/{name} has stopped reporting", hint)


def check_timers(snapshot: Snapshot) -> Iterator[Check]:
    """Check that each group's drain migrates streams before SIGTERM, and sends SIGTERM before SIGKILL."""
    misordered = []
    for name, group in sorted(snapshot.groups.items()):
        drain = group.drain
        schedule = DrainSchedule(drain.hand_over, drain.deadline - drain.kill_grace, drain.deadline)
        if not 0 <= schedule.hand_over < schedule.stop < schedule.kill:
            misordered.append(f"group/{name}")
    if misordered:
        hint = "set drain.handOverSeconds < deadlineSeconds - killGraceSeconds, then run infctl apply"
        yield Check("timers", "warn", f"draining {some_of(misordered)} would send SIGTERM before the handover", hint)
    elif snapshot.groups:
        yield Check("timers", "ok", "consistent for every group")


def check_versions(snapshot: Snapshot, own_version: str, identities: Sequence[Identity] = ()) -> Check:
    versions: dict[str, list[str]] = {own_version: ["this CLI"]}
    reported = [(f"node/{name}", lease.version) for name, lease in sorted(snapshot.node_leases.items())]
    reported += [
        (f"gateway/{name}", gateway.version) for name, gateway in sorted(merge_workers(snapshot.gateways).items())
    ]
    reported += [(f"the agent of {host.subject}", host.report.version) for host in identities if host.report]
    if problem := describe_old_programs(dict(reported)):
        return Check("versions", "bad", problem, UPGRADE_HINT)
    for component, version in reported:
        versions.setdefault(version or "unknown", []).append(component)
    if len(versions) == 1:
        return Check("versions", "ok", f"all components run {own_version}")
    message = "; ".join(f"{version}: {some_of(components)}" for version, components in sorted(versions.items()))
    return Check(
        "versions",
        "warn",
        message,
        "finish the upgrade: infctl cluster upgrade on each host, or see docs/operate/runbooks/upgrade.md"
        if identities
        else "finish the upgrade: gateways first, then node daemons (docs/operate/runbooks/upgrade.md)",
    )


def check_plugin(snapshot: Snapshot) -> Iterator[Check]:
    """Report what serving groups lack without the engine plugin or a part of it, and why."""
    groups_by_problem: dict[str, list[str]] = {}
    for name, endpoint in sorted(snapshot.endpoints.items()):
        if problem := _plugin_problem(endpoint):
            groups_by_problem.setdefault(problem, []).append(name)
    for problem, groups in groups_by_problem.items():
        is_deliberate = all(name in snapshot.groups and not snapshot.groups[name].engine_plugin for name in groups)
        message = f"{some_of([f'group/{name}' for name in groups])} {problem}"
        hint = f"remove the cause and run infctl restart group/{groups[0]} (docs/operate/engine-plugin.md)"
        yield Check("plugin", "ok", message) if is_deliberate else Check("plugin", "warn", message, hint)
    if snapshot.endpoints and not groups_by_problem:
        yield Check("plugin", "ok", "every serving group has the engine plugin")


def _plugin_problem(endpoint: EndpointRecord) -> str:
    if task_of(endpoint.role):
        return ""
    limits = []
    if endpoint.plugin_problem or not endpoint.capabilities:
        limits.append("continue every request after a fault")
    if CHAT not in endpoint.capabilities:
        limits.append("stream every model's reasoning and tool calls")
    if FRAMES not in endpoint.capabilities:
        limits.append("send long answers at a constant cost per token")
    reason = endpoint.plugin_problem or "launched by an older infctl-noded"
    return f"cannot {', or '.join(limits)}: {reason}" if limits else ""


def check_kv_stores(snapshot: Snapshot) -> Iterator[Check]:
    """Report the KV stores that their pools gain nothing from."""
    for pool in sorted(snapshot.pools):
        use = judge_kv_use(snapshot, pool)
        if use.warning:
            yield Check("kv store", "warn", f"pool/{pool}: {use.warning}", use.hint)
        elif use.reused is not None:
            yield Check("kv store", "ok", f"pool/{pool} has reused {'blocks' if use.reused else 'nothing yet'}")


def check_pools(snapshot: Snapshot) -> Iterator[Check]:
    """Check the controller, placement and rollouts, and that every group runs its latest spec."""
    passed = {"outdated": "none"} if snapshot.groups else {}
    if uses_controller(snapshot) and snapshot.leader is not None:
        passed["controller"] = f"led by node/{snapshot.leader.node}"
    if snapshot.pool_status:
        passed |= {"placement": "every group is placed", "rollouts": "none needs an operator"}
    for problem in all_problems(snapshot):
        passed.pop(problem.check, None)
        message = problem.text if problem.subject == problem.check else f"{problem.subject}: {problem.text}"
        yield Check(
            problem.check,
            "bad" if problem.bad else "warn",
            message,
            "; ".join(filter(None, (problem.hint, problem.command))),
        )
    yield from (Check(check, "ok", message) for check, message in passed.items())


def check_stale(snapshot: Snapshot, unleased: Sequence[str], now_ms: float) -> Iterator[Check]:
    """Check for stale keys. `unleased` are keys that should have a lease but do not."""
    has_stale = False
    for key in (*unleased[:MAX_NAMES], *snapshot.unreadable[:MAX_NAMES]):
        has_stale = True
        reason = (
            "cannot be decoded by this version" if key in snapshot.unreadable else "has no lease and will never expire"
        )
        yield Check("stale keys", "warn", f"{key} {reason}", "inspect it, then remove it with etcdctl del")
    for name, endpoint in sorted(snapshot.endpoints.items()):
        registered = snapshot.generations.get(name)
        if registered is not None and endpoint.generation < registered.generation:
            has_stale = True
            message = f"endpoint/{name} has generation {endpoint.generation}, superseded by {registered.generation}"
            yield Check("stale keys", "warn", message, "gateways ignore it; it expires with its owner's lease")
    for intent in snapshot.intents.values():
        statuses = [status for (intent_id, _), status in snapshot.intent_status.items() if intent_id == intent.intent]
        if intent.kind in FOR_DAEMONS and not statuses and intent.not_after_ms and now_ms > intent.not_after_ms:
            has_stale = True
            message = f"the {intent.kind} of {intent.target} requested by {intent.actor or 'unknown'} never started"
            yield Check(
                "stale keys", "warn", message, f"check infctl describe {intent.target}, then repeat the command"
            )
    if not has_stale:
        yield Check("stale keys", "ok", "none")


def check_orphans(snapshot: Snapshot) -> Iterator[Check]:
    """Check for objects whose node, pool, group or gateway is missing."""
    unsupervised = [
        f"group/{name}" for name, group in sorted(snapshot.groups.items()) if group.node not in snapshot.node_leases
    ]
    if unsupervised:
        message = f"no daemon supervises {some_of(unsupervised)}: the node is not responding"
        has_unmanaged = any(
            not group.template_hash and group.node not in snapshot.node_leases for group in snapshot.groups.values()
        )
        alternative = "apply with another node" if has_unmanaged else "let the controller replace the groups"
        yield Check("orphans", "bad", message, f"infctl get nodes; start infctl-noded there, or {alternative}")
    # the controller removes its own groups of a deleted pool
    poolless = [
        f"group/{name}"
        for name, group in sorted(snapshot.groups.items())
        if group.pool not in snapshot.pools and not group.template_hash
    ]
    if poolless:
        yield Check(
            "orphans", "bad", f"the pool of {some_of(poolless)} does not exist", "create the pool with infctl apply"
        )
    if held := [f"group/{name}" for name in sorted(snapshot.holds) if name not in snapshot.groups]:
        message = f"a drain is still recorded for deleted {some_of(held)}"
        yield Check("orphans", "warn", message, "any running daemon removes it; check infctl get nodes")
    lost_gateways = {stream.owner for stream in snapshot.streams.values() if stream.state not in TERMINAL} - set(
        snapshot.gateways
    )
    ownerless = [
        f"stream/{name}"
        for name, stream in sorted(snapshot.streams.items())
        if stream.owner in lost_gateways and stream.state not in TERMINAL
    ]
    if ownerless:
        gateways = some_of([f"gateway/{name}" for name in sorted(lost_gateways)])
        message = f"the gateway of {some_of(ownerless)} is gone: {gateways}"
        hint = (
            "another gateway takes over when the client reconnects; otherwise the stream ends after the resume window"
        )
        yield Check("orphans", "warn", message, hint)
    if not (unsupervised or poolless or held or ownerless):
        yield Check("orphans", "ok", "none")
