"""Documents of `infctl xid`: the meaning of an Xid, and parsed kernel log lines."""

from typing import Any, Literal

import msgspec

from infctl.domain.gpu.kernel.line import KernelLine
from infctl.domain.gpu.xid.decode import Catalogue
from infctl.domain.gpu.xid.meaning import XidMeaning
from infctl.view.models.base import View, as_document

# duplicated from view.models.resources, which is slow to import
type ApiVersion = Literal["infctl/v1"]
API_VERSION: ApiVersion = "infctl/v1"


class NvlinkEventView(View, frozen=True, kw_only=True):
    """One event of an NVLink 5 unit: `status` is the second register of the line, `subcode` a part of the first."""

    units: list[str]
    subcode: int
    status: str
    severity: str
    fault_class: str = msgspec.field(name="class")
    follow_driver: bool
    advice: str


class XidView(View, frozen=True, kw_only=True, tag_field="kind", tag="Xid"):
    """`infctl xid explain -o json`. `class` is infctl's classification; with `followDriver`, the driver's recovery
    action takes precedence. `switch`: it is an NVSwitch SXid. `origin` is table, policy or unknown.
    """

    api_version: ApiVersion
    number: int
    switch: bool
    name: str
    fault_class: str = msgspec.field(name="class")
    follow_driver: bool
    derived: bool
    category: str | None
    advice: str
    origin: str
    sources: list[str]
    catalogue_version: str
    nvlink_events: list[NvlinkEventView]


class KernelLineView(View, frozen=True, kw_only=True, tag_field="kind", tag="KernelLine"):
    """One line of `infctl xid parse -o json`. `type` is xid, sxid, gpu_lost, …; `line` counts from 1; `gpu` is a PCI
    address; `pid` is in the host's namespace. `class`, `followDriver`, `derived`, `meaning` and `advice` come from the
    catalogue.
    """

    api_version: ApiVersion
    line: int
    time: str | None
    type: str
    gpu: str | None
    xid: int | None
    fault_class: str = msgspec.field(name="class")
    follow_driver: bool
    derived: bool
    meaning: str
    advice: str
    origin: str
    pid: int | None
    process: str | None
    gpu_instance: int | None
    compute_instance: int | None
    caused_by: int | None
    recovery_action: list[int] | None
    unit: str | None
    severity: str | None
    link: int | None
    injected: int | None
    subcode: int | None
    status: str | None
    registers: list[str]
    switch: int | None
    instance: int | None
    uuid: str | None
    text: str


def xid_document(catalogue: Catalogue, meaning: XidMeaning) -> dict[str, Any]:
    events = [row for row in catalogue.nvlink5 if row.number == meaning.number and not meaning.switch]
    return as_document(
        XidView(
            api_version=API_VERSION,
            number=meaning.number,
            switch=meaning.switch,
            name=meaning.name,
            fault_class=meaning.fault_class,
            follow_driver=meaning.follow_driver,
            derived=meaning.derived,
            category=meaning.category.replace("_", " ") or None,
            advice=meaning.advice,
            origin=meaning.origin,
            sources=[catalogue.sources.get(source, source) for source in meaning.source.split("+") if source],
            catalogue_version=catalogue.version,
            nvlink_events=[
                NvlinkEventView(
                    units=list(row.units),
                    subcode=row.subcode,
                    status=f"0x{row.status:08x}",
                    severity=row.severity,
                    fault_class=row.fault_class,
                    follow_driver=row.follow_driver,
                    advice=row.advice,
                )
                for row in events
            ],
        )
    )


def line_document(number: int, time: str, line: KernelLine, meaning: XidMeaning) -> dict[str, Any]:
    return as_document(
        KernelLineView(
            api_version=API_VERSION,
            line=number,
            time=time or None,
            type=line.kind,
            gpu=line.pci or None,
            xid=line.xid,
            fault_class=meaning.fault_class,
            follow_driver=meaning.follow_driver,
            derived=meaning.derived,
            meaning=meaning.name,
            advice=meaning.advice,
            origin=meaning.origin,
            pid=line.pid,
            process=line.process or None,
            gpu_instance=line.gi,
            compute_instance=line.ci,
            caused_by=line.caused_by,
            recovery_action=list(line.action) if line.action else None,
            unit=line.unit or None,
            severity=line.severity,
            link=line.link,
            injected=line.injected,
            subcode=line.subcode,
            status=None if line.status is None else f"0x{line.status:08x}",
            registers=[f"0x{value:08x}" for value in line.registers],
            switch=line.switch,
            instance=line.instance,
            uuid=line.uuid or None,
            text=line.text,
        )
    )
