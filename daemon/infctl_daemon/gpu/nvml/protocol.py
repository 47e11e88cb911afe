"""The protocol of the NVML child: JSON lines to the parent, and short text commands to the child.

Lines are bounded in both directions. An oversized or unknown line from the child is a protocol error.
"""

import math
from collections.abc import Iterable
from dataclasses import dataclass

import msgspec

from infctl.domain.gpu.events import DeviceEvent
from infctl.domain.gpu.sample import NodeSample
from infctl.domain.gpu.types import normal_pci

MAX_LINE = 1 << 20
MAX_COMMAND = 4096
_MAX_NAMED = 64  # GPUs in one command


class InitLine(msgspec.Struct, frozen=True, tag_field="kind", tag="init"):
    """NVML is ready, or `error` says why initialization failed."""

    error: int = 0
    text: str = ""
    driver: str = ""
    library: str = ""


class SampleLine(msgspec.Struct, frozen=True, tag_field="kind", tag="sample"):
    """`asks` is the number of `ask` commands read before this sample began."""

    sample: NodeSample
    asks: int = 0


class EventLine(msgspec.Struct, frozen=True, tag_field="kind", tag="event"):
    event: DeviceEvent


class EventsLine(msgspec.Struct, frozen=True, tag_field="kind", tag="events"):
    """Whether NVML events are available. Without them, faults show only in samples."""

    up: bool
    why: str = ""


Line = InitLine | SampleLine | EventLine | EventsLine

_encoder = msgspec.json.Encoder()
_decoder = msgspec.json.Decoder(Line)


class BadLine(Exception):
    """The line violates the protocol."""


def encode(line: Line) -> bytes:
    return _encoder.encode(line) + b"\n"


def decode(raw: bytes | bytearray) -> Line:
    """Raises BadLine."""
    try:
        return _decoder.decode(raw)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise BadLine(f"{str(error)[:200]}: {bytes(raw[:80])!r}") from None


@dataclass(frozen=True, slots=True)
class SampleCommand:
    """Sample now. The named GPUs are read in full, even during a quiet period."""

    pcis: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class QuietCommand:
    """Skip this GPU for `seconds`."""

    pci: str
    seconds: float


Command = SampleCommand | QuietCommand


def sample_request_line(pcis: Iterable[str]) -> bytes:
    return " ".join(["ask", *list(pcis)[:_MAX_NAMED]]).encode() + b"\n"


def quiet_line(pci: str, seconds: float) -> bytes:
    return f"quiet {pci} {seconds:.3f}\n".encode()


def command(raw: bytes) -> Command | None:
    """Parse one command from the parent, or return None."""
    match raw.decode(errors="replace").split():
        case ["ask", *pcis]:
            return SampleCommand(tuple(filter(None, map(normal_pci, pcis[:_MAX_NAMED]))))
        case ["quiet", pci, seconds]:
            try:
                span = float(seconds)
            except ValueError:
                return None
            return QuietCommand(normal_pci(pci), span) if math.isfinite(span) and normal_pci(pci) else None
    return None
