"""What keeps pools from running as their specs say. `doctor`, `describe` and the dashboard report the same problems."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from infctl.view.humanize import some_of
from infctl.view.state.contexts import measure_pool_contexts
from infctl.view.state.load import failing_groups, find_slowdown, group_traffic
from infctl.view.state.replicas import REVERTED, has_old_template, outdated_by_pool
from infctl.view.state.snapshot import Snapshot

THRASHING_SHARE = 0.7  # of prompt tokens found cached; conversations that fit find over 90 %


@dataclass(frozen=True, slots=True)
class Problem:
    """`check` is its name in `doctor`. `command` fixes it or shows more; `hint` may add advice."""

    check: str
    subject: str
    text: str
    command: str
    hint: str = ""
    bad: bool = False
    since: str = ""


def all_problems(snapshot: Snapshot) -> Iterator[Problem]:
    if uses_controller(snapshot):
        yield from controller_problems(snapshot)
    outdated = outdated_by_pool(snapshot)
    for name in sorted(snapshot.pools):
        yield from pool_problems(snapshot, name, outdated.get(name, ()))


def uses_controller(snapshot: Snapshot) -> bool:
    return any(pool.roles for pool in snapshot.pools.values()) or any(g.template_hash for g in snapshot.groups.values())


def controller_problems(snapshot: Snapshot) -> Iterator[Problem]:
    """Yield the reasons why the controller is not adding, replacing or removing groups."""
    status = "infctl controller status"
    if snapshot.leader is None:
        yield Problem("controller", "controller", "no node daemon leads it, so no group is placed or replaced", status,
                      "start or upgrade infctl-noded on at least one node", bad=True)  # fmt: skip
    elif snapshot.leader.blocked:
        yield Problem("controller", "controller", f"blocked: {snapshot.leader.blocked}", status, bad=True)
    if (pause := snapshot.pause) is not None:
        text = f"paused by {pause.actor or 'an operator'}{f': {pause.reason}' if pause.reason else ''}"
        yield Problem("controller", "controller", text, "infctl controller resume", since=pause.at)


def pool_problems(snapshot: Snapshot, name: str, outdated: Sequence[str]) -> Iterator[Problem]:
    """Yield the pool's failing, slow, unplaced and `outdated` groups, and a rollout that needs an operator."""
    pool = f"pool/{name}"
    status = snapshot.pool_status.get(name)
    if failing := failing_groups(snapshot, name):
        yield Problem(
            "requests", pool, f"requests fail on {some_of(failing)}", f"infctl logs group/{failing[0]}", bad=True
        )
    for group, endpoint in snapshot.endpoints.items():
        if endpoint.pool == name and (slowdown := find_slowdown(snapshot, group)):
            text = f"{group} decodes {slowdown:g} times slower than its peers"
            hint = "check its GPUs and its host (docs/operate/runbooks/slow-group.md)"
            yield Problem("stragglers", pool, text, f"infctl describe node/{endpoint.node}", hint)
    yield from _find_thrashing(snapshot, name)
    for failure in status.host_failures if status else ():
        if failure.backing_off:
            text = f"avoids node/{' or node/'.join(failure.nodes)}: {failure.why}"
            yield Problem(
                "placement",
                pool,
                text,
                f"infctl describe node/{failure.nodes[0]}",
                "repair or cordon the node at fault",
            )
    for role, counts in status.roles.items() if status else ():
        if counts.unplaced:
            text = unplaced_text(role, counts.unplaced, counts.why_unplaced)
            hint = "add nodes, free GPUs, or change the replicas or placement"
            yield Problem("placement", pool, text, f"infctl describe {pool}", hint)
    if status is not None and (verb := _NEXT_VERB.get(status.state)):
        text = f"rollout {status.state}{f': {status.message}' if status.message else ''}"
        yield Problem("rollouts", pool, text, f"infctl rollout {verb} {pool}", status.hint, status.state == "failed")
    by_verb: dict[str, list[str]] = {}
    for group in outdated:
        by_verb.setdefault("status" if has_old_template(snapshot, group) else "restart", []).append(group)
    for verb, groups in by_verb.items():
        runs = f"{some_of(groups)} {'runs' if len(groups) == 1 else 'run'}"
        text = f"outdated: {runs} an older {'template' if verb == 'status' else 'spec'}"
        only_one = verb == "restart" and len(groups) == 1
        command = f"infctl restart group/{groups[0]}" if only_one else f"infctl rollout {verb} {pool}"
        yield Problem("outdated", pool, text, command)


def _find_thrashing(snapshot: Snapshot, name: str) -> Iterator[Problem]:
    """Contexts that do not fit do no harm while the engines have time to prefill them again."""
    use = measure_pool_contexts(snapshot, name)
    if use.ratio is None or not (use.waiting or use.ratio > 1):
        return
    groups = (group for group, endpoint in snapshot.endpoints.items() if endpoint.pool == name)
    traffics = [group_traffic(snapshot, group) for group in groups]
    cached_share = sum(t.cached_tokens for t in traffics) / max(1, sum(t.prompt_tokens for t in traffics))
    cures = "add replicas, give the engines a host tier with --enable-hierarchical-cache, or run fewer agents at once"
    if use.waiting:
        effect = f"{use.waiting} step{' waits' if use.waiting == 1 else 's wait'} for room, or the caches would thrash"
    elif cached_share < THRASHING_SHARE:
        effect = f"they thrash: only {cached_share:.0%} of prompt tokens are found"
        cures += "" if snapshot.pools[name].cache_wait else "; or let steps take turns with cacheWaitSeconds"
    else:
        return
    text = f"live contexts need {use.ratio:.0%} of its caches, so {effect}"
    yield Problem("caches", f"pool/{name}", text, "infctl top pools", cures)


def unplaced_text(role: str, count: int, reasons_by_node: Mapping[str, str]) -> str:
    """Say how many groups fit nowhere, with the reasons of the first few nodes."""
    groups = f"{count} {'' if role == 'unified' else f'{role} '}{'group' if count == 1 else 'groups'}"
    reasons = some_of([f"{node}: {reason}" for node, reason in sorted(reasons_by_node.items())], "; ")
    return f"{groups} cannot be placed{f' ({reasons})' if reasons else ''}"


# the `infctl rollout` command for each state that needs an operator
_NEXT_VERB = {
    "awaiting-promotion": "promote",
    "paused": "resume",
    "failed": "status",
    **dict.fromkeys(REVERTED, "history"),
}
