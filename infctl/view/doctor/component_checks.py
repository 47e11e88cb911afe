"""`infctl doctor` checks on nodes, gateways and the operations that they carry out. No I/O."""

from collections.abc import Iterator, Sequence

from infctl.domain.operations.intents import CLOSED, FOR_DAEMONS, IntentKind
from infctl.store.gateway_workers import group_workers
from infctl.store.records.gateways import KV_FEED_LOST, GatewayRecord
from infctl.store.records.intents import Intent, IntentStatus
from infctl.view.doctor.cluster_report import Check
from infctl.view.humanize import some_of
from infctl.view.state.intents import is_over
from infctl.view.state.node_readiness import host_conditions, unfit
from infctl.view.state.nodes import list_groups_by_node
from infctl.view.state.snapshot import Snapshot


def check_nodes(snapshot: Snapshot, refusing: Sequence[str]) -> list[Check]:
    """`refusing` are the nodes that still have a lease, but whose daemon's port refuses connections."""
    hint = "check the host, its path to etcd, and systemctl status infctl-noded there"
    lost = sorted({*snapshot.node_status, *list_groups_by_node(snapshot)} - snapshot.node_leases.keys())
    checks = [Check("nodes", "warn", f"node/{node} is not responding: it has no lease", hint) for node in lost]
    for node in refusing:
        message = f"node/{node} is not responding: {snapshot.node_leases[node].address} refuses connections"
        checks.append(Check("nodes", "warn", message, hint))
    for node in sorted(snapshot.node_leases.keys() & snapshot.node_status.keys()):
        for message, fix in host_conditions(snapshot, node):
            checks.append(Check("hosts", "warn", f"node/{node}: {message}", fix))
        if gpus := unfit(snapshot, node):
            checks.append(Check("gpus", "warn", f"node/{node}: {some_of(gpus)}", "infctl gpu ls shows what to do"))
    if snapshot.node_leases and not checks:
        return [Check("nodes", "ok", f"{len(snapshot.node_leases)} registered, none reports a problem")]
    return checks


def check_restore(snapshot: Snapshot) -> Iterator[Check]:
    """Show where a restored store differed from what was running, until the operator resumes the controller."""
    if snapshot.pause is None or not snapshot.pause.differences:
        return
    hint = "to keep what runs, apply your current files; then infctl controller resume rolls out what etcd has"
    yield Check("restore", "bad", "etcd has lost history, so the controller is paused", hint)
    yield from (Check("restore", "warn", difference) for difference in snapshot.pause.differences)


def check_gateways(snapshot: Snapshot) -> Iterator[Check]:
    """Report each problem once, with all gateways that have it."""
    groups = {endpoint.launch: f"group/{name}" for name, endpoint in snapshot.endpoints.items()}
    gateways_by_check: dict[Check, list[str]] = {}
    for name, workers in group_workers(snapshot.gateways).items():
        for check in dict.fromkeys(check for worker in workers for check in _check_gateway(worker, groups)):
            gateways_by_check.setdefault(check, []).append(f"gateway/{name}")
    for check, gateways in gateways_by_check.items():
        yield Check(check.check, check.answer, f"{some_of(gateways)}: {check.message}", check.hint)


def _check_gateway(gateway: GatewayRecord, groups: dict[str, str]) -> Iterator[Check]:
    """`groups` has the address of each published launch."""
    if gateway.start_problem and not gateway.replaced_by:
        hint = "run sudo infctl-gateway check-config on its host, and fix that before a restart or reboot"
        yield Check("gateways", "bad", f"could not start again: {gateway.start_problem}", hint)
    for name in ("own_trouble", "history_trouble", "access_log_trouble"):
        if trouble := gateway.stats.get(name):
            cause, _, hint = str(trouble).partition("; ")
            yield Check("gateways", "warn", cause, hint)
    for model in gateway.refused_per_s:
        hint = "add replicas, or raise maxRunning if the engines have room (docs/concepts/admission.md)"
        yield Check("gateways", "warn", f"sheds requests for {model}, because no group has room", hint)
    for launch, reason in gateway.avoided.items():
        if launch in groups:
            yield Check("gateways", "warn", f"avoids {groups[launch]}: {reason}", f"infctl explain {groups[launch]}")
    for problem in gateway.problems:
        if problem.launch not in groups:
            continue
        if problem.kind == KV_FEED_LOST:
            message = f"lost the KV feed of {groups[problem.launch]}"
            hint = "check that gateways reach the daemon's read API; they route by their own history meanwhile"
        else:
            message = f"a request failed on {groups[problem.launch]}: {problem.kind}"
            hint = ""
        if problem.is_over:
            yield Check("faults", "ok", f"{message} (in the last minute)")
        else:
            yield Check("gateways", "warn", message, hint)


def check_operations(snapshot: Snapshot, now_ms: float) -> Iterator[Check]:
    """Say what each unfinished drain, restart or rollout waits for."""
    statuses: dict[str, dict[str, IntentStatus]] = {}
    for (intent_id, executor), status in snapshot.intent_status.items():
        statuses.setdefault(intent_id, {})[executor] = status
    for intent_id, intent in sorted(snapshot.intents.items()):
        by_executor = statuses.get(intent_id, {})
        if intent.kind not in FOR_DAEMONS or intent.kind == IntentKind.DRILL or is_over(intent, by_executor):
            continue
        if waits := list(_list_waits(snapshot, intent, by_executor, now_ms)):
            message = f"the {intent.kind} of {intent.target} waits for {some_of(waits, '; ')}"
            yield Check("operations", "warn", message, f"infctl describe {intent.target}")
    for pool, pool_status in sorted(snapshot.pool_status.items()):
        if pool_status.state == "progressing" and pool in snapshot.pools:
            is_rollout = pool_status.rollout_state == "progressing"
            message = f"pool/{pool}: {'rollout progressing: ' if is_rollout else ''}{pool_status.message}"
            command = f"infctl {'rollout status' if is_rollout else 'describe'} pool/{pool}"
            yield Check("operations", "warn", message, pool_status.hint or command)


def _list_waits(snapshot: Snapshot, intent: Intent, statuses: dict[str, IntentStatus], now_ms: float) -> Iterator[str]:
    if now_ms <= intent.not_after_ms:  # afterwards nobody may start it
        yield from (f"node/{node} to start it" for node in intent.executors if node not in statuses)
        if not statuses and not intent.executors:
            yield "its daemon to start it"
    for node, status in statuses.items():
        if status.state in CLOSED:
            continue
        drains = [drain for drain in status.groups if drain.waits_for]
        if node in snapshot.node_status and node not in snapshot.node_leases:
            yield f"node/{node}, which is not responding"
        elif not drains:
            yield status.message or status.executor
        elif intent.target.startswith("group/"):
            yield drains[0].waits_for
        else:
            yield from (f"{drain.waits_for} (group/{drain.group})" for drain in drains)
