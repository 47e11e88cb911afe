"""Persists GPU findings across daemon restarts and converts them for the node's status.

The file is replaced atomically in the background, with the newest state only. An unreadable file is logged and treated
as empty.
"""

import asyncio
from pathlib import Path

import msgspec

from infctl.domain.gpu.findings.model import Finding
from infctl.domain.gpu.findings.state import Findings
from infctl.domain.gpu.sample import GpuSample
from infctl.domain.gpu.status import GpuView, views
from infctl.domain.gpu.types import gpu_name
from infctl.store.records.gpus import FindingRecord, GpuRecord
from infctl.store.stamp import text_of
from infctl_daemon.proc.state_file import write_durably
from infctl_daemon.runtime.log import Logger

MAX_EVIDENCE_CHARS = 256  # characters in the status


class KnownGpu(msgspec.Struct, frozen=True, kw_only=True):
    """A GPU's identity, stored because a lost GPU cannot report it after a daemon restart."""

    pci: str
    index: int
    uuid: str = ""
    name: str = ""


class StoredFindings(msgspec.Struct, frozen=True, kw_only=True):
    """The file's content. `passed` (canary level by GPU) and `gpus` are valid only within `boot_id`."""

    v: int = 1
    boot_id: str = ""
    serial: int = 0
    findings: tuple[Finding, ...] = ()
    needs_canary: dict[str, int] = msgspec.field(default_factory=dict)
    passed: dict[str, int] = msgspec.field(default_factory=dict)
    gpus: tuple[KnownGpu, ...] = ()


def read(folder: Path, log: Logger) -> StoredFindings:
    """Read the findings of the previous run, if any."""
    try:
        return msgspec.json.decode((folder / "findings.json").read_bytes(), type=StoredFindings)
    except FileNotFoundError:
        return StoredFindings()
    except (OSError, msgspec.MsgspecError) as error:
        log.error("cannot read stored GPU findings; starting without them", why=str(error))
        return StoredFindings()


def restore_gpus(stored: StoredFindings, boot_id: str) -> dict[str, GpuSample]:
    """Return the GPUs known from earlier in this boot, by PCI address."""
    gpus = stored.gpus if stored.boot_id == boot_id else ()
    return {gpu.pci: GpuSample(gpu.index, gpu.pci, gpu.uuid, gpu.name) for gpu in gpus if gpu.pci}


def identify_gpus(findings: Findings) -> tuple[KnownGpu, ...]:
    gpus = findings.gpus.values()
    return tuple(KnownGpu(pci=gpu.pci, index=gpu.index, uuid=gpu.uuid, name=gpu.name) for gpu in gpus)


class FindingsStore:
    """Writes `<folder>/findings.json` soon after a change, in a thread."""

    def __init__(self, folder: Path, log: Logger) -> None:
        self._folder = folder
        self._log = log
        self._pending: StoredFindings | None = None
        self._written = StoredFindings()
        self._task: asyncio.Task[None] | None = None
        self._logged_error = ""

    def save(self, stored: StoredFindings) -> None:
        if stored == self._written and self._pending is None:
            return
        self._pending = stored
        if self._task is None or self._task.done():
            self._task = asyncio.get_running_loop().create_task(self._write(), name="findings")

    async def _write(self) -> None:
        while (stored := self._pending) is not None:
            self._pending = None
            try:
                await asyncio.to_thread(write_durably, self._folder / "findings.json", msgspec.json.encode(stored))
                self._written = stored
                self._logged_error = ""
            except OSError as error:
                if str(error) != self._logged_error:
                    self._logged_error = str(error)
                    self._log.error("cannot write GPU findings", why=self._logged_error)

    async def close(self) -> None:
        if self._task is not None:
            await asyncio.wait([self._task], timeout=2.0)


class StateTimes:
    """Tracks when each GPU entered its state: the time of its worst finding, or when the state was first seen."""

    def __init__(self) -> None:
        self._entered: dict[str, tuple[str, str]] = {}

    def of(self, view: GpuView, now: float) -> str:
        worst = next((finding for finding in view.findings if finding.key == view.reason), None)
        state, at = self._entered.get(view.pci, ("", ""))
        if state != view.state:
            at = text_of(1000.0 * now)
            self._entered[view.pci] = (str(view.state), at)
        return text_of(1000.0 * worst.first_at) if worst is not None else at


def actionable_parts(findings: Findings) -> tuple[object, ...]:
    """Return the parts of the findings that others act on, without counts and times."""
    open_findings = [
        (finding.id, finding.fault_class, finding.settled, finding.lost, finding.cause)
        for finding in findings.open.values()
    ]
    return open_findings, findings.needs_canary, findings.monitor_up, findings.silent


def records(
    findings: Findings, groups: dict[str, list[str]], since: StateTimes, now: float
) -> tuple[list[GpuRecord], list[FindingRecord]]:
    """Return the status records of each GPU and of node-wide findings. `groups` is keyed by PCI address."""
    gpu_records = [
        _build_gpu_record(view, findings.node, groups.get(view.pci, []), since.of(view, now))
        for view in views(findings, now)
    ]
    node_wide = [finding for finding in findings.open.values() if not finding.pci]
    return gpu_records, [
        _build_finding_record(finding) for finding in sorted(node_wide, key=lambda finding: finding.first_at)
    ]


def _build_gpu_record(view: GpuView, node: str, groups: list[str], since: str) -> GpuRecord:
    return GpuRecord(
        name=gpu_name(node, view.uuid, view.pci),
        pci=view.pci,
        index=view.index,
        uuid=view.uuid,
        model=view.model,
        memory_total=view.memory_total,
        state=str(view.state),
        reason=view.reason,
        message=view.message[:MAX_EVIDENCE_CHARS],
        action=view.action,
        held=view.held,
        check_due=view.check_due,
        recovery_action=view.recovery_action,
        groups=groups,
        findings=[_build_finding_record(finding) for finding in view.findings if finding.pci],
        since=since,
    )


def _build_finding_record(finding: Finding) -> FindingRecord:
    return FindingRecord(
        id=finding.id,
        key=finding.key,
        fault_class=str(finding.fault_class),
        source=str(finding.source),
        evidence=finding.evidence[:MAX_EVIDENCE_CHARS],
        count=finding.count,
        cause=finding.cause,
        settled=finding.settled,
        first_at=text_of(finding.first_at * 1000.0),
        last_at=text_of(finding.last_at * 1000.0),
    )
