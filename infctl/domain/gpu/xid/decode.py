"""Classifies a kernel log line from the Xid catalogue, the line's text, and the cluster's rules, which override both.

Invariants: a number that is not in the catalogue is unknown, never harmless; the text can make a line more severe than
its row, and less severe only where the exact details are known.
"""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace

from infctl.domain.gpu.kernel.line import KernelLine, LineKind, Severity
from infctl.domain.gpu.kernel.nvlink import NVLINK5
from infctl.domain.gpu.types import FaultClass, class_of_action
from infctl.domain.gpu.xid.meaning import XidMeaning
from infctl.domain.gpu.xid.nvlink import NvlinkRow, nvlink_event, nvlink_registers

_ACTION_NAMES = {
    0: "none",
    1: "reset the GPU",
    2: "reboot the node",
    3: "no new peer-to-peer work",
    4: "drain, then reset",
    5: "recover the IMEX domain",
    6: "reset the bus",
    7: "reboot the system",
}

# lines that carry no number
_HINTS = {
    LineKind.GPU_LOST: (
        FaultClass.REBOOT,
        "GPU fell off the bus",
        "the GPU is lost: reboot or power-cycle the node",
    ),
    LineKind.INIT_FAIL: (
        FaultClass.RESET,
        "the driver could not initialise the GPU",
        "reset the GPU; if that fails, reboot the node",
    ),
    LineKind.RESET_HINT: (FaultClass.RESET, "the driver requests a GPU reset", "reset the GPU"),
    LineKind.NVLINK_HINT: (FaultClass.INFO, "the driver cannot tell which NVLinks are up", "check the NVLinks"),
    LineKind.API_MISMATCH: (
        FaultClass.INFO,
        "library and kernel module versions differ",
        "reload the module while no process uses the GPUs, or reboot the node",
    ),
    LineKind.SUPPRESSED: (FaultClass.INFO, "the kernel dropped driver messages", "check all GPUs again"),
    LineKind.USER_INJECTED: (FaultClass.IGNORE, "written by a program, not by the kernel", "nothing to do"),
    LineKind.UUID_MAP: (FaultClass.IGNORE, "the driver reports the GPU's UUID", "nothing to do"),
    LineKind.LOST_PART1: (FaultClass.IGNORE, "the first part of a longer message", "nothing to do"),
}
_ASKS_DRIVER = frozenset({LineKind.INIT_FAIL, LineKind.RESET_HINT, LineKind.NVLINK_HINT})
_WANTS_RESET = re.compile(r"\bRST: Yes\b")


@dataclass(frozen=True, slots=True)
class Rule:
    """A cluster's override of the catalogue for one Xid, or one SXid if `switch`."""

    number: int
    fault_class: FaultClass
    reason: str = ""
    switch: bool = False


@dataclass(frozen=True, slots=True)
class Catalogue:
    """`version` and `sources` (by abbreviation) give the origin of the rows."""

    version: str
    sources: Mapping[str, str]
    xids: Mapping[int, XidMeaning]
    sxids: Mapping[int, XidMeaning]
    nvlink5: tuple[NvlinkRow, ...] = ()
    rules: Mapping[tuple[int, bool], Rule] = field(default_factory=dict)

    def with_rules(self, rules: Iterable[Rule]) -> Catalogue:
        """Return a copy with these rules only; the last rule for a number wins."""
        return replace(self, rules={(rule.number, rule.switch): rule for rule in rules})

    def meaning(self, number: int, *, switch: bool = False) -> XidMeaning:
        """Look up a number without its text."""
        return self._apply_rule((self.sxids if switch else self.xids).get(number) or _unknown_meaning(number, switch))

    def of_line(self, line: KernelLine) -> XidMeaning:
        """Classify a line by its number and its text."""
        if line.xid is None or line.kind not in (LineKind.XID, LineKind.SXID):
            verdict, name, advice = _HINTS.get(line.kind, (FaultClass.UNKNOWN, str(line.kind), ""))
            return XidMeaning(0, name, verdict, follow_driver=line.kind in _ASKS_DRIVER, advice=advice)
        switch = line.kind is LineKind.SXID
        row = (self.sxids if switch else self.xids).get(line.xid) or _unknown_meaning(line.xid, switch)
        if switch:
            return _downgrade_detail(line, self._apply_rule(_apply_severity(line, row)))
        if line.xid in NVLINK5:
            return self._apply_rule(nvlink_event(line, row, self.nvlink5))
        refine = _REFINE_BY_XID.get(line.xid)
        return self._apply_rule(refine(line, row) if refine else row)

    def _apply_rule(self, row: XidMeaning) -> XidMeaning:
        rule = self.rules.get((row.number, row.switch))
        if rule is None:
            return row
        return replace(
            row,
            fault_class=rule.fault_class,
            follow_driver=False,
            advice=rule.reason or row.advice,
            source="policy",
            origin="policy",
        )


def _unknown_meaning(number: int, switch: bool) -> XidMeaning:
    return XidMeaning(
        number,
        "not in the catalogue",
        FaultClass.UNKNOWN,
        switch=switch,
        follow_driver=not switch,
        advice="monitor the GPU, check it before starting new work, and report the Xid",
        origin="unknown",
    )


def _apply_severity(line: KernelLine, row: XidMeaning) -> XidMeaning:
    """Apply an SXid's severity: `Fatal` raises a harmless row to a drain, and non-fatal lowers a drain."""
    if line.severity is Severity.FATAL and row.fault_class.weight < FaultClass.DRAIN_RESET.weight:
        return replace(
            row, fault_class=FaultClass.DRAIN_RESET, advice="the switch reports it as fatal: drain and reset"
        )
    if line.severity in (Severity.NONFATAL, Severity.CORRECTABLE) and row.fault_class is FaultClass.DRAIN_RESET:
        return replace(row, fault_class=FaultClass.INFO, advice="the switch reports it as non-fatal: monitor it")
    return row


def _downgrade_detail(line: KernelLine, row: XidMeaning) -> XidMeaning:
    """Classify a detail record as informational, whatever fault it belongs to."""
    if line.severity is not Severity.DETAIL:
        return row
    return replace(row, fault_class=FaultClass.INFO, derived=True, advice="a detail of the previous line")


def _refine_page_fault(line: KernelLine, row: XidMeaning) -> XidMeaning:
    if "UNRECOGNIZED_CLIENT" not in line.text:
        return row
    advice = "check the GPU, then restart the affected process: this variant has been seen on hung nodes"
    return replace(row, follow_driver=True, advice=advice)


def _refine_follow_up(line: KernelLine, row: XidMeaning) -> XidMeaning:
    return replace(row, advice=f"caused by Xid {line.caused_by}: see that entry") if line.caused_by else row


def _refine_remap_failure(line: KernelLine, row: XidMeaning) -> XidMeaning:
    if "already pending remap" not in line.text:
        return row
    advice = "not a failure: the row remap is pending until a reset; see NVML's count of remapped rows"
    return replace(row, fault_class=FaultClass.INFO, advice=advice)


def _refine_contained_error(line: KernelLine, row: XidMeaning) -> XidMeaning:
    """Follow the driver if it requests a reset, which affects more than the named process."""
    return replace(row, follow_driver=True) if _WANTS_RESET.search(line.text.replace("D-RST", "")) else row


def _refine_recovery_action(line: KernelLine, row: XidMeaning) -> XidMeaning:
    if line.action is None:
        return row
    action = line.action[1]
    action_name = _ACTION_NAMES.get(action, f"{action:#x} (unknown)")
    advice = (
        "nothing to do: the driver withdrew its recovery action"
        if action == 0
        else f"the driver requests: {action_name}"
    )
    return replace(
        row, name=f"recovery action is now: {action_name}", fault_class=class_of_action(action), follow_driver=False,
        advice=advice,
    )  # fmt: skip


def _refine_repair(line: KernelLine, row: XidMeaning) -> XidMeaning:
    if "reboot" not in line.text:
        return row
    return replace(row, advice="work can continue; reboot the node at the next drain to activate the spare")


_REFINE_BY_XID = {
    31: _refine_page_fault,
    45: _refine_follow_up,
    64: _refine_remap_failure,
    74: nvlink_registers,
    94: _refine_contained_error,
    154: _refine_recovery_action,
    160: _refine_repair,
}
