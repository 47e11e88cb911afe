"""Feeds kernel log and NVML events to the GPU findings state machine and executes its effects.

Invariants: each event is one non-blocking step; a finding's id is the fault id of all its consequences; a GPU in an
unknown state blocks new launches but never stops running ones.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence, Set
from dataclasses import replace
from typing import Any

import msgspec

from infctl.adapters import weight_cache
from infctl.config.xid_catalogue import load
from infctl.domain.gpu import devices
from infctl.domain.gpu import events as ev
from infctl.domain.gpu.devices import as_indexes
from infctl.domain.gpu.findings import machine
from infctl.domain.gpu.findings.app_rules import ended_for
from infctl.domain.gpu.findings.model import Finding
from infctl.domain.gpu.sample import NodeSample
from infctl.domain.gpu.start_check import DEFAULTS, StartRules, chosen, occupied, unmonitored
from infctl.domain.gpu.status import views
from infctl.domain.gpu.types import FaultClass, gpu_name
from infctl.domain.gpu.xid.decode import Rule
from infctl.store.records.cluster import GroupSpec
from infctl.store.records.gpus import FindingRecord, GpuRecord
from infctl_daemon.engine.argv import uses_gpus
from infctl_daemon.gpu.pci import nvidia_gpus
from infctl_daemon.node.context import NodeContext
from infctl_daemon.node.gpu import findings_store
from infctl_daemon.node.gpu.actions import GpuActions
from infctl_daemon.node.gpu.admission import GpuAdmission
from infctl_daemon.node.gpu.assignments import GpuAssignment, GpuAssignments, complete_sample, pcis_of
from infctl_daemon.node.gpu.canaries import CANARY_SECONDS, GpuCanaries
from infctl_daemon.node.gpu.resets import GpuResetter
from infctl_daemon.node.gpu.sources import GpuSources
from infctl_daemon.node.groups.group_loop import GroupLoop
from infctl_daemon.node.groups.local_view import of_group, of_member
from infctl_daemon.node.groups.member_loop import MemberLoop
from infctl_daemon.node.launch.state import Launch
from infctl_daemon.proc import procfs

PUBLISH_DELAY = 0.05  # seconds until a change is saved and published
COUNT_PUBLISH_DELAY = 2.0  # if only counts changed
DRILL_MARK = "(a drill"
XID_79_LINE = (
    "NVRM: Xid (PCI:{pci}): 79, pid='<unknown>', name=<unknown>, GPU has fallen off the bus. {mark} of {actor})"
)
XID_WINDOW = 10.0  # seconds within which a process exit is attributed to an Xid that named it


class GpuWatch:
    """Calls `on_change` when the node's status may have changed, and `on_finding` with each new finding."""

    def __init__(
        self,
        context: NodeContext,
        sources: GpuSources,
        loops: Mapping[str, GroupLoop],
        members: Mapping[str, MemberLoop],
        on_change: Callable[[], None],
        on_finding: Callable[[Finding], None],
        *,
        canaries: bool = True,
        canary_seconds: float = CANARY_SECONDS,
        rules: StartRules = DEFAULTS,
    ) -> None:
        self._context = context
        self._sources = sources
        self._loops = loops
        self._members = members
        self._on_change = on_change
        self._on_finding = on_finding
        self._assignments = GpuAssignments(rules.visible)
        self._rules = rules
        # (launch, GPU) pairs already checked against pending findings
        self._checked_placements: set[tuple[str, str]] = set()
        folder = context.state_dir / "gpu"
        stored = findings_store.read(folder, context.log)
        self._findings_store = findings_store.FindingsStore(folder, context.log)
        self._state_times = findings_store.StateTimes()
        boot = procfs.boot_id()
        self.state = machine.restore(
            stored.findings, boot, context.node,
            period=sources.period, serial=stored.serial, needs_canary=stored.needs_canary,
        )  # fmt: skip
        self.state = replace(self.state, gpus=findings_store.restore_gpus(stored, boot), runs_checks=canaries)
        passed = dict(stored.passed) if stored.boot_id == boot else {}
        self.canaries = GpuCanaries(self.feed, context, passed, canary_seconds)
        self._admission = GpuAdmission(
            context, sources, members, lambda: self.state, self.uses, self.feed, self.canaries,
            check=canaries, rules=rules,
        )  # fmt: skip
        self.actions = GpuActions(context, loops, members, self.uses)
        self.resets = GpuResetter(context, sources, lambda: self.uses() + self._standby_uses(), self.feed, self._emit)
        self._catalogue = load()
        self._wake_timer: asyncio.TimerHandle | None = None
        self._publish_timer: asyncio.TimerHandle | None = None
        self.on_close: Callable[[], Awaitable[None]] | None = None
        self._occupied: dict[str, str] = {}  # by PCI address: what else holds the memory
        self._in_use: set[str] = set()  # GPUs with a launch or a check, at the last sample
        self._xid_by_pid: dict[int, tuple[int, float]] = {}  # pid → Xid that named it, and when

    # queries and commands
    def uses(self) -> tuple[GpuAssignment, ...]:
        launches = [of_group(loop) for loop in self._loops.values()] + [
            of_member(member) for member in self._members.values()
        ]
        return self._assignments.of(launches, self._complete_sample())

    def _complete_sample(self) -> NodeSample | None:
        """Return the latest sample, completed with GPUs known from earlier ones."""
        return complete_sample(self._sources.last, self.state.gpus.values())

    def records(self) -> tuple[list[GpuRecord], list[FindingRecord]]:
        gpus, findings = findings_store.records(self.state, self._groups_by_gpu(), self._state_times, time.time())
        sample = self._complete_sample()
        visible = devices.by_default(sample.gpus, self._rules.visible) if sample else []
        ranks = {device.gpu.pci: rank for rank, device in enumerate(visible)}
        gpus = [
            msgspec.structs.replace(gpu, default_rank=ranks.get(gpu.pci, -1), occupied=self._occupied.get(gpu.pci, ""))
            for gpu in gpus
        ]
        return gpus, findings

    def _find_occupied(self, sample: NodeSample) -> None:
        """Note the GPUs that other programs fill. The text stays, or each sample would change the node's status."""
        in_use = {use.pci for use in self.uses() + self._standby_uses() if use.started}
        in_use |= {gpu.pci for gpu in sample.gpus if self.canaries.is_checking((gpu.pci,))}
        recently_used = in_use | self._in_use  # the sample may still list a process of ours that has just exited
        self._in_use = in_use
        caches = weight_cache.find_daemons(sample)  # their clients must be placed on these very GPUs
        occupants = {}
        for device in devices.list_devices(sample.gpus):
            pci = device.gpu.pci
            if device.mig or pci in recently_used:
                continue
            if occupant := occupied(device, self._rules, caches):
                occupants[pci] = self._occupied.get(pci, occupant)
        self._occupied = occupants

    def _groups_by_gpu(self) -> dict[str, list[str]]:
        """Return the groups that use or are assigned each GPU, by PCI address.

        A held replica only counts while it runs: the controller waits for that before it gives the GPUs to another.
        """
        by_pci: dict[str, set[str]] = {}
        for use in self.uses():
            by_pci.setdefault(use.pci, set()).add(use.group)
        for group, (spec, _) in self._context.cluster.specs.items():
            if group in self._context.cluster.holds and spec.template_hash:
                continue
            local_host = next((host for host in spec.placement if host.node == self._context.node), None)
            for pci in pcis_of(local_host.gpus if local_host else (), self._complete_sample()):
                by_pci.setdefault(pci, set()).add(group)
        return {pci: sorted(groups) for pci, groups in by_pci.items()}

    @property
    def driver(self) -> str:
        return self._sources.last.driver if self._sources.last is not None else ""

    @property
    def trouble(self) -> str:
        """Why GPU faults would go unnoticed, or ""."""
        return self._sources.unhealthy

    @property
    def is_blind(self) -> bool:
        """Whether groups start although NVML shows no GPU."""
        return self._sources.last is not None and unmonitored(self._sources.last, self._rules)

    @property
    def sample(self) -> NodeSample | None:
        return self._sources.last

    @property
    def sample_age(self) -> float:
        return self._sources.age

    def xid_of(self, pid: int) -> int | None:
        xid, at = self._xid_by_pid.get(pid, (None, 0.0))
        return xid if time.monotonic() - at <= XID_WINDOW else None

    async def refuse(self, spec: GroupSpec, *, faults_only: bool = False) -> str:
        standby_pids: dict[str, set[int]] = {}
        for launch in self._standbys():
            for pci in self._standby_gpus(launch.spec):
                standby_pids.setdefault(pci, set()).update(launch.tree.pids() if launch.tree else ())
        return self._admission.refuse(spec, standby_pids, faults_only=faults_only)

    def as_indexes(self, names: Sequence[str], *, in_image: bool) -> list[str]:
        sample = self._sources.last
        has_fault = any(finding.fault_class.holds for finding in self.state.open.values())
        if sample is None or has_fault or self.state.silent or not self.state.monitor_up:
            return list(names)
        if in_image and len(nvidia_gpus()) > len(sample.gpus):  # a job hides some from us, but not from Docker
            return list(names)
        return as_indexes(sample.gpus, names)

    def count(self) -> int:
        sample = self._sources.last
        return len(sample.gpus) if sample else 0

    def refuse_standby(self, spec: GroupSpec) -> str:
        """A GPU that is open cannot be reset, and a check needs it for itself."""
        pcis = self._standby_gpus(spec)
        for finding in self.state.open.values():
            if pcis and finding.pci in ("", *pcis) and finding.fault_class.holds:
                return f"{self.subject(finding.pci)} has the open finding {finding.key}"
        return next((f"{self.subject(pci)} needs a check" for pci in pcis if self.state.needs_canary.get(pci)), "")

    def is_held_by(self, group: str, pids: Set[int]) -> bool:
        pcis = {use.pci for use in self.uses() if use.group == group}
        all_gpus = self._sources.last.gpus if self._sources.last else ()
        gpus = [gpu for gpu in all_gpus if gpu.pci in pcis or devices.list_owner_pids([gpu]) & pids]
        other_pids = frozenset(devices.list_owner_pids(gpus) - pids)
        return any(occupied(device, self._rules, other_pids) for device in devices.list_devices(gpus))

    def _standbys(self) -> list[Launch]:
        return [launch for loop in self._loops.values() if (launch := loop.executor.standby.launch)]

    def _standby_gpus(self, spec: GroupSpec) -> list[str]:
        sample = self._complete_sample()
        if sample is None or not uses_gpus(spec):
            return []
        return [device.gpu.pci for device in chosen(sample, spec.placement[0].gpus, spec.ranks, self._rules)]

    def _standby_uses(self) -> tuple[GpuAssignment, ...]:
        return tuple(
            GpuAssignment(pci, launch.spec.name, launch.name, rank)
            for launch in self._standbys()
            for rank, pci in enumerate(self._standby_gpus(launch.spec))
        )

    def clear(self, pci: str, finding_id: str, actor: str, reason: str) -> str:
        """Close one finding, or all findings of a GPU, for an operator. Return an error message, or ""."""
        open_findings = self.state.open.values()
        if finding_id:
            can_clear = any(finding.id == finding_id for finding in open_findings)
        else:
            is_check_due = bool(self.state.needs_canary.get(pci))
            can_clear = is_check_due or any(finding.pci == pci for finding in open_findings)
        if not can_clear:
            return f"{self.subject(pci)} has no open finding" + (f" {finding_id}" if finding_id else "")
        self.feed(ev.FindingCleared(pci, finding_id, actor, reason))
        return ""

    def inject_xid(self, pci: str, actor: str) -> str:
        """Inject an Xid 79 kernel line for a drill. Return an error message, or ""."""
        if pci not in self.state.gpus:
            return f"GPU {pci} not found on this node"
        if any(finding.pci in ("", pci) for finding in self.state.open.values()):
            return f"{self.subject(pci)} already has an open finding, which a drill would hide"
        self._sources.inject(XID_79_LINE.format(pci=pci, mark=DRILL_MARK, actor=actor))
        return ""

    def clear_injected_xid(self, pci: str) -> None:
        """Close the findings that the drill opened, but no real ones."""
        for finding in tuple(self.state.open.values()):
            if (
                finding.pci == pci
                and DRILL_MARK in finding.evidence
                and DRILL_MARK in (finding.latest or finding.evidence)
            ):
                self.feed(ev.FindingCleared(pci, finding.id, "infctl drill", "the drill is over"))

    def remote_suspicion_changed(self, group: str, launch: str) -> None:
        self.actions.hosts_changed(group, launch)

    def policy_changed(self) -> None:
        """Apply the cluster's Xid rules over the catalogue. A rule with an unknown class is logged and ignored."""
        rules = []
        for rule in self._context.cluster.policy.xids:
            try:
                rules.append(Rule(rule.number, FaultClass(rule.fault_class), rule.reason, rule.switch))
            except ValueError:
                self._context.log.error(
                    "ignoring a policy rule with an unknown class", number=rule.number, word=rule.fault_class
                )
        self._catalogue = load().with_rules(tuple(rules))

    # the state machine
    async def run(self) -> None:
        """Watch the GPUs until cancelled."""
        self.policy_changed()
        now = asyncio.get_running_loop().time()
        self.state, effects = machine.begin(self.state, now, time.time())
        self._execute(effects)
        try:
            await self._sources.run(self.feed_all, self.feed)
        finally:
            for timer in (self._wake_timer, self._publish_timer):
                if timer is not None:
                    timer.cancel()
            self._save()
            await self.actions.close()
            await self.resets.close()
            await self.canaries.close()
            if self.on_close is not None:
                await self.on_close()
            await self._findings_store.close()
            self._context.log.debug("GPU watch ended")

    def feed_all(self, events: list[ev.GpuEvent]) -> None:
        for event in events:
            self.feed(event)

    def feed(self, event: ev.GpuEvent) -> None:
        """Handle one event. Never raises, so that the event sources keep running."""
        try:
            self._handle(event)
        except Exception:
            self._context.log.exception("could not handle a GPU event", what=type(event).__name__)

    def _handle(self, event: ev.GpuEvent) -> None:
        if isinstance(event, (ev.LineSeen, ev.SampleTaken, ev.DeviceEvent)):
            self._update_workers()
        if isinstance(event, ev.LineSeen) and event.line.pid is not None and not event.replayed:
            xid = ended_for(self.state, event.line, self._catalogue.of_line(event.line))
            if xid is not None:
                self._note_xid(event.line.pid, xid)
        self._step(event)
        if isinstance(event, ev.SampleTaken):
            self._find_occupied(event.sample)
            self._apply_pending()
            self.actions.apply_findings(self.state.open.values())
            self._admission.start_checks()
            gpu_views = views(self.state, time.time())
            self.resets.start_if_needed(tuple(view for view in gpu_views if not self.canaries.is_checking((view.pci,))))

    def _apply_pending(self) -> None:
        """Stop routing to a launch that appears on a GPU with a pending verdict."""
        placements = {(use.launch, use.pci) for use in self.uses()}
        newly_used = {pci for _, pci in placements - self._checked_placements}
        self._checked_placements = placements
        if not newly_used:
            return
        for finding in self.state.open.values():
            pending = self.state.pending.get(finding.id)
            if pending is not None and pending.stopped:
                for pci in sorted(newly_used if not finding.pci else newly_used & {finding.pci}):
                    self.actions.stop_routing(ev.StopRouting(pci, finding.id, finding.evidence))

    def _note_xid(self, pid: int, xid: int) -> None:
        now = time.monotonic()
        self._xid_by_pid = {
            other: (number, at) for other, (number, at) in self._xid_by_pid.items() if now - at <= XID_WINDOW
        }
        if len(self._xid_by_pid) < 1024:
            self._xid_by_pid[pid] = (xid, now)

    def _update_workers(self) -> None:
        workers = tuple(sorted({(use.pci, use.pid, use.group) for use in self.uses()}))
        if workers != self.state.workers:
            self._step(ev.WorkersChanged(workers))

    def _step(self, event: ev.GpuEvent) -> None:
        before = self.state
        now = asyncio.get_running_loop().time()
        try:
            self.state, effects = machine.step(before, event, now, self._catalogue.of_line)
        except Exception:
            self._context.log.exception("a step of the GPU state machine failed", what=type(event).__name__)
            return
        self._execute(effects)
        if isinstance(event, ev.SampleTaken) or findings_store.actionable_parts(
            before
        ) != findings_store.actionable_parts(self.state):
            self._publish_in(PUBLISH_DELAY)
        elif self.state.open is not before.open:
            self._publish_in(COUNT_PUBLISH_DELAY)

    def _publish_in(self, delay: float) -> None:
        """Save and publish the state within `delay` seconds, coalescing changes."""
        loop = asyncio.get_running_loop()
        if self._publish_timer is not None and self._publish_timer.when() <= loop.time() + delay:
            return
        if self._publish_timer is not None:
            self._publish_timer.cancel()
        self._publish_timer = loop.call_later(delay, self._publish_change)

    def _publish_change(self) -> None:
        self._publish_timer = None
        self._save()
        self._on_change()

    def _save(self) -> None:
        state = self.state
        self._findings_store.save(
            findings_store.StoredFindings(
                boot_id=state.boot_id,
                serial=state.serial,
                findings=tuple(state.open.values()),
                needs_canary=dict(state.needs_canary),
                passed=dict(self.canaries.passed),
                gpus=findings_store.identify_gpus(state),
            )
        )

    def _execute(self, effects: tuple[ev.GpuEffect, ...]) -> None:
        for effect in effects:
            try:
                self._execute_effect(effect)
            except Exception:  # the next effect may be a kill
                self._context.log.exception("a GPU effect failed", what=repr(effect))

    def _execute_effect(self, effect: ev.GpuEffect) -> None:
        match effect:
            case ev.StopRouting(pci, finding, why):
                ranks = self._describe_ranks(pci)
                groups = self.actions.stop_routing(effect)
                self._emit("gpu.routing-stopped", pci, f"{why}{_used_by(ranks)}", finding, groups=groups)
            case ev.Judge(pci, finding, fault_class, why):
                ranks = self._describe_ranks(pci)
                groups = self._judge(replace(effect, why=self._with_evidence(finding, why)))
                message = f"{fault_class}: {why}{_used_by(ranks)}"
                self._emit("gpu.judged", pci, message, finding, groups=groups, ranks=ranks)
            case ev.Opened(finding, quiet):
                self._emit_finding(finding, "gpu.finding", quiet=quiet)
            case ev.Worsened(finding, before):
                self._emit_finding(finding, "gpu.finding-worse", f" (was {before})")
            case ev.Closed(finding, why):
                self._close_finding(finding, why)
            case ev.Ask(pcis):
                self._sources.request_sample(pcis)
            case ev.Wake(delay):
                if self._wake_timer is not None:
                    self._wake_timer.cancel()
                self._wake_timer = asyncio.get_running_loop().call_later(delay, self.feed, ev.Ticked())
            case ev.RunCanary(pci, _):
                self.canaries.forget(pci)  # the check runs once the GPU is idle, or before the next launch
            case ev.Warn(kind, pci, message):
                self._context.log.warning(message, kind=kind, gpu=pci)
                self._emit(f"gpu.{kind}", pci, message)

    def _judge(self, verdict: ev.Judge) -> list[str]:
        """Apply a verdict. If another finding is what holds the GPU, attribute the verdict to that one."""
        finding = self.state.open.get(verdict.finding)
        if not verdict.fault_class.holds or (finding is not None and finding.fault_class.holds):
            return self.actions.judge(verdict, finding.xid if finding else None)
        on_gpu = (other for other in self.state.open.values() if other.pci in ("", verdict.pci))
        holding = (other for other in on_gpu if other.settled and other.fault_class.holds)
        worst = max(holding, key=lambda other: other.fault_class.weight, default=None)
        groups = self.actions.judge(verdict if worst is None else replace(verdict, finding=worst.id))
        if worst is not None:
            self.actions.on_finding_closed(verdict.finding)
        return groups

    def _describe_ranks(self, pci: str) -> list[str]:
        """Describe the ranks on the GPU; empty for a node-wide finding."""
        uses = [use for use in self.uses() if pci and use.pci == pci]
        return [f"rank {use.rank} of group/{use.group}" + (f" (pid {use.pid})" if use.pid else "") for use in uses]

    def _with_evidence(self, finding_id: str, why: str) -> str:
        """Add the finding's evidence to a verdict's message."""
        finding = self._find_finding(finding_id)
        if finding is None:
            return why
        evidence = (finding.latest or finding.evidence)[:160]
        return why if evidence in why else f"{finding.key} ({evidence}): {why}"

    def _find_finding(self, finding_id: str) -> Finding | None:
        closed = (finding for finding in self.state.closed if finding.id == finding_id)
        return self.state.open.get(finding_id) or next(closed, None)

    def _emit_finding(self, finding_id: str, kind: str, suffix: str = "", *, quiet: bool = False) -> None:
        finding = self._find_finding(finding_id)
        if finding is None:
            return
        message = f"{finding.key}, {finding.fault_class}{suffix}: {finding.evidence}"
        if quiet:
            self._context.log.info(
                "finding from before this run", gpu=finding.pci, message=message, fault_id=finding_id
            )
            return
        self._context.log.error(kind, gpu=finding.pci, message=message, fault_id=finding_id)
        self._emit(kind, finding.pci, message, finding_id, key=finding.key, count=finding.count)
        self._on_finding(finding)

    def _close_finding(self, finding_id: str, why: str) -> None:
        self.actions.on_finding_closed(finding_id)
        if (finding := self._find_finding(finding_id)) is not None:
            self._context.log.info(
                "gpu.finding-closed", gpu=finding.pci, message=f"{finding.key}: {why}", fault_id=finding_id
            )
            self._emit("gpu.finding-closed", finding.pci, f"{finding.key}: {why}", finding_id)

    def subject(self, pci: str) -> str:
        """Return the event subject for a GPU, or for the node if `pci` is ""."""
        if not pci:
            return f"node/{self._context.node}"
        sample = self.state.gpus.get(pci)
        return f"gpu/{gpu_name(self._context.node, sample.uuid if sample else '', pci)}"

    def _emit(self, kind: str, pci: str, message: str, finding: str = "", **fields: Any) -> None:
        index = self.state.gpus[pci].index if pci in self.state.gpus else -1
        self._context.events.emit(
            kind, self.subject(pci), message=message[:1024], fault_id=finding,
            node=self._context.node, pci=pci, index=index, **fields,
        )  # fmt: skip


def _used_by(ranks: list[str]) -> str:
    return f"; used by {', '.join(ranks)}" if ranks else ""
