"""`infctl logs`: selects a launch and describes how it ended.

Invariant: if the daemon is unreachable, the error still gives what etcd knows: the launch, how it ended and which host
has its log.
"""

from dataclasses import dataclass

from infctl.client.api.daemon import DaemonApi, LaunchInfo
from infctl.domain.errors import InfctlError, NodeUnreachable, NotFound
from infctl.ports.store import Store
from infctl.store.codec import Record, try_decode
from infctl.store.keys import Keys
from infctl.store.records.cluster import Generation, GroupSpec, GroupStatus, LaunchPlan, LaunchRecord, NodeLease
from infctl.view.kinds import nearest


@dataclass(frozen=True, slots=True)
class LogSource:
    """The node to query for a group's log. `hosts` lists the group's hosts if a specific one was requested."""

    group: str
    node: str
    launch: str
    lease: NodeLease | None
    record: LaunchRecord | None
    hosts: tuple[str, ...] = ()

    def unreachable_error(self) -> InfctlError:
        """Build the error for an unresponsive node."""
        if self.hosts and self.node not in self.hosts:
            return NotFound(f"group/{self.group} has no ranks on node/{self.node}", hint=self._hosts_hint())
        ended = ""
        if self.record is not None and self.record.ended_at:
            ended = f"; {self.launch} ended {self.record.ended_at} by {self.record.ended_by}: {self.record.ended_why}"
        log_path = f"logs/{self.launch}.log" if self.launch else "logs/"
        return NodeUnreachable(
            f"node/{self.node} is not responding: its daemon's lease has expired{ended}",
            reason="NodeAway",
            hint=f"the log is on that host: {log_path} under the stateDir of infctl-noded",
        )

    def no_launch_error(self) -> NotFound:
        return NotFound(f"group/{self.group} has had no launch on node/{self.node}", hint=self._hosts_hint())

    def _hosts_hint(self) -> str:
        if len(self.hosts) > 1:
            return f"its hosts are {', '.join(self.hosts)}"
        return f"infctl describe group/{self.group}"


async def find_source(store: Store, keys: Keys, group: str, host: str = "") -> LogSource:
    """Find the owner of the group's newest launch, or the given host. Raises NotFound or StoreError."""
    generation = await _read(store, keys.group_generation(group), Generation)
    status = await _read(store, keys.group_status(group), GroupStatus)
    spec = await _read(store, keys.group_spec(group), GroupSpec)
    if generation is None and status is None and spec is None:
        listing = await store.range(keys.groups)
        suggestion = nearest(group, sorted({keys.parts(kv.key)[1] for kv in listing.kvs}))
        raise NotFound(
            f"group/{group} not found", hint=f"did you mean group/{suggestion}?" if suggestion else "infctl get groups"
        )
    owner = (generation and generation.owner) or (status and status.node) or (spec and spec.node) or "?"
    launch = generation.launch if generation else ""
    record = await _read(store, keys.group_launch(group, launch), LaunchRecord) if launch else None
    plan = await _read(store, keys.launch_plan(group, launch), LaunchPlan) if launch and host else None
    launch_spec = plan.spec if plan else spec
    node = host or owner
    hosts = tuple(h.node for h in launch_spec.placement) if host and launch_spec else ()
    return LogSource(group, node, launch, await _read(store, keys.node_lease(node), NodeLease), record, hosts)


async def choose_launch(api: DaemonApi, source: LogSource, *, previous: bool = False, launch: str = "") -> LaunchInfo:
    """Select the named launch, the newest ended one, or the newest. Raises NotFound or the API's errors."""
    try:
        launches = await api.launches(source.group)
    except NotFound:
        raise source.no_launch_error() from None
    if launch:
        launches = [info for info in launches if info.launch == launch]
    elif previous:
        launches = [info for info in launches if info.state == "ended"][:1]
    if not launches and launch:
        raise NotFound(
            f"group/{source.group} has no launch {launch} on node/{source.node}",
            hint="only a group's last ten launches are retained",
        )
    if not launches and previous:
        raise NotFound(
            f"no launch of group/{source.group} has ended on node/{source.node}",
            hint=f"infctl describe group/{source.group}",
        )
    if not launches:
        raise source.no_launch_error()
    return launches[0]


def summarize_launch(info: LaunchInfo) -> str:
    """Summarise a launch in one line."""
    # only the owner knows the generation
    identity = f"node-rank {info.node_rank}" if info.node_rank else f"generation {info.generation}"
    head = f"launch {info.launch}, {identity}, "
    if info.state != "ended":
        return head + (info.state or "running") + (f" ({info.reason})" if info.reason else "")
    exit_status = f"exit code {info.exit_code}" if info.exit_code is not None else ""
    exit_status = f"signal {info.signal}" if info.signal is not None else exit_status
    process = f"{info.process}: {exit_status or 'ended'}" if info.process else exit_status
    reason = f"{info.reason}: {info.message}" if info.message and not info.process else info.reason
    parts = ", ".join(part for part in (process, "out of memory" if info.oom_kills else "", reason) if part)
    return f"{head}ended {info.ended_at}" + (f": {parts}" if parts else "")


async def _read[R: Record](store: Store, key: str, kind: type[R]) -> R | None:
    kv = await store.get(key)
    return try_decode(kind, kv.value) if kv else None
