"""GPU incidents: the daemon's records, the JSON documents and the page."""

from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any

import msgspec

from infctl.view.describe.page import Page
from infctl.view.humanize import age, size
from infctl.view.models.resources import API_VERSION, as_list
from infctl.view.state.gpus import class_weight, short_name
from infctl.view.tones import Tone


class IncidentFinding(msgspec.Struct, frozen=True, kw_only=True, rename={"fault_class": "class"}):
    """The finding behind an incident, as of when its bundle was saved. Times are epoch seconds."""

    id: str
    key: str = ""
    fault_class: str = ""
    pci: str = ""
    source: str = ""
    evidence: str = ""
    count: int = 1
    cause: str = ""
    first_at: float = 0.0
    last_at: float = 0.0


class IncidentInfo(msgspec.Struct, frozen=True, kw_only=True):
    """A bundle's manifest. `gpu` is the GPU's record; `files` and `bytes` give file sizes and the total size."""

    id: str
    node: str = ""
    saved_at: str = ""
    finding: IncidentFinding
    gpu: dict[str, Any] = msgspec.field(default_factory=dict)
    driver: str = ""
    boot_id: str = ""
    groups: list[str] = msgspec.field(default_factory=list)
    launches: list[str] = msgspec.field(default_factory=list)
    files: dict[str, int] = msgspec.field(default_factory=dict)
    bytes: int = 0


def as_documents(incidents: Sequence[IncidentInfo]) -> dict[str, Any]:
    """Return the list document. It has no revision, because incidents are not stored in etcd."""
    return as_list("Incident", [_build_document(info) for info in incidents])


def _build_document(info: IncidentInfo) -> dict[str, Any]:
    finding = info.finding
    return {
        "apiVersion": API_VERSION,
        "kind": "Incident",
        "metadata": {"name": info.id, "createdAt": info.saved_at or None},
        "spec": None,
        "status": {
            "node": info.node,
            "gpu": info.gpu.get("name") or None,
            "pci": finding.pci or None,
            "finding": finding.key,
            "class": finding.fault_class,
            "source": finding.source or None,
            "evidence": finding.evidence or None,
            "count": finding.count,
            "cause": finding.cause or None,
            "firstAt": _format_time(finding.first_at),
            "lastAt": _format_time(finding.last_at),
            "driver": info.driver or None,
            "bootId": info.boot_id or None,
            "groups": info.groups,
            "launches": info.launches,
            "files": info.files,
            "bytes": info.bytes,
        },
    }


def describe(info: IncidentInfo, now: datetime) -> Page:
    finding = info.finding
    gpu = info.gpu
    tone = Tone.BAD if class_weight(finding.fault_class) >= class_weight("drain_reset") else Tone.WARN
    page = Page(f"incident/{info.id}", finding.key or "unknown", tone, finding.evidence)
    page.fact("Node", info.node, f"boot {info.boot_id}" if info.boot_id else "")
    name = str(gpu.get("name") or "")
    page.fact("GPU", name or finding.pci or "the whole node", finding.pci if name else "", str(gpu.get("model") or ""))
    page.fact("Driver", info.driver)
    page.fact("Class", finding.fault_class, f"from {finding.source}" if finding.source else "")
    page.fact("Seen", f"{finding.count} times" if finding.count > 1 else "once",
              f"first {age(_format_time(finding.first_at), now)} ago" if finding.first_at else "",
              f"last {age(_format_time(finding.last_at), now)} ago" if finding.last_at else "")  # fmt: skip
    if finding.cause:
        page.fact("Caused by", finding.cause)
    page.fact("Groups", *info.groups)
    page.fact("Launches", *info.launches)
    page.fact("Saved", f"{age(info.saved_at, now)} ago", size(info.bytes))
    page.table("Bundle", ("FILE", "SIZE"), [(f, size(n)) for f, n in info.files.items()], right="SIZE")
    page.step("Download the bundle:", "infctl incident export", info.id, "--node", info.node)
    if name:
        page.step("See the GPU's current state:", "infctl gpu show", short_name(name))
        page.step("See the fault's timeline:", "infctl gpu events --fault", info.id, short_name(name))
    return page


def _format_time(moment: float) -> str | None:
    """Format epoch seconds as RFC 3339 UTC; None if zero or invalid."""
    try:
        time = datetime.fromtimestamp(moment, UTC)
    except OverflowError, OSError, ValueError:
        return None
    return time.isoformat(timespec="milliseconds").replace("+00:00", "Z") if moment else None
