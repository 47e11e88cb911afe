"""Decides whether a group may start on this host's GPUs, and starts the GPU checks that findings require.

Invariants: nothing starts on a GPU that is held or being checked, and nothing new on an unknown one; a pending check
runs as soon as the GPU is idle, whether or not a group is waiting; with checks disabled, none stays pending.
"""

import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace

from infctl.adapters import weight_cache
from infctl.domain.gpu import devices
from infctl.domain.gpu import events as ev
from infctl.domain.gpu.findings.state import Findings
from infctl.domain.gpu.start_check import CANARY, StartRules, chosen, lifted_by, occupied, refuse, unmonitored
from infctl.domain.gpu.status import MAX_MISSED_SAMPLES, is_fresh, views
from infctl.store.records.cluster import GroupSpec
from infctl_daemon.engine.argv import uses_gpus
from infctl_daemon.node.context import NodeContext
from infctl_daemon.node.gpu.assignments import GpuAssignment
from infctl_daemon.node.gpu.canaries import GpuCanaries
from infctl_daemon.node.gpu.sources import GpuSources
from infctl_daemon.node.groups.member_loop import MemberLoop

STALE_SAMPLE_SECONDS = 0.9  # seconds after which a sample may list a process that has exited
FIRST_SAMPLE_SECONDS = 40.0  # seconds that even a daemon that does not require NVML waits for it


class GpuAdmission:
    """`state` and `uses` return the current state; `notify` receives check results; `check` enables the checks."""

    def __init__(
        self,
        context: NodeContext,
        sources: GpuSources,
        members: Mapping[str, MemberLoop],
        state: Callable[[], Findings],
        uses: Callable[[], tuple[GpuAssignment, ...]],
        notify: Callable[[ev.CanaryEnded], None],
        canaries: GpuCanaries,
        *,
        check: bool,
        rules: StartRules,
    ) -> None:
        self._context = context
        self._sources = sources
        self._members = members
        self._state = state
        self._uses = uses
        self._notify = notify
        self._canaries = canaries
        self._checks_enabled = check
        self._rules = rules
        self._began = time.monotonic()

    def refuse(self, spec: GroupSpec, standby_pids: Mapping[str, set[int]], *, faults_only: bool = False) -> str:
        """Return why the group cannot start now, or "". Starts any checks that it needs.

        `standby_pids` are by PCI address. With `faults_only`, memory in use and a silent NVML are no reasons.
        """
        node_rank = next((i for i, host in enumerate(spec.placement) if host.node == self._context.node), 0)
        if not uses_gpus(spec, node_rank):
            return ""
        state = self._state()
        now = time.time()
        sample = self._sources.last
        gpu_names = self._gpu_names(spec)
        uses = self._uses()
        # use the age of the whole sample, so that one lost GPU does not block the others
        is_fresh = (
            self._sources.age <= MAX_MISSED_SAMPLES * self._sources.period and not state.silent and state.monitor_up
        )
        # a pending check is started below and is no reason to refuse
        gpu_views = tuple(replace(view, needs_canary=0) for view in views(state, now))
        gpus = self._choose_gpus(spec)
        pcis = tuple(gpus)
        own_pids = frozenset(use.pid for use in uses if use.pid).union(*standby_pids.values())
        shares_gpus = any(use.pid and use.pci in pcis for use in uses) or any(map(standby_pids.get, pcis))
        if sample is not None and weight_cache.is_client(spec.engine_args):
            cache_pids = weight_cache.find_daemons(sample) or weight_cache.find_processes()
            own_pids |= cache_pids
            shares_gpus |= bool(cache_pids)
        rules = self._rules
        if faults_only:
            rules = replace(rules.allow_any_memory_use(), require_nvml=False)
        elif shares_gpus and sample is not None and own_pids.isdisjoint(devices.list_owner_pids(sample.gpus)):
            # NVML knows our processes by other pids, so the group would wait for ever for its own standby.
            rules = rules.allow_any_memory_use()
        ranks = spec.ranks_per_host
        if state.silent and self._context.state.read(spec.name).generation:
            rules = replace(rules, require_nvml=False)  # it has run here, and waiting for NVML repairs nothing
        if sample is None and time.monotonic() - self._began < FIRST_SAMPLE_SECONDS:
            rules = replace(rules, require_nvml=True)
        refusal = refuse(
            gpu_views, sample, gpu_names, ranks=ranks, own_pids=own_pids, several=ranks > 1, fresh=is_fresh, rules=rules
        )
        if refusal:
            self._resample(pcis)
            return f"waiting for node/{self._context.node}: {refusal}"
        if not self._checks_enabled or sample is None or unmonitored(sample, rules, fresh=is_fresh):
            return ""
        if not self._canaries.is_checking(pcis):
            if any(use.pci in pcis and use.started for use in uses):
                return ""  # never run a check beside a worker
            due_levels = {pci: level for pci, level in state.needs_canary.items() if pci in pcis}
            if due_levels and not (spec.python or spec.image):  # no interpreter to run the check with
                self._notify(ev.CanaryEnded(max(due_levels.values()), tuple(due_levels), tried=False))
            level = self._canaries.due_level(spec, pcis, due_levels)
            if not level:
                return ""
            self._canaries.begin(spec, gpus, level, incident=bool(due_levels))
        if spec.image and (progress := self._context.images.describe_pull(spec)):
            return progress
        indexes = ", ".join(str(gpu.index) for gpu in sample.gpus if gpu.pci in pcis)
        return lifted_by(f"waiting for a check of GPU {indexes}", CANARY)

    def start_checks(self) -> None:
        """Start the requested checks on idle GPUs."""
        state = self._state()
        sample = self._sources.last
        now = time.time()
        if not state.canary_asked or sample is None or sample.error:
            return
        self._resample(state.canary_asked)
        used = {use.pci for use in self._uses()}
        used |= {
            device.gpu.pci
            for device in devices.list_devices(sample.gpus)
            if device.gpu.left_alone or occupied(device, self._rules)
        }
        for pci, level in state.canary_asked.items():
            spec = self._group_for(pci)
            if not self._checks_enabled or (spec is None and self._is_wanted(pci)):
                self._notify(ev.CanaryEnded(level, (pci,), tried=False))
                continue
            device = devices.find_device(sample.gpus, pci)
            if spec is None or device is None:
                continue
            peers = self._choose_gpus(spec)
            needs_all_reduce = level > 2 and pci in peers
            gpus = peers if needs_all_reduce else {pci: peers.get(pci, device.name)}
            if all(peer not in used and is_fresh(state, peer, now) for peer in gpus):
                self._canaries.begin(spec, gpus, level, incident=True)

    def _resample(self, pcis: Collection[str]) -> None:
        """Resample these GPUs (default: all) if they were skipped and are no longer held.

        If none is held, also refresh an old sample, which may list a process that has exited.
        """
        sample = self._sources.last
        open_findings = self._state().open.values()
        held = {finding.pci for finding in open_findings if finding.fault_class.holds or not finding.settled}
        gpus = {gpu.pci: gpu for gpu in sample.gpus if not pcis or gpu.pci in pcis} if sample is not None else {}
        if skipped := tuple(pci for pci, gpu in gpus.items() if gpu.left_alone and pci not in held):
            self._sources.resume_sampling(skipped)
        elif not held & {"", *gpus} and self._sources.age > STALE_SAMPLE_SECONDS:
            self._sources.request_sample(())

    def _gpu_names(self, spec: GroupSpec) -> tuple[str, ...]:
        return next((tuple(host.gpus) for host in spec.placement if host.node == self._context.node), ())

    def _choose_gpus(self, spec: GroupSpec) -> dict[str, str]:
        """Return the names of the devices that the group will use here, by PCI address."""
        sample = self._sources.last
        used = chosen(sample, self._gpu_names(spec), spec.ranks_per_host, self._rules) if sample is not None else []
        return {device.gpu.pci: device.name for device in used}

    def _is_wanted(self, pci: str) -> bool:
        specs = (spec for spec, _ in self._context.cluster.specs.values())
        return any(spec.node == self._context.node and pci in self._choose_gpus(spec) for spec in specs)

    def _group_for(self, pci: str) -> GroupSpec | None:
        """Return a group whose interpreter can check this GPU, preferably one that is assigned to it."""
        specs = [spec for spec, _ in self._context.cluster.specs.values()]
        specs += [
            member.executor.launch.spec for member in self._members.values() if member.executor.launch is not None
        ]
        specs = [spec for spec in specs if spec.python or spec.image]
        local_specs = [spec for spec in specs if any(host.node == self._context.node for host in spec.placement)]
        assigned = [spec for spec in local_specs if pci in self._choose_gpus(spec)]
        return next(iter(assigned + [spec for spec in local_specs if not self._gpu_names(spec)]), None)
