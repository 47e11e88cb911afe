"""`infctl describe group`: phase, last reported status, and why the group is not ready."""

from __future__ import annotations

from infctl.store.records import Generation, GroupSpec, GroupStatus
from infctl.view.describe.context import MAX_ROWS, STREAM_HEADS, PageContext, count, stream_rows
from infctl.view.describe.launch_wait import add_launch_wait
from infctl.view.describe.page import Page
from infctl.view.humanize import duration
from infctl.view.state.drains import (
    INTENT_HEADS,
    group_created,
    group_phase,
    group_restarts,
    group_state,
    intent_rows,
    why_held,
)
from infctl.view.state.hosts import HostPart, host_parts
from infctl.view.state.replicas import has_old_template, is_outdated, is_retiring, is_spare, runs_old_spec
from infctl.view.tones import Tone

MEANS = {
    "idle": "no launch is running or requested",
    "draining": "not accepting new requests; stops when running requests are done",
    "drained": "stopped until it is undrained or removed",
    "claiming": "registering a new launch and generation in etcd",
    "spawning": "starting the engine's processes",
    "loading": "loading the model; the canary runs once every rank is up",
    "canary": "loaded; comparing the canary's output with the pool's known answer",
    "publishing": "canary passed; publishing the endpoint",
    "ready": "accepting requests",
    "suspect": "running requests continue, new ones arrive only as a last resort",
    "unfit": "running requests continue, new ones go elsewhere",
    "unpublished": "its endpoint is not in etcd, so no request reaches it",
    "ending": "launch ended; killing its processes and writing the fault notice",
    "backoff": "waiting before the next launch",
    "failed": "restart limit reached; the daemon has given up",
}
_TONES = {"ready": Tone.GOOD, "failed": Tone.BAD, "unpublished": Tone.BAD, "idle": Tone.PLAIN, "drained": Tone.PLAIN}
_STARTING = frozenset({"claiming", "spawning", "loading", "canary", "publishing"})
# in other phases, a host without a member is expected
WAITS_FOR_HOSTS = _STARTING | {"ready", "idle"}
_HOST_HEADS = ("HOST", "NODE-RANK", "STATE", "RANKS", "PID", "GPUS", "SINCE")


def describe(ctx: PageContext, name: str) -> Page:
    s = ctx.snapshot
    spec = s.groups.get(name)
    status = s.group_status.get(name)
    generation = s.generations.get(name)
    endpoint = s.endpoints.get(name)
    node = spec.node if spec else (status.node if status else "")
    page = _headline(ctx, name, spec, status)
    parts = host_parts(s, name)
    if spec:
        pool = s.pools.get(spec.pool)
        ready = ctx.ready_in(spec.pool)
        page.fact("Pool", spec.pool, f"model {pool.model}, {ready} ready, {pool.min_ready} needed" if pool
                  else "which does not exist")  # fmt: skip
        add_launch_wait(ctx, page, pool)
    if spec and spec.template_hash:
        page.fact("Managed by", "the controller", f"from template {spec.template_hash} of pool/{spec.pool}")
    if is_spare(s, name):
        page.fact("Spare", "gets requests only while fewer groups are ready than the pool has replicas")
    if spec and spec.hosts and not parts:
        page.fact("GPUs", _gpus(spec))
    if node:
        page.fact("Node", node, f"owner, one of {len(parts)} hosts" if parts else "",
                  "" if ctx.node_is_live(node) else "daemon not responding")  # fmt: skip
    if spec:
        page.fact("Engine", spec.engine, _sizes(spec), f"model {spec.model_path}",
                  f"revision {spec.revision}" if spec.revision else "")  # fmt: skip
    if spec and spec.image:
        page.fact("Image", spec.image.name, *spec.image.mounts)
    if created := group_created(s, name):
        page.fact("Created", ctx.ago(created))
    if generation:
        page.fact("Generation", str(generation.generation), f"registered {ctx.ago(generation.at)}".rstrip(),
                  _registered_by(generation))  # fmt: skip
        _launch(ctx, page, generation.launch)
    if status:
        wanted = spec.ranks if spec else 0
        page.fact(
            "Ranks",
            f"{wanted} expected" if wanted else "",
            f"{sum(one.part.ranks for one in parts if one.part)} seen on {len(parts)} hosts" if parts else "",
            f"{count(status.processes, 'engine process', 'engine processes')} alive" + (f" on {node}" if parts else ""),
            f"main pid {status.pid}" if status.pid else "",
        )
        page.fact("Restarts", str(group_restarts(s, name)), _policy(spec))
        _add_start_facts(page, status)
        if status.kill_at:
            left = -(ctx.since(status.kill_at) or 0.0)
            page.fact("Stalled", f"the launch will be terminated in {duration(left)} unless it recovers")
    page.fact("Endpoint", *((endpoint.url, endpoint.state, f"generation {endpoint.generation}",
                             f"published {ctx.ago(endpoint.published_at)}") if endpoint else ("none",)))  # fmt: skip
    if spec:
        context = endpoint.context_length if endpoint else spec.context_length
        page.fact("Caps", f"{spec.max_running} running + {spec.max_queued} queued",
                  f"context {context} tokens" if context else "")  # fmt: skip
    if endpoint:
        page.fact("Plugin", ", ".join(endpoint.capabilities) or "no capabilities", endpoint.plugin_problem)
    launch = generation.launch if generation else ""
    live = ctx.live_streams(launch=launch) if launch else []
    page.fact("Streams", count(len(live), "stream") + " on this launch")
    if is_outdated(s, name):
        page.fact("Spec", "outdated", "the pool has another template now" if has_old_template(s, name)
                  else "this launch was started with an older spec")  # fmt: skip
    elif spec and status and status.spec_revision:
        seen = status.spec_revision == s.spec_revisions.get(name)
        page.fact("Spec", "up to date" if seen else "the daemon has not seen the latest change yet")
    if status:
        page.fact("Last change", ctx.ago(status.updated_at), f"reported by node/{status.node}")
    _hosts_table(ctx, page, parts)
    if status:
        page.table("Health", ("CONDITION", "STATUS", "SINCE", "REASON"),
                   [(c.type, c.status, ctx.ago(c.since), c.reason + (f": {c.message}" if c.message else ""))
                    for c in status.conditions])  # fmt: skip
    suspicions = ctx.suspicions_of(launch) if launch else []
    page.table("Suspected by", ("GATEWAY", "KIND", "WHEN", "REASON"),
               [(x.gateway, x.kind, ctx.ago(x.at), x.why) for x in suspicions])  # fmt: skip
    faults = ctx.faults_of(name)[-MAX_ROWS:]
    page.table("Recent faults, oldest first", ("LAUNCH", "GEN", "WHEN", "REASON", "EVIDENCE"),
               [(f.launch, str(f.generation), ctx.ago(f.at), f.reason, f.evidence or "-") for f in faults],
               right="GEN")  # fmt: skip
    nodes = {node, *(host.node for host in spec.placement)} if spec else {node}
    intents = intent_rows(s, f"group/{name}", *(f"node/{one}" for one in nodes))
    page.table("Intents", INTENT_HEADS, intents, right="STREAMS")
    page.table("Streams on this launch", STREAM_HEADS, stream_rows(ctx, live), right="TOKENS MIGRATIONS")
    ctx.add_events(page, f"group/{name}")
    _advise(ctx, page, name, spec, status, parts, suspected=bool(suspicions))
    return page


def _headline(ctx: PageContext, name: str, spec: GroupSpec | None, status: GroupStatus | None) -> Page:
    address = f"group/{name}"
    if status is None:
        state = "Unknown" if spec else "Gone"
        why = "no daemon has reported its status" if spec else "deleted; only its generation remains"
        return Page(address, state, Tone.WARN if spec else Tone.PLAIN, why)
    phase = group_phase(ctx.snapshot, name)
    meaning = MEANS.get(phase, "")
    if status.reason:
        meaning = f"{meaning}; {status.reason}" + (f": {status.message}" if status.message else "")
    elif status.message:
        meaning = f"{meaning}; {status.message}"
    elif held := why_held(ctx.snapshot, name):
        meaning = f"{meaning}; {held}"
    state = group_state(ctx.snapshot, name)
    if not ctx.node_is_live(status.node):
        return Page(address, state, Tone.BAD, f"last known state; node/{status.node} is not responding")
    return Page(address, state, _TONES.get(phase, Tone.WARN), meaning.lstrip("; "))


def _launch(ctx: PageContext, page: Page, launch: str) -> None:
    record = ctx.snapshot.launches.get(launch)
    if record is None:
        page.fact("Launch", launch)
        return
    ended = f"ended {ctx.ago(record.ended_at)} by {record.ended_by}: {record.ended_why}" if record.ended_at else ""
    page.fact("Launch", launch, f"started {ctx.ago(record.started_at)}", ended)


def _registered_by(generation: Generation) -> str:
    if generation.owner.startswith("@"):
        return "by an operator" + ("; fenced until its daemon registers it again" if generation.fenced else "")
    return f"by node/{generation.owner}" if generation.owner else ""


def _sizes(spec: GroupSpec) -> str:
    sizes = [f"{what} {size}" for what, size in (("PP", spec.pp), ("DP", spec.dp), ("EP", spec.ep)) if size > 1]
    role = [] if spec.role == "unified" else [spec.role]
    return " ".join([f"TP {spec.tp}", *sizes, *role])


def _gpus(spec: GroupSpec) -> str:
    """Format each host with its GPUs."""
    return "; ".join(f"{h.node}: {', '.join(h.gpus) or 'any'}" for h in spec.hosts)


def _log_location(ctx: PageContext, group: str, how: str, launch: str, node: str) -> str:
    """Say where to find the engine log: on the host that reported the fault, else on the owner."""
    fault = ctx.snapshot.faults.get((group, launch))
    kind, _, by = fault.by.partition("/") if fault else ("", "", "")
    if kind == "node" and by != node:
        node = by
        how = f"--host {by} {how}"
    command = f"infctl logs group/{group} {how}"
    return f"engine log: {command} (logs/{launch}.log under the daemon's stateDir on {node})."


def _policy(spec: GroupSpec | None) -> str:
    if spec is None:
        return ""
    r = spec.restart
    return (f"next launch after {duration(r.first_delay)} to {duration(r.max_delay)}; "
            f"gives up after {r.attempts} failures within {duration(r.interval)}")  # fmt: skip


def _add_start_facts(page: Page, status: GroupStatus) -> None:
    if status.start_seconds:
        stages = ", ".join(f"{stage} {seconds:.1f}s" for stage, seconds in status.start_seconds.items())
        page.fact("Start", f"{sum(status.start_seconds.values()):.1f}s", stages)
    if standby := status.standby:
        pid = f"main pid {standby.pid}" if standby.pid else ""
        page.fact("Standby", standby.phase, standby.launch, pid, standby.message)


def _advise(
    ctx: PageContext,
    page: Page,
    name: str,
    spec: GroupSpec | None,
    status: GroupStatus | None,
    parts: list[HostPart],
    *,
    suspected: bool,
) -> None:
    follow = ("infctl get events --for", f"group/{name}")
    if spec is None:
        page.step("The group was deleted. Its generation is kept so that a new group of this name continues from it.")
        return
    _advise_on_spec(ctx, page, spec)
    if not ctx.node_is_live(spec.node):
        page.step(f"Check that infctl-noded runs on {spec.node}. Engines and streams there may still be running.",
                  "infctl describe", f"node/{spec.node}")  # fmt: skip
        return
    if status is None:
        page.step(f"The daemon on {spec.node} has not picked up the group yet; this normally takes seconds.", *follow)
        return
    if name in ctx.snapshot.holds and not is_retiring(ctx.snapshot, name):
        page.step("It stays out of service until it is undrained.", "infctl undrain", ctx.snapshot.holds[name].by)
    log = "See the " + _log_location(ctx, name, f"--launch {status.launch}", status.launch, spec.node)
    if status.reason == "canary-failed":
        page.step("The canary's output differs from the pool's known answer. Check the weights, revision and engine.",
                  "infctl describe", f"pool/{spec.pool}")  # fmt: skip
    if status.hint:
        page.step(f"{status.hint[0].upper()}{status.hint[1:]}.")
    if status.phase == "failed":
        if not status.hint:
            page.step("It starts again only after a spec change or an explicit restart.",
                      "infctl restart", f"group/{name}")  # fmt: skip
        page.step(log)
    elif status.phase == "ready" and status.reason:
        page.step("The daemon returns it to routing when its health checks pass.",
                  "infctl get events --for", f"group/{name}")  # fmt: skip
        page.step(log)
    elif status.phase in ("backoff", "ending"):
        page.step("It restarts automatically; its streams have migrated to other groups in the pool.", *follow)
        page.step(log)
    elif status.phase in _STARTING:
        for_long = ctx.since(status.updated_at) or 0.0
        limit = spec.restart.canary_deadline if status.phase == "canary" else spec.restart.load_deadline
        timeout = duration(limit) if status.phase == "canary" else f"{duration(limit)} without progress"
        page.step(f"Starting: {status.phase} for {duration(for_long)}, timeout {timeout}.", *follow)
        if for_long > limit / 2:
            page.step(log)
    elif status.phase == "ready" and name not in ctx.snapshot.endpoints:
        page.step("The daemon republishes the endpoint automatically. If it does not, check its connection to etcd.",
                  "infctl describe", f"node/{spec.node}")  # fmt: skip
    elif status.phase == "ready" and (faults := ctx.faults_of(name)):
        page.step(
            f"It has recovered from {count(len(faults), 'recent fault')}. See the failed launch's "
            + _log_location(ctx, name, "--previous", faults[-1].launch, spec.node)
        )
    if status.phase in WAITS_FOR_HOSTS and name not in ctx.snapshot.holds:
        _advise_hosts(page, name, parts)
    if suspected and not status.kill_at:
        page.step("A gateway's requests to this launch failed, but the daemon reports no fault. "
                  "Check the network between them.", *follow)  # fmt: skip
    pool = ctx.snapshot.pools.get(spec.pool)
    if pool is None and not spec.template_hash:
        page.step(
            f"Clients cannot reach it because its pool does not exist. Apply pool {spec.pool}.",
            "infctl apply -f POOL.yaml",
        )
    elif pool is not None and ctx.ready_in(spec.pool) < pool.min_ready:
        page.step(f"pool/{spec.pool} has fewer ready groups than it needs.", "infctl describe", f"pool/{spec.pool}")


def _advise_on_spec(ctx: PageContext, page: Page, spec: GroupSpec) -> None:
    """Say what the controller will do with the group, or how to make it run its latest spec."""
    s = ctx.snapshot
    name = spec.name
    pool = f"pool/{spec.pool}"
    on_drained_node = name in s.holds and s.holds[name].by.startswith("node/")
    if spec.template_hash and spec.pool not in s.pools:
        page.step("Its pool was deleted, so the controller drains and removes it.", "infctl controller status")
    elif is_retiring(s, name):
        page.step("The controller removes it once it is drained.", "infctl describe", pool)
    elif has_old_template(s, name):
        page.step("It is outdated; the pool's rollout replaces it.", "infctl rollout status", pool)
    elif spec.template_hash and (on_drained_node or not ctx.node_is_live(spec.node)):
        page.step("The controller replaces it on another node if there is room.", "infctl describe", pool)
    elif spec.template_hash and group_phase(s, name) == "failed":
        page.step("Its spec comes from the pool's template; make changes there.", "infctl describe", pool)
    elif runs_old_spec(s, name) and name not in s.holds:
        page.step("It is outdated; the changed spec takes effect with a restart.", "infctl restart", f"group/{name}")


def _hosts_table(ctx: PageContext, page: Page, parts: list[HostPart]) -> None:
    """Add the table of hosts. RANKS is seen/expected; NOTE appears only if a host has a message."""
    noted = any(one.part and one.part.message for one in parts)
    rows = [(*_host_row(ctx, one), *((_note(one),) if noted else ())) for one in parts]
    page.table("Hosts", (*_HOST_HEADS, "NOTE") if noted else _HOST_HEADS, rows, right="NODE-RANK RANKS PID")


def _host_row(ctx: PageContext, one: HostPart) -> tuple[str, ...]:
    part = one.part
    return (
        one.node,
        str(one.node_rank),
        one.state,
        f"{part.ranks if part else '-'}/{one.wanted}",
        str(part.pid) if part and part.pid else "-",
        ", ".join(one.gpus) or "any",
        (ctx.ago(part.at) if part else "") or "-",
    )


def _note(one: HostPart) -> str:
    return (one.part.message if one.part else "") or "-"


def _advise_hosts(page: Page, group: str, parts: list[HostPart]) -> None:
    """Add a step for each other host that the launch is waiting for."""
    for one in parts[1:]:
        if not one.heard:
            page.step(f"Waiting for {one.node}: its daemon is not responding. Lease expiry does not stop engines.",
                      "infctl describe", f"node/{one.node}")  # fmt: skip
        elif one.part is None:
            page.step(f"Waiting for {one.node}: its daemon has not started its ranks, or has stopped them.",
                      "infctl describe", f"node/{one.node}")  # fmt: skip
        elif one.state == "stuck":
            page.step(f"Processes on {one.node} survived SIGKILL; new launches there wait until they exit.",
                      "infctl describe", f"node/{one.node}")  # fmt: skip
        elif not one.loaded:
            page.step(f"Waiting for {one.node}, which is {one.state}. See its engine log:",
                      f"infctl logs group/{group} --host", one.node)  # fmt: skip
