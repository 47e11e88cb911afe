"""Applies GPU verdicts to the launches on a GPU: stop routing, kill, drain, or restore.

Invariants: a suspect launch gets no new requests until the verdict; it stays suspect, or keeps draining, while any
finding on any of its hosts requires it; only the owner acts on the whole launch, while a member reports through its
rank key or kills its own processes. A launch that was not yet known when a verdict came gets it at the next sample.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field

from infctl.domain.causes import Cause
from infctl.domain.gpu.events import Judge, StopRouting
from infctl.domain.gpu.findings.model import Finding
from infctl.domain.gpu.types import FaultClass
from infctl.domain.group import events as gev
from infctl.domain.group import member_events as mev
from infctl.store.records import RankPart
from infctl_daemon.node.context import GpuSuspicion, NodeContext
from infctl_daemon.node.gpu import drain
from infctl_daemon.node.gpu.assignments import GpuAssignment
from infctl_daemon.node.groups.group_loop import GroupLoop
from infctl_daemon.node.groups.member_loop import MemberLoop

Key = tuple[str, str]  # group and launch


@dataclass(slots=True)
class LaunchSuspicions:
    """This host's suspicions about a launch: messages by finding. `ends` are the findings that require a stop."""

    here: dict[str, str] = field(default_factory=dict)
    ends: set[str] = field(default_factory=set)


class GpuActions:
    """`uses` returns the GPU assignments; `loops` are this node's groups, `parts` its members of other groups."""

    def __init__(
        self,
        context: NodeContext,
        loops: Mapping[str, GroupLoop],
        parts: Mapping[str, MemberLoop],
        uses: Callable[[], tuple[GpuAssignment, ...]],
    ) -> None:
        self._context = context
        self._loops = loops
        self._parts = parts
        self._uses = uses
        self._doubts: dict[Key, LaunchSuspicions] = {}
        self._failed: set[tuple[Key, str]] = set()  # launches already killed, with the finding
        self._told: dict[Key, str] = {}  # the suspicion last posted to each loop
        self._drains: dict[Key, asyncio.Task[None]] = {}  # one per launch, including finished ones

    def stop_routing(self, order: StopRouting) -> list[str]:
        """Stop routing to the launches on the GPU, and return their groups."""
        return self._each(order.pci, (), lambda use: self._suspect(use, order.finding, order.why))

    def judge(self, order: Judge) -> list[str]:
        """Apply a verdict to the launches on the GPU (on all GPUs if `pci` is ""), and return their groups."""
        if order.fault_class.kills:
            return self._each(order.pci, (), lambda use: self._fail(use, Cause.DEVICE, order))
        if order.fault_class.holds:
            return self._each(order.pci, (), lambda use: self._drain(use, order))
        touched = self._settled(order.finding)
        if order.fault_class is FaultClass.APP and (order.pids or self._alone(order.pci)):
            return self._each(order.pci, order.pids, lambda use: self._fail(use, Cause.XID, order))
        return touched

    def _alone(self, pci: str) -> bool:
        """Check that only one launch uses the GPU, so that a fault without a pid must be its own."""
        return bool(pci) and len({(use.group, use.launch) for use in self._uses() if use.pci == pci}) == 1

    def _each(self, pci: str, pids: tuple[int, ...], act: Callable[[GpuAssignment], None]) -> list[str]:
        """Call `act` once for each launch on the GPU or, if `pids` is given, for each that owns one of them."""
        touched: dict[Key, GpuAssignment] = {}
        for use in self._uses():
            if pids and not self._has(use, pids):
                continue
            if pids or not pci or use.pci == pci:
                touched.setdefault((use.group, use.launch), use)
        for use in touched.values():
            act(use)
        return sorted({group for group, _ in touched})

    def _has(self, use: GpuAssignment, pids: tuple[int, ...]) -> bool:
        launch = self._loops[use.group].executor.launch if use.ours else self._parts[use.group].work.launch
        tree = launch.tree if launch is not None and launch.name == use.launch else None
        return tree is not None and any(one.ident.pid in pids for one in tree.watched.values())

    # suspicions
    def _suspect(self, use: GpuAssignment, finding: str, why: str, *, ends: bool = False) -> None:
        key = (use.group, use.launch)
        doubts = self._doubts.setdefault(key, LaunchSuspicions())
        doubts.here.setdefault(finding, why)
        if ends:
            doubts.ends.add(finding)
        self._notify_group(key, finding)

    def _settled(self, finding: str) -> list[str]:
        """Withdraw every suspicion that is based on this finding."""
        touched = []
        for key, doubts in list(self._doubts.items()):
            if doubts.here.pop(finding, None) is not None:
                doubts.ends.discard(finding)
                touched.append(key[0])
                self._notify_group(key)
        return touched

    def cleared(self, finding: str) -> None:
        """Handle a closed finding: a launch that was draining only because of it resumes."""
        self._settled(finding)

    def hosts_changed(self, group: str, launch: str) -> None:
        """Handle a change in another host's rank key."""
        if group in self._loops:
            self._notify_group((group, launch))

    def _notify_group(self, key: Key, finding: str = "") -> None:
        group, launch = key
        doubts = self._doubts.get(key, LaunchSuspicions())
        if group in self._loops and self._loops[group].state.launch == launch:
            self._notify_loop(key, doubts, finding)
        elif group in self._parts:
            why = "; ".join(doubts.here.values())
            ends = bool(doubts.ends)
            said = GpuSuspicion(why, ends, next(iter(doubts.ends or doubts.here), ""))
            if said != self._context.gpu_doubts.get(launch, GpuSuspicion()):
                self._context.gpu_doubts[launch] = said
                self._parts[group].republish()
        if not doubts.here:
            self._doubts.pop(key, None)
            self._context.gpu_doubts.pop(launch, None)

    def _notify_loop(self, key: Key, doubts: LaunchSuspicions, finding: str) -> None:
        group, launch = key
        remote = self._remote(launch)
        words = [*doubts.here.values(), *(f"node/{node}: {part.doubt}" for node, part in remote.items())]
        why = "; ".join(words)
        ending = [part for part in remote.values() if part.drain]
        finding = finding or next((part.finding for part in (*ending, *remote.values()) if part.finding), "")
        if why != self._told.get(key, ""):
            self._loops[group].post(gev.DeviceDoubted(launch, why, finding) if why else gev.DeviceTrusted(launch))
            if why:
                self._told[key] = why
            else:
                self._told.pop(key, None)
        if doubts.ends or ending:
            self._begin_drain(key, why, finding)
        else:
            self._end_drain(key)

    def _remote(self, launch: str) -> dict[str, RankPart]:
        """Return the rank keys of other hosts that report a GPU suspicion."""
        parts = self._context.world.parts.get(launch, {})
        return {node: part for node, part in sorted(parts.items()) if part.doubt and node != self._context.node}

    # stopping launches
    def _fail(self, use: GpuAssignment, cause: Cause, order: Judge) -> None:
        self._failed.add(((use.group, use.launch), order.finding))
        if use.ours:
            self._loops[use.group].post(gev.DeviceFailed(use.launch, cause, order.why, 0.0, order.finding))
        else:
            self._parts[use.group].post(mev.PartRefused(use.launch, order.why, cause, order.finding))

    def _drain(self, use: GpuAssignment, order: Judge) -> None:
        self._suspect(use, order.finding, order.why, ends=True)

    def _begin_drain(self, key: Key, why: str, finding: str) -> None:
        if key in self._drains:
            return
        work = drain.finish(self._context, self._loops[key[0]], key[1], why, finding)
        self._drains[key] = asyncio.get_running_loop().create_task(work, name=f"device drain {key[0]}")

    def _end_drain(self, key: Key) -> None:
        if (task := self._drains.pop(key, None)) is not None:
            task.cancel()

    # launches that appeared after a verdict
    def apply_findings(self, findings: Iterable[Finding]) -> None:
        """Apply every open finding to the launches now on its GPU, and forget launches that are gone."""
        self._forget()
        for one in findings:
            if not (one.settled and one.fault_class.holds):
                continue
            for use in self._uses():
                if one.pci in ("", use.pci) and not self._knows((use.group, use.launch), one):
                    order = Judge(use.pci, one.id, one.fault_class, one.evidence, (), one.lost)
                    if one.fault_class.kills:
                        self._fail(use, Cause.DEVICE, order)
                    else:
                        self._drain(use, order)
        for group, loop in self._loops.items():
            if (key := (group, loop.state.launch)) in self._told or self._remote(key[1]):
                self._notify_group(key)

    def _knows(self, key: Key, one: Finding) -> bool:
        if one.fault_class.kills:
            return (key, one.id) in self._failed
        return key in self._doubts and one.id in self._doubts[key].ends

    def _forget(self) -> None:
        there = {(group, loop.state.launch) for group, loop in self._loops.items()}
        there |= {(group, part.state.launch) for group, part in self._parts.items()}
        for key in [key for key in self._doubts if key not in there]:
            del self._doubts[key]
            self._context.gpu_doubts.pop(key[1], None)
        for key in [key for key in self._drains if key not in there]:
            self._end_drain(key)
        self._told = {key: why for key, why in self._told.items() if key in there}
        self._failed = {one for one in self._failed if one[0] in there}

    async def close(self) -> None:
        tasks = list(self._drains.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
