"""The meaning of one Xid or SXid: a catalogue row, possibly adjusted by the line's text or the cluster policy."""

from dataclasses import dataclass

from infctl.domain.gpu.types import FaultClass


@dataclass(frozen=True, slots=True)
class XidMeaning:
    """`number` is an Xid, or an SXid if `switch`. With `follow_driver` the driver's recovery action decides, and
    `fault_class` applies only if none arrives in time.

    `derived`: nearly always caused by another Xid. `origin` is `table`, `nvlink5`, `policy` or `unknown`; `source`
    cites the row's references.
    """

    number: int
    name: str
    fault_class: FaultClass
    switch: bool = False
    follow_driver: bool = False
    derived: bool = False
    category: str = ""
    advice: str = ""
    source: str = ""
    origin: str = "table"
