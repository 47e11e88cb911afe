"""`infctl logs`: selects a launch and describes how it ended.

Invariant: if the daemon is unreachable, the error still gives what etcd knows: the launch, how it ended and which host
has its log.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypeVar

from infctl.client.api.daemon import DaemonApi, LaunchInfo
from infctl.domain.errors import InfctlError, NodeUnreachable, NotFound
from infctl.ports.store import Store
from infctl.store.codec import BadRecord, Record, decode
from infctl.store.keys import Keys
from infctl.store.records import Generation, GroupSpec, GroupStatus, LaunchPlan, LaunchRecord, NodeLease
from infctl.view.kinds import nearest

R = TypeVar("R", bound=Record)


@dataclass(frozen=True, slots=True)
class LogSource:
    """The node to query for a group's log. `hosts` lists the group's hosts if a specific one was requested."""

    group: str
    node: str
    launch: str
    lease: NodeLease | None
    record: LaunchRecord | None
    hosts: tuple[str, ...] = ()

    def away(self) -> InfctlError:
        """Build the error for an unresponsive node."""
        if self.hosts and self.node not in self.hosts:
            return NotFound(f"group/{self.group} has no ranks on node/{self.node}", hint=self._hosts())
        ended = ""
        if self.record is not None and self.record.ended_at:
            ended = f"; {self.launch} ended {self.record.ended_at} by {self.record.ended_by}: {self.record.ended_why}"
        lies = f"logs/{self.launch}.log" if self.launch else "logs/"
        return NodeUnreachable(
            f"node/{self.node} is not responding: its daemon's lease has expired{ended}",
            reason="NodeAway",
            hint=f"the log is on that host: {lies} under the stateDir of infctl-noded",
        )

    def unknown_there(self) -> NotFound:
        return NotFound(f"group/{self.group} has had no launch on node/{self.node}", hint=self._hosts())

    def _hosts(self) -> str:
        if len(self.hosts) > 1:
            return f"its hosts are {', '.join(self.hosts)}"
        return f"infctl describe group/{self.group}"


async def find_source(store: Store, keys: Keys, group: str, host: str = "") -> LogSource:
    """Find the owner of the group's newest launch, or the given host. Raises NotFound or StoreError."""
    generation = await _read(store, keys.group_generation(group), Generation)
    status = await _read(store, keys.group_status(group), GroupStatus)
    spec = await _read(store, keys.group_spec(group), GroupSpec)
    if generation is None and status is None and spec is None:
        listed = await store.range(keys.groups)
        near = nearest(group, sorted({keys.parts(kv.key)[1] for kv in listed.kvs}))
        raise NotFound(f"group/{group} not found", hint=f"did you mean group/{near}?" if near else "infctl get groups")
    owner = next(n for n in (generation and generation.owner, status and status.node, spec and spec.node, "?") if n)
    launch = generation.launch if generation else ""
    record = await _read(store, keys.group_launch(group, launch), LaunchRecord) if launch else None
    plan = await _read(store, keys.launch_plan(group, launch), LaunchPlan) if launch and host else None
    placed = plan.spec if plan else spec
    node = host or owner
    hosts = tuple(h.node for h in placed.placement) if host and placed else ()
    return LogSource(group, node, launch, await _read(store, keys.node_lease(node), NodeLease), record, hosts)


async def choose(api: DaemonApi, source: LogSource, *, previous: bool = False, launch: str = "") -> LaunchInfo:
    """Select the named launch, the newest ended one, or the newest. Raises NotFound or the API's errors."""
    try:
        found = await api.launches(source.group)
    except NotFound:
        raise source.unknown_there() from None
    if launch:
        found = [info for info in found if info.launch == launch]
    elif previous:
        found = [info for info in found if info.state == "ended"][:1]
    if not found and launch:
        raise NotFound(
            f"group/{source.group} has no launch {launch} on node/{source.node}",
            hint="only a group's last ten launches are retained",
        )
    if not found and previous:
        raise NotFound(
            f"no launch of group/{source.group} has ended on node/{source.node}",
            hint=f"infctl describe group/{source.group}",
        )
    if not found:
        raise source.unknown_there()
    return found[0]


def sentence(info: LaunchInfo) -> str:
    """Summarise a launch in one line."""
    # only the owner knows the generation
    which = f"node-rank {info.node_rank}" if info.node_rank else f"generation {info.generation}"
    head = f"launch {info.launch}, {which}, "
    if info.state != "ended":
        return head + (info.state or "running") + (f" ({info.reason})" if info.reason else "")
    how = f"exit code {info.exit_code}" if info.exit_code is not None else ""
    how = f"signal {info.signal}" if info.signal is not None else how
    who = f"{info.process}: {how or 'ended'}" if info.process else how
    why = f"{info.reason}: {info.message}" if info.message and not info.process else info.reason
    parts = ", ".join(part for part in (who, "out of memory" if info.oom_kills else "", why) if part)
    return f"{head}ended {info.ended_at}" + (f": {parts}" if parts else "")


async def _read(store: Store, key: str, kind: type[R]) -> R | None:
    found = await store.get(key)
    try:
        return decode(kind, found.value) if found else None
    except BadRecord:
        return None
