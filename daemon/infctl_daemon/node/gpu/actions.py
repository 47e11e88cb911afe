"""Applies GPU verdicts to the launches on a GPU: stop routing, kill, drain, or restore.

Invariants: a suspect launch gets no new requests until the verdict; it stays suspect, or keeps draining, while any
finding on any of its hosts requires it; only the owner acts on the whole launch, while a member reports through its
rank key or kills its own processes. A launch that was not yet known when a verdict came gets it at the next sample.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field

from infctl.domain.causes import Cause
from infctl.domain.gpu.events import Judge, StopRouting
from infctl.domain.gpu.findings.model import Finding
from infctl.domain.gpu.types import FaultClass
from infctl.domain.group import events as gev
from infctl.domain.group import member_events as mev
from infctl.store.records.cluster import RankPart
from infctl_daemon.node.context import GpuSuspicion, NodeContext
from infctl_daemon.node.gpu import drain
from infctl_daemon.node.gpu.assignments import GpuAssignment
from infctl_daemon.node.groups.group_loop import GroupLoop
from infctl_daemon.node.groups.member_loop import MemberLoop
from infctl_daemon.node.launch.state import Launch
from infctl_daemon.runtime.tasks import cancel_and_wait

LaunchKey = tuple[str, str]  # group and launch


@dataclass(slots=True)
class LaunchSuspicions:
    """This host's suspicions about a launch: messages by finding. `ends` are the findings that require a stop."""

    messages: dict[str, str] = field(default_factory=dict)
    ends: set[str] = field(default_factory=set)


class GpuActions:
    """`uses` returns the GPU assignments; `loops` are this node's groups, `members` its members of other groups."""

    def __init__(
        self,
        context: NodeContext,
        loops: Mapping[str, GroupLoop],
        members: Mapping[str, MemberLoop],
        uses: Callable[[], tuple[GpuAssignment, ...]],
    ) -> None:
        self._context = context
        self._loops = loops
        self._members = members
        self._uses = uses
        self._suspicions: dict[LaunchKey, LaunchSuspicions] = {}
        self._failed: set[tuple[LaunchKey, str]] = set()  # launches already killed, with the finding
        self._posted: dict[LaunchKey, str] = {}  # the suspicion last posted to each loop
        self._drains: dict[LaunchKey, asyncio.Task[None]] = {}  # one per launch, including finished ones

    def stop_routing(self, effect: StopRouting) -> list[str]:
        """Stop routing to the launches on the GPU, and return their groups."""
        return self._for_each_launch(effect.pci, (), lambda use: self._suspect(use, effect.finding, effect.why))

    def judge(self, verdict: Judge, xid: int | None = None) -> list[str]:
        """Apply a verdict to the launches on the GPU (on all GPUs if `pci` is ""), and return their groups."""
        if verdict.fault_class.kills:
            return self._for_each_launch(verdict.pci, (), lambda use: self._fail(use, Cause.DEVICE, verdict))
        if verdict.fault_class.holds:
            return self._for_each_launch(verdict.pci, (), lambda use: self._drain(use, verdict))
        groups = self._withdraw_suspicions(verdict.finding)
        if verdict.fault_class is FaultClass.APP and (verdict.pids or self._has_single_launch(verdict.pci)):
            return self._for_each_launch(verdict.pci, verdict.pids, lambda use: self._fail_for_xid(use, verdict, xid))
        return groups

    def _has_single_launch(self, pci: str) -> bool:
        """Check that only one launch uses the GPU, so that a fault without a pid must be its own."""
        return bool(pci) and len({(use.group, use.launch) for use in self._uses() if use.pci == pci}) == 1

    def _for_each_launch(self, pci: str, pids: tuple[int, ...], act: Callable[[GpuAssignment], None]) -> list[str]:
        """Call `act` once for each launch on the GPU or, if `pids` is given, for each that owns one of them."""
        by_launch: dict[LaunchKey, GpuAssignment] = {}
        for use in self._uses():
            is_affected = self._owns_any(use, pids) if pids else pci in ("", use.pci)
            if is_affected:
                by_launch.setdefault((use.group, use.launch), use)
        for use in by_launch.values():
            act(use)
        return sorted({group for group, _ in by_launch})

    def _find_launch(self, use: GpuAssignment) -> Launch | None:
        launch = self._loops[use.group].executor.launch if use.is_owner else self._members[use.group].executor.launch
        return launch if launch is not None and launch.name == use.launch else None

    def _owns_any(self, use: GpuAssignment, pids: tuple[int, ...]) -> bool:
        tree = launch.tree if (launch := self._find_launch(use)) else None
        return tree is not None and any(process.ident.pid in pids for process in tree.watched.values())

    # suspicions
    def _suspect(self, use: GpuAssignment, finding: str, why: str, *, ends: bool = False) -> None:
        key = (use.group, use.launch)
        suspicions = self._suspicions.setdefault(key, LaunchSuspicions())
        suspicions.messages.setdefault(finding, why)
        if ends:
            suspicions.ends.add(finding)
        self._notify_group(key, finding)

    def _withdraw_suspicions(self, finding: str) -> list[str]:
        """Withdraw every suspicion that is based on this finding."""
        groups = []
        for key, suspicions in list(self._suspicions.items()):
            if suspicions.messages.pop(finding, None) is not None:
                suspicions.ends.discard(finding)
                groups.append(key[0])
                self._notify_group(key)
        return groups

    def on_finding_closed(self, finding: str) -> None:
        """Handle a closed finding: a launch that was draining only because of it resumes."""
        self._withdraw_suspicions(finding)

    def hosts_changed(self, group: str, launch: str) -> None:
        """Handle a change in another host's rank key."""
        if group in self._loops:
            self._notify_group((group, launch))

    def _notify_group(self, key: LaunchKey, finding: str = "") -> None:
        group, launch = key
        suspicions = self._suspicions.get(key, LaunchSuspicions())
        if group in self._loops and self._loops[group].state.launch == launch:
            self._notify_loop(key, suspicions, finding)
        elif group in self._members:
            why = "; ".join(suspicions.messages.values())
            ends = bool(suspicions.ends)
            suspicion = GpuSuspicion(why, ends, next(iter(suspicions.ends or suspicions.messages), ""))
            if suspicion != self._context.gpu_doubts.get(launch, GpuSuspicion()):
                self._context.gpu_doubts[launch] = suspicion
                self._members[group].republish()
        if not suspicions.messages:
            self._suspicions.pop(key, None)
            self._context.gpu_doubts.pop(launch, None)

    def _notify_loop(self, key: LaunchKey, suspicions: LaunchSuspicions, finding: str) -> None:
        group, launch = key
        remote = self._remote_suspicions(launch)
        messages = [*suspicions.messages.values(), *(f"node/{node}: {part.doubt}" for node, part in remote.items())]
        why = "; ".join(messages)
        ending = [part for part in remote.values() if part.drain]
        finding = finding or next((part.finding for part in (*ending, *remote.values()) if part.finding), "")
        if why != self._posted.get(key, ""):
            self._loops[group].post(gev.DeviceDoubted(launch, why, finding) if why else gev.DeviceTrusted(launch))
            if why:
                self._posted[key] = why
            else:
                self._posted.pop(key, None)
        if suspicions.ends or ending:
            self._begin_drain(key, why, finding)
        else:
            self._end_drain(key)

    def _remote_suspicions(self, launch: str) -> dict[str, RankPart]:
        """Return the rank keys of other hosts that report a GPU suspicion."""
        rank_keys = self._context.cluster.parts.get(launch, {})
        return {node: part for node, part in sorted(rank_keys.items()) if part.doubt and node != self._context.node}

    # stopping launches
    def _fail(self, use: GpuAssignment, cause: Cause, verdict: Judge) -> None:
        self._failed.add(((use.group, use.launch), verdict.finding))
        if use.is_owner:
            self._loops[use.group].post(gev.DeviceFailed(use.launch, cause, verdict.why, 0.0, verdict.finding))
        else:
            self._members[use.group].post(mev.PartRefused(use.launch, verdict.why, cause, verdict.finding))

    def _fail_for_xid(self, use: GpuAssignment, verdict: Judge, xid: int | None) -> None:
        """The fault notice gets the number, which tells gateways whether a request may be the cause."""
        if launch := self._find_launch(use):
            launch.xid = launch.xid or xid
        self._fail(use, Cause.XID, verdict)

    def _drain(self, use: GpuAssignment, verdict: Judge) -> None:
        self._suspect(use, verdict.finding, verdict.why, ends=True)

    def _begin_drain(self, key: LaunchKey, why: str, finding: str) -> None:
        if key in self._drains:
            return
        work = drain.finish(self._context, self._loops[key[0]], key[1], why, finding)
        self._drains[key] = asyncio.get_running_loop().create_task(work, name=f"device drain {key[0]}")

    def _end_drain(self, key: LaunchKey) -> None:
        if (task := self._drains.pop(key, None)) is not None:
            task.cancel()

    # launches that appeared after a verdict
    def apply_findings(self, findings: Iterable[Finding]) -> None:
        """Apply every open finding to the launches now on its GPU, and forget launches that are gone."""
        self._forget_ended_launches()
        for finding in findings:
            if not (finding.settled and finding.fault_class.holds):
                continue
            for use in self._uses():
                if finding.pci in ("", use.pci) and not self._is_applied((use.group, use.launch), finding):
                    verdict = Judge(use.pci, finding.id, finding.fault_class, finding.evidence, (), finding.lost)
                    if finding.fault_class.kills:
                        self._fail(use, Cause.DEVICE, verdict)
                    else:
                        self._drain(use, verdict)
        for group, loop in self._loops.items():
            key = (group, loop.state.launch)
            if key in self._posted or self._remote_suspicions(loop.state.launch):
                self._notify_group(key)

    def _is_applied(self, key: LaunchKey, finding: Finding) -> bool:
        if finding.fault_class.kills:
            return (key, finding.id) in self._failed
        return key in self._suspicions and finding.id in self._suspicions[key].ends

    def _forget_ended_launches(self) -> None:
        current_launches = {(group, loop.state.launch) for group, loop in self._loops.items()}
        current_launches |= {(group, member.state.launch) for group, member in self._members.items()}
        for key in [key for key in self._suspicions if key not in current_launches]:
            del self._suspicions[key]
            self._context.gpu_doubts.pop(key[1], None)
        for key in [key for key in self._drains if key not in current_launches]:
            self._end_drain(key)
        self._posted = {key: why for key, why in self._posted.items() if key in current_launches}
        self._failed = {failure for failure in self._failed if failure[0] in current_launches}

    async def close(self) -> None:
        await cancel_and_wait(*self._drains.values())
