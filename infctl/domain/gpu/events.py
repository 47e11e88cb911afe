"""Events and effects of the GPU findings state machine. `at` is in epoch seconds; a step's `now` is monotonic."""

from dataclasses import dataclass

from infctl.domain.gpu.kernel.line import KernelLine
from infctl.domain.gpu.sample import NodeSample
from infctl.domain.gpu.types import FaultClass


@dataclass(frozen=True, slots=True)
class LineSeen:
    """`count` identical lines, the last at `at`. `replayed`: logged before this daemon started, so not alarming."""

    line: KernelLine
    at: float
    count: int = 1
    seq: int = -1
    replayed: bool = False


@dataclass(frozen=True, slots=True)
class RecordsLost:
    """The kernel's ring buffer overflowed; all GPUs must be checked again."""

    count: int


@dataclass(frozen=True, slots=True)
class ReaderChanged:
    """The kernel log became readable or unreadable (`why`)."""

    up: bool
    why: str = ""


@dataclass(frozen=True, slots=True)
class SampleTaken:
    sample: NodeSample


@dataclass(frozen=True, slots=True)
class DeviceEvent:
    """`count` identical NVML events of type `kind`, the last at `at`. `xid` is set only for type 8."""

    kind: int
    at: float
    pci: str = ""
    uuid: str = ""
    xid: int | None = None
    gi: int | None = None
    ci: int | None = None
    count: int = 1


@dataclass(frozen=True, slots=True)
class DriverSilent:
    """The driver timed out in `phase` ("init" or "sample"). `stuck` is its wait location in the kernel."""

    phase: str
    seconds: float
    stuck: str = ""


@dataclass(frozen=True, slots=True)
class MonitorChanged:
    """The NVML monitor became available or unavailable (`why`); this is not a GPU fault."""

    up: bool
    why: str = ""


@dataclass(frozen=True, slots=True)
class CanaryEnded:
    """A hardware canary finished: `level` 2 tests each GPU, 3 their interconnect. `why` is empty if it passed.

    If not `tried`, it cannot run on this host: it proves nothing and is no longer required.
    """

    level: int
    pcis: tuple[str, ...]
    why: str = ""
    tried: bool = True


@dataclass(frozen=True, slots=True)
class GpuReset:
    """A GPU reset was observed, or performed by this daemon."""

    pci: str
    why: str = ""


@dataclass(frozen=True, slots=True)
class FindingCleared:
    """An operator cleared the finding with this id, or all findings of the GPU if `finding` is ""."""

    pci: str
    finding: str
    actor: str
    reason: str


@dataclass(frozen=True, slots=True)
class WorkersChanged:
    """The processes of our launches, as `(pci, pid, group)`."""

    workers: tuple[tuple[str, int, str], ...]


@dataclass(frozen=True, slots=True)
class Ticked:
    """The time requested by `Wake` has come."""


GpuEvent = (
    LineSeen
    | RecordsLost
    | ReaderChanged
    | SampleTaken
    | DeviceEvent
    | DriverSilent
    | MonitorChanged
    | CanaryEnded
    | GpuReset
    | FindingCleared
    | WorkersChanged
    | Ticked
)


@dataclass(frozen=True, slots=True)
class Ask:
    """Sample the recovery action, remapped rows and state of these GPUs now; empty means all."""

    pcis: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Wake:
    """Fire `Ticked` after `delay` seconds, replacing any earlier `Wake`."""

    delay: float


@dataclass(frozen=True, slots=True)
class StopRouting:
    """Route no new requests to launches on this GPU until the next `Judge`."""

    pci: str
    finding: str
    why: str


@dataclass(frozen=True, slots=True)
class Judge:
    """The verdict for launches on this GPU. Class `app` restarts only the groups of `pids`; `info` resumes routing."""

    pci: str
    finding: str
    fault_class: FaultClass
    why: str
    pids: tuple[int, ...] = ()
    lost: bool = False


@dataclass(frozen=True, slots=True)
class Opened:
    """Announce a new finding. `quiet`: it was replayed."""

    finding: str
    quiet: bool = False


@dataclass(frozen=True, slots=True)
class Worsened:
    """An open finding became more severe."""

    finding: str
    before: FaultClass


@dataclass(frozen=True, slots=True)
class Closed:
    finding: str
    why: str


@dataclass(frozen=True, slots=True)
class RunCanary:
    """Run a canary once the GPU is idle, before releasing it: level 2 alone, 3 with its peers."""

    pci: str
    level: int


@dataclass(frozen=True, slots=True)
class Warn:
    """Log a warning and write an event, once per change."""

    kind: str
    pci: str
    message: str


GpuEffect = Ask | Wake | StopRouting | Judge | Opened | Worsened | Closed | RunCanary | Warn
