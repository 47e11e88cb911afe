"""`infctl describe pool`: ready and required groups, replicas, the rollout, budgets and the canary."""

from infctl.domain.operations.planner.spec import Host
from infctl.store.records.cluster import KnownAnswer
from infctl.view.describe.context import PageContext, count
from infctl.view.describe.launch_wait import add_launch_wait
from infctl.view.describe.page import Page
from infctl.view.humanize import duration, reason_and_message, short, some_of
from infctl.view.state.contexts import measure_pool_contexts
from infctl.view.state.groups import group_state
from infctl.view.state.load import count_serving
from infctl.view.state.pool_problems import controller_problems, pool_problems
from infctl.view.state.replicas import awaits_controller, is_outdated, is_retiring, is_spare, sleep_phase
from infctl.view.state.snapshot import Snapshot
from infctl.view.tones import Tone


def describe(ctx: PageContext, name: str) -> Page:
    snapshot = ctx.snapshot
    pool = snapshot.pools[name]
    groups = sorted(g.name for g in snapshot.groups.values() if g.pool == name)
    endpoints = [e for e in snapshot.endpoints.values() if e.pool == name]
    ready = [e for e in endpoints if e.state == "ready"]
    serving = count_serving(snapshot, name)
    state, tone = _judge_readiness(serving, pool.min_ready)
    if not serving and (phase := sleep_phase(snapshot, name)):
        state = phase
        tone = Tone.PLAIN
    readiness = f"{len(ready)} of {count(len(groups), 'group')} ready" if groups else "no groups"
    page = Page(f"pool/{name}", state, tone, f"{readiness}, {pool.min_ready} needed")
    page.fact(
        "Model", f"{pool.model} (the name clients request)", f"also {', '.join(pool.aliases)}" if pool.aliases else ""
    )
    page.fact(
        "Capacity", f"{sum(e.max_running for e in ready)} running + {sum(e.max_queued for e in ready)} queued now"
    )
    revisions = sorted({e.revision for e in ready})
    page.fact("Revisions", *(short(r, 20) for r in revisions))
    outdated = [g for g in groups if is_outdated(snapshot, g)]
    if outdated:
        page.fact("Outdated", some_of(outdated))
    _add_replicas(ctx, page, name)
    answer = snapshot.answers.get(name)
    page.fact("Routing", pool.routing)
    if (use := measure_pool_contexts(snapshot, name)).tokens and use.ratio is not None:
        turns = (
            f"a step waits up to {duration(pool.cache_wait)} for room" if pool.cache_wait else "no step waits for room"
        )
        page.fact("Live contexts", f"{use.tokens} tokens, {use.ratio:.0%} of the caches", turns)
    add_launch_wait(ctx, page, pool)
    if pool.seed_requests:
        page.fact("Seeds", "every sampled request gets one")
    if pool.kv_store:
        page.fact("KV store", pool.kv_store.path, f"see infctl kv status {name}")
    page.fact("Budgets", f"at most {count(pool.disruptions, 'group')} in planned downtime",
              f"at most {pool.recovery_tokens} tokens in replay" if pool.recovery_tokens else "")  # fmt: skip
    page.fact("Canary", f"{pool.canary_tokens} tokens after {pool.canary_prompt!r}")
    if answer:
        page.fact("Known answer", _answer_source(answer), f"of revision {short(answer.revision, 20)}",
                  f"recorded {ctx.ago(answer.recorded_at)}", f"by {answer.recorded_by}")  # fmt: skip
    else:
        page.fact("Known answer", "set by an operator" if pool.canary_answer else
                  "none yet; recorded by the first launch that responds")  # fmt: skip
    streams = [r for r in ctx.live_streams() if r.model == pool.model]
    page.fact("Streams", f"{count(len(streams), 'stream')} of this model running")
    _add_groups_table(ctx, page, groups)
    ctx.add_events(page, f"pool/{name}", *(f"group/{g}" for g in groups))
    for problem in (*(controller_problems(snapshot) if pool.roles else ()), *pool_problems(snapshot, name, outdated)):
        text = (
            f"Controller: {problem.text}"
            if problem.check == "controller"
            else f"{problem.text[0].upper()}{problem.text[1:]}"
        )
        command = "infctl get nodes -o wide" if problem.check == "placement" else problem.command
        page.step(f"{'; '.join(filter(None, (text, problem.hint)))}.", command)
    if not groups and not pool.roles:
        page.step(f"The pool has no groups. Apply one with pool: {name}.", "infctl apply -f GROUP.yaml")
    missing = [g for g in groups if g not in {e.group for e in ready} and not is_retiring(snapshot, g)]
    for node in sorted({snapshot.groups[g].node for g in missing if not ctx.node_is_live(snapshot.groups[g].node)}):
        page.step(f"The daemon on node/{node} is not responding.", "infctl describe", f"node/{node}")
    for group in missing:
        if ctx.node_is_live(snapshot.groups[group].node):
            page.step(f"group/{group} is not serving.", "infctl describe", f"group/{group}")
    if answer and (dissenters := [vote.group for vote in answer.refused if vote.group in groups]):
        page.step(f"{', '.join(dissenters)} returned a different canary answer. Two groups that agree settle it, "
                  "or set the answer in the pool's spec.", "infctl describe", f"group/{dissenters[0]}")  # fmt: skip
    if serving and serving == pool.min_ready:
        page.step("There is no spare group: one more failure takes the pool below minReady.")
    if len(revisions) > 1:
        page.step("Several revisions are being served; streams migrate only within a revision.",
                  "infctl get endpoints -o wide")  # fmt: skip
    digests = {e.tokenizer_digest for e in ready}
    if len(digests) > 1:
        page.step("Tokenizers differ; streams migrate only between groups with the same tokenizer.",
                  "infctl get endpoints -o json")  # fmt: skip
    return page


def _add_replicas(ctx: PageContext, page: Page, name: str) -> None:
    """Add what the controller reports about the pool."""
    snapshot = ctx.snapshot
    status = snapshot.pool_status.get(name)
    roles = snapshot.pools[name].roles
    if awaits_controller(snapshot, name):
        page.fact("Spec", "the controller has not seen the latest change yet")
    if status is None:
        return
    if status.rollout_state == status.state:
        page.fact("Rollout", reason_and_message(status.state, status.message))
    else:
        page.fact("Rollout", status.rollout_state)
        page.fact("Controller", status.message)
    if any(move.awaits_drain_of for counts in status.roles.values() for move in counts.moves):
        page.fact("To make room", status.hint)
    if status.evidence:
        page.fact("Evidence", status.evidence)
    has_other_stable = status.stable not in ("", status.target)
    page.fact("Template", status.target, f"last complete {status.stable}" if has_other_stable else "")
    for role, spec in roles.items():
        if spec.autoscale is not None:
            page.fact("Autoscale", f"{spec.autoscale.min} to {spec.autoscale.max} {role} replicas")
    reported = status.roles.items()
    page.table(
        "Replicas",
        ("ROLE", "DESIRED", "GROUPS", "READY", "UPDATED", "UNPLACED", "SPARES"),
        [
            (
                role,
                *map(str, (counts.desired, counts.groups, counts.ready, counts.updated, counts.unplaced)),
                ", ".join(counts.spares) or "-",
            )
            for role, counts in reported
        ],
        right="DESIRED GROUPS READY UPDATED UNPLACED",
    )
    failures = [
        (", ".join(failure.nodes), "backing off" if failure.backing_off else "last choice", failure.why)
        for failure in status.host_failures
    ]
    page.table("Avoided hosts", ("NODE", "STATE", "REASON"), failures)
    moves = [
        (move.pool, move.role, _list_nodes(move.source), _list_nodes(move.target))
        for _, counts in reported
        for move in counts.moves
    ]
    page.table("Moves that make room", ("POOL", "ROLE", "STOPS ON", "STARTS ON"), moves)
    page.table(
        "Why groups cannot be placed",
        ("ROLE", "NODE", "REASON"),
        [(role, node, reason) for role, counts in reported for node, reason in sorted(counts.why_unplaced.items())],
    )


def _list_nodes(hosts: tuple[Host, ...]) -> str:
    return ", ".join(host.node for host in hosts) or "-"


def _add_groups_table(ctx: PageContext, page: Page, groups: list[str]) -> None:
    """Add the table of groups. NOTES appears only if one is outdated or a spare."""
    snapshot = ctx.snapshot
    heads = ("GROUP", "STATE", "REASON", "NODE", "GEN", "LAUNCH")
    notes = {group: _format_notes(snapshot, group) for group in groups}
    if any(notes.values()):
        page.table("Groups", (*heads, "NOTES"), [(*_group_row(ctx, g), notes[g] or "-") for g in groups], right="GEN")
    else:
        page.table("Groups", heads, [_group_row(ctx, g) for g in groups], right="GEN")


def _format_notes(snapshot: Snapshot, group: str) -> str:
    notes = {"outdated": is_outdated(snapshot, group), "spare": is_spare(snapshot, group)}
    return ",".join(note for note, applies in notes.items() if applies)


def _answer_source(answer: KnownAnswer) -> str:
    """Describe where the known answer came from."""
    if answer.by_operator:
        return "set by an operator"
    voters = " and ".join(sorted(vote.group for vote in answer.voices))
    return f"confirmed by {voters}" if answer.confirmed else f"provisional{f', from {voters} only' if voters else ''}"


def _judge_readiness(ready: int, needed: int) -> tuple[str, Tone]:
    if ready and ready >= needed:
        return "Ready", Tone.GOOD
    return ("Degraded", Tone.WARN) if ready else ("NotReady", Tone.BAD)


def _group_row(ctx: PageContext, name: str) -> tuple[str, ...]:
    snapshot = ctx.snapshot
    status = snapshot.group_status.get(name)
    generation = snapshot.generations.get(name)
    node = snapshot.groups[name].node
    reason = status.reason if status else ""
    if not ctx.node_is_live(node):
        reason = "node not responding"
    return (
        name,
        group_state(snapshot, name),
        reason or "-",
        node,
        str(generation.generation) if generation else "-",
        generation.launch if generation else "-",
    )
