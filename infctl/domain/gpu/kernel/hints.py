"""Parses driver messages that have no Xid: a lost GPU, a required reset, a version mismatch.

All other driver lines, such as register dumps and boot messages, are ignored.
"""

import re

from infctl.domain.gpu.kernel.line import KernelLine, LineKind
from infctl.domain.gpu.kernel.xid import MAX_TEXT_LENGTH, make_line
from infctl.domain.gpu.types import normal_pci

NVRM = "NVRM: "
SUPPRESSED = "callbacks suppressed"
LOST = "fallen off the bus"

_ADDRESS = r"(?:PCI:)?((?:[0-9a-fA-F]{1,8}:)?[0-9a-fA-F]{1,2}:[0-9a-fA-F]{1,2}(?:\.[0-9a-fA-F])?)(?![:.]?[0-9a-fA-F])"
_GPU = re.compile(rf"(?:The NVIDIA )?GPU (?:at )?{_ADDRESS}:?\s{{0,8}}", re.ASCII)
_INSIDE = re.compile(rf"\bGPU (?:at )?{_ADDRESS}", re.ASCII)
_PART1 = re.compile(rf"The NVIDIA GPU {_ADDRESS}\s*", re.ASCII)
_INSTANCE = re.compile(r"GPU([0-9]{1,4}) ", re.ASCII)
_UUID = re.compile(
    r"GPU-[0-9a-fA-F]{8}-[0-9a-fA-F]{4}-[0-9a-fA-F]{4}-[0-9a-fA-F]{4}-[0-9a-fA-F]{12}(?![0-9a-fA-F-])", re.ASCII
)
# the rate limit names the function that it silenced, not the driver
_DRIVER = re.compile(r"NVRM|\bnv_|\bnvidia|\b_nv[0-9]", re.ASCII)

_KIND_BY_PHRASE = (
    (LOST, LineKind.GPU_LOST),
    ("RmInitAdapter failed", LineKind.INIT_FAIL),
    ("rm_init_adapter failed", LineKind.INIT_FAIL),
    ("NV_ERR_RESET_REQUIRED", LineKind.RESET_HINT),
    ("need to be reset", LineKind.RESET_HINT),
    ("needs to be reset", LineKind.RESET_HINT),
    ("knvlinkUpdatePostRxDetectLinkMask", LineKind.NVLINK_HINT),
    ("knvlinkDiscoverPostRxDetLinks", LineKind.NVLINK_HINT),
)


def parse_hint(text: str, at: int = 0) -> KernelLine | None:
    """Parse the driver message whose `NVRM: ` starts at `at`."""
    begin = at + len(NVRM)
    for phrase, kind in _KIND_BY_PHRASE:
        if text.find(phrase, begin) >= 0:
            return _make_hint(kind, text[begin : begin + MAX_TEXT_LENGTH])
    if text.startswith("API mismatch", begin):
        return make_line(LineKind.API_MISMATCH, text=text[begin : begin + MAX_TEXT_LENGTH].rstrip())
    if text.startswith("GPU at ", begin):
        return _parse_uuid_map(text[begin : begin + MAX_TEXT_LENGTH])
    if text.startswith("The NVIDIA GPU ", begin) and (part := _PART1.fullmatch(text, begin)):
        return make_line(LineKind.LOST_PART1, pci=normal_pci(part[1]))
    return None


def parse_suppressed(text: str) -> KernelLine | None:
    """Parse the kernel's notice that it rate-limited the driver's messages."""
    if _DRIVER.search(text[:MAX_TEXT_LENGTH]) is None:
        return None
    return make_line(LineKind.SUPPRESSED, text=text[:MAX_TEXT_LENGTH].strip())


def _make_hint(kind: LineKind, text: str) -> KernelLine:
    pci = ""
    instance = None
    if match := _GPU.match(text):
        pci = normal_pci(match[1])
        text = text[match.end() :]
    elif match := _INSTANCE.match(text):
        instance = int(match[1])
        text = text[match.end() :]
    if not pci and (match := _INSIDE.search(text)):
        pci = normal_pci(match[1])
    # join a multi-line record
    return make_line(kind, pci=pci, text=" ".join(text.split()), instance=instance)


def _parse_uuid_map(text: str) -> KernelLine | None:
    match = _GPU.match(text)
    uuid = _UUID.match(text, match.end()) if match else None
    if match is None or uuid is None:
        return None
    return make_line(LineKind.UUID_MAP, pci=normal_pci(match[1]), uuid="GPU-" + uuid[0][4:].lower())
