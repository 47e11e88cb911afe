"""`infctl describe group`: phase, last reported status, and why the group is not ready."""

from infctl.domain.engine.embedding import task_of
from infctl.store.records.cluster import EndpointRecord, Generation, GroupSpec, GroupStatus
from infctl.view.describe.context import MAX_ROWS, STREAM_HEADS, PageContext, count, stream_rows
from infctl.view.describe.launch_wait import add_launch_wait
from infctl.view.describe.page import Page
from infctl.view.humanize import duration
from infctl.view.state.groups import group_created, group_phase, group_restarts, group_state, why_held
from infctl.view.state.hosts import HostPart, host_parts
from infctl.view.state.intents import INTENT_HEADS, intent_rows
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
    snapshot = ctx.snapshot
    spec = snapshot.groups.get(name)
    status = snapshot.group_status.get(name)
    generation = snapshot.generations.get(name)
    endpoint = snapshot.endpoints.get(name)
    record = spec or status
    node = record.node if record else ""
    page = _start_page(ctx, name, spec, status)
    parts = host_parts(snapshot, name)
    if spec:
        pool = snapshot.pools.get(spec.pool)
        ready = ctx.ready_in(spec.pool)
        page.fact("Pool", spec.pool, f"model {pool.model}, {ready} ready, {pool.min_ready} needed" if pool
                  else "which does not exist")  # fmt: skip
        add_launch_wait(ctx, page, pool)
    if spec and spec.template_hash:
        page.fact("Managed by", "the controller", f"from template {spec.template_hash} of pool/{spec.pool}")
    if is_spare(snapshot, name):
        page.fact("Spare", "gets requests only while fewer groups are ready than the pool has replicas")
    if spec and spec.hosts and not parts:
        page.fact("GPUs", _format_gpus(spec))
    if node:
        page.fact("Node", node, f"owner, one of {len(parts)} hosts" if parts else "",
                  "" if ctx.node_is_live(node) else "daemon not responding")  # fmt: skip
    if spec:
        page.fact("Engine", spec.engine, _format_sizes(spec), f"model {spec.model_path}",
                  f"revision {spec.revision}" if spec.revision else "")  # fmt: skip
    if spec and spec.image:
        page.fact("Image", spec.image.name, *spec.image.mounts)
    if created := group_created(snapshot, name):
        page.fact("Created", ctx.ago(created))
    if generation:
        page.fact("Generation", str(generation.generation), f"registered {ctx.ago(generation.at)}".rstrip(),
                  _registered_by(generation))  # fmt: skip
        _add_launch(ctx, page, generation.launch)
    if status:
        expected_ranks = spec.ranks if spec else 0
        page.fact(
            "Ranks",
            f"{expected_ranks} expected" if expected_ranks else "",
            f"{sum(host.part.ranks for host in parts if host.part)} seen on {len(parts)} hosts" if parts else "",
            f"{count(status.processes, 'engine process', 'engine processes')} alive" + (f" on {node}" if parts else ""),
            f"main pid {status.pid}" if status.pid else "",
        )
        page.fact("Restarts", str(group_restarts(snapshot, name)), _format_restart_policy(spec))
        _add_start_facts(page, status)
        if status.retry_at:
            page.fact("Next try", f"in {duration(max(0.0, -(ctx.since(status.retry_at) or 0.0)))}")
        if status.kill_at:
            remaining = -(ctx.since(status.kill_at) or 0.0)
            page.fact("Stalled", f"the launch will be terminated in {duration(remaining)} unless it recovers")
    if endpoint:
        published = f"published {ctx.ago(endpoint.published_at)}"
        page.fact("Endpoint", endpoint.url, endpoint.state, f"generation {endpoint.generation}", published)
    else:
        page.fact("Endpoint", "none")
    if spec:
        context = endpoint.context_length if endpoint else spec.context_length
        running = spec.max_running or (endpoint.max_running if endpoint else "auto")
        page.fact("Caps", f"{running} running + {spec.max_queued} queued",
                  f"context {context} tokens" if context else "")  # fmt: skip
    if endpoint:
        page.fact("Plugin", ", ".join(endpoint.capabilities) or "no capabilities", endpoint.plugin_problem)
        _add_prefix_cache(ctx, page, endpoint)
    launch = generation.launch if generation else ""
    streams = ctx.live_streams(launch=launch) if launch else []
    page.fact("Streams", count(len(streams), "stream") + " on this launch")
    if is_outdated(snapshot, name):
        page.fact("Spec", "outdated", "the pool has another template now" if has_old_template(snapshot, name)
                  else "this launch was started with an older spec")  # fmt: skip
    elif spec and status and status.spec_revision:
        is_observed = status.spec_revision == snapshot.spec_revisions.get(name)
        page.fact("Spec", "up to date" if is_observed else "the daemon has not seen the latest change yet")
    if status:
        page.fact("Last change", ctx.ago(status.updated_at), f"reported by node/{status.node}")
    _add_hosts_table(ctx, page, parts)
    if status:
        page.table(
            "Health",
            ("CONDITION", "STATUS", "SINCE", "REASON"),
            [
                (
                    condition.type,
                    condition.status,
                    ctx.ago(condition.since),
                    condition.reason + (f": {condition.message}" if condition.message else ""),
                )
                for condition in status.conditions
            ],
        )
    suspicions = ctx.suspicions_of(launch) if launch else []
    page.table(
        "Suspected by",
        ("GATEWAY", "KIND", "WHEN", "REASON"),
        [(suspicion.gateway, suspicion.kind, ctx.ago(suspicion.at), suspicion.why) for suspicion in suspicions],
    )
    faults = ctx.faults_of(name)[-MAX_ROWS:]
    page.table(
        "Recent faults, oldest first",
        ("LAUNCH", "GEN", "WHEN", "REASON", "EVIDENCE"),
        [
            (fault.launch, str(fault.generation), ctx.ago(fault.at), fault.reason, fault.evidence or "-")
            for fault in faults
        ],
        right="GEN",
    )
    nodes = {node, *(host.node for host in spec.placement)} if spec else {node}
    intents = intent_rows(snapshot, f"group/{name}", *(f"node/{host_name}" for host_name in nodes))
    page.table("Intents", INTENT_HEADS, intents, right="STREAMS")
    page.table("Streams on this launch", STREAM_HEADS, stream_rows(ctx, streams), right="TOKENS MIGRATIONS")
    ctx.add_events(page, f"group/{name}")
    _advise(ctx, page, name, spec, status, parts, suspected=bool(suspicions))
    return page


def _start_page(ctx: PageContext, name: str, spec: GroupSpec | None, status: GroupStatus | None) -> Page:
    address = f"group/{name}"
    if status is None and spec:
        return Page(address, "Unknown", Tone.WARN, "no daemon has reported its status")
    if status is None:
        return Page(address, "Gone", Tone.PLAIN, "deleted; only its generation remains")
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


def _add_launch(ctx: PageContext, page: Page, launch: str) -> None:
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


def _format_sizes(spec: GroupSpec) -> str:
    sizes = [f"{label} {size}" for label, size in (("PP", spec.pp), ("DP", spec.dp), ("EP", spec.ep)) if size > 1]
    role = [] if spec.role == "unified" else [spec.role]
    return " ".join([f"TP {spec.tp}", *sizes, *role])


def _format_gpus(spec: GroupSpec) -> str:
    """Format each host with its GPUs."""
    return "; ".join(f"{host.node}: {', '.join(host.gpus) or 'any'}" for host in spec.hosts)


def _log_location(ctx: PageContext, group: str, flags: str, launch: str, node: str) -> str:
    """Say where to find the engine log: on the host that reported the fault, else on the owner."""
    fault = ctx.snapshot.faults.get((group, launch))
    kind, _, reporter = fault.by.partition("/") if fault else ("", "", "")
    if kind == "node" and reporter != node:
        node = reporter
        flags = f"--host {reporter} {flags}"
    command = f"infctl logs group/{group} {flags}"
    return f"engine log: {command} (logs/{launch}.log under the daemon's stateDir on {node})."


def _format_restart_policy(spec: GroupSpec | None) -> str:
    if spec is None:
        return ""
    restart = spec.restart
    delays = f"next launch after {duration(restart.first_delay)} to {duration(restart.max_delay)}"
    budget = f"{restart.attempts} failures within {duration(restart.interval)}"
    return f"{delays}; restart budget of {budget}" if restart.retry_failed else f"{delays}; gives up after {budget}"


def _add_prefix_cache(ctx: PageContext, page: Page, endpoint: EndpointRecord) -> None:
    loads = (gateway.launches.get(endpoint.launch) for gateway in ctx.snapshot.gateways.values())
    consequence = "moves are not prepared, so its streams pause for the whole prefill"
    if not endpoint.prefix_cache and not task_of(endpoint.role):
        page.fact("Prefix cache", "off", consequence)
    elif any(load and load.keeps_no_slices for load in loads):
        page.fact("Prefix cache", "keeps no slices", consequence)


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
        elapsed = ctx.since(status.updated_at) or 0.0
        limit = spec.restart.canary_deadline if status.phase == "canary" else spec.restart.load_deadline
        timeout = duration(limit) if status.phase == "canary" else f"{duration(limit)} without progress"
        page.step(f"Starting: {status.phase} for {duration(elapsed)}, timeout {timeout}.", *follow)
        if elapsed > limit / 2:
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
    snapshot = ctx.snapshot
    name = spec.name
    pool = f"pool/{spec.pool}"
    on_drained_node = name in snapshot.holds and not snapshot.holds[name].by.startswith("group/")
    if spec.template_hash and spec.pool not in snapshot.pools:
        page.step("Its pool was deleted, so the controller drains and removes it.", "infctl controller status")
    elif is_retiring(snapshot, name):
        page.step("The controller removes it once it is drained.", "infctl describe", pool)
    elif has_old_template(snapshot, name):
        page.step("It is outdated; the pool's rollout replaces it.", "infctl rollout status", pool)
    elif spec.template_hash and (on_drained_node or not ctx.node_is_live(spec.node)):
        page.step("The controller replaces it on another node if there is room.", "infctl describe", pool)
    elif spec.template_hash and group_phase(snapshot, name) == "failed":
        page.step("Its spec comes from the pool's template; make changes there.", "infctl describe", pool)
    elif runs_old_spec(snapshot, name) and name not in snapshot.holds:
        page.step("It is outdated; the changed spec takes effect with a restart.", "infctl restart", f"group/{name}")


def _add_hosts_table(ctx: PageContext, page: Page, parts: list[HostPart]) -> None:
    """Add the table of hosts. RANKS is seen/expected; NOTE appears only if a host has a message."""
    has_notes = any(host.part and host.part.message for host in parts)
    rows = [(*_host_row(ctx, host), *((_host_note(host),) if has_notes else ())) for host in parts]
    page.table("Hosts", (*_HOST_HEADS, "NOTE") if has_notes else _HOST_HEADS, rows, right="NODE-RANK RANKS PID")


def _host_row(ctx: PageContext, host: HostPart) -> tuple[str, ...]:
    part = host.part
    return (
        host.node,
        str(host.node_rank),
        host.state,
        f"{part.ranks if part else '-'}/{host.wanted}",
        str(part.pid) if part and part.pid else "-",
        ", ".join(host.gpus) or "any",
        (ctx.ago(part.at) if part else "") or "-",
    )


def _host_note(host: HostPart) -> str:
    return (host.part.message if host.part else "") or "-"


def _advise_hosts(page: Page, group: str, parts: list[HostPart]) -> None:
    """Add a step for each other host that the launch is waiting for."""
    for host in parts[1:]:
        if not host.is_node_live:
            page.step(f"Waiting for {host.node}: its daemon is not responding. Lease expiry does not stop engines.",
                      "infctl describe", f"node/{host.node}")  # fmt: skip
        elif host.part is None:
            page.step(f"Waiting for {host.node}: its daemon has not started its ranks, or has stopped them.",
                      "infctl describe", f"node/{host.node}")  # fmt: skip
        elif host.state == "stuck":
            page.step(f"Processes on {host.node} survived SIGKILL; new launches there wait until they exit.",
                      "infctl describe", f"node/{host.node}")  # fmt: skip
        elif not host.loaded:
            page.step(f"Waiting for {host.node}, which is {host.state}. See its engine log:",
                      f"infctl logs group/{group} --host", host.node)  # fmt: skip
