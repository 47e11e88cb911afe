"""Samples all of a host's GPUs through NVML, and manages their handles.

Handles are reopened when the GPU count changes and, with backoff, after a GPU is lost. A GPU that stops responding
keeps its PCI address and UUID in samples.
"""

import time
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Any

from infctl.domain.gpu.sample import GpuSample, NodeSample
from infctl.domain.gpu.types import normal_pci
from infctl_daemon.gpu.nvml.device import GpuReader
from infctl_daemon.gpu.nvml.probes import LOST, RESET_REQUIRED, NvmlCallError, call, code_name

MAX_GPUS = 256
RETRY = 1.0  # backoff in seconds for reopening a lost GPU
RETRY_MAX = 60.0
MAX_QUIET = 3600.0
NEEDS_NEW_PROCESS = (1, 9, 12, 13, 18)  # not initialised, no driver, no library, no such call, version mismatch
_UNKNOWN = 999
_MAX_UNKNOWN = 3  # this many unknown errors in a row suggest a problem in this process


@dataclass(slots=True)
class GpuSlot:
    """What is known about the GPU at one index, even if it does not respond."""

    index: int
    pci: str = ""
    uuid: str = ""
    name: str = ""
    error: int = 0
    reader: GpuReader | None = None
    retry_at: float = 0.0
    retry_wait: float = RETRY

    def open(self, nv: Any) -> None:
        """Get a handle. Raises NvmlCallError."""
        handle = call(nv, lambda: nv.nvmlDeviceGetHandleByIndex(self.index))
        self.pci = normal_pci(str(call(nv, lambda: nv.nvmlDeviceGetPciInfo(handle).busId)))
        self.reader = GpuReader(nv, handle, self.index, self.pci)
        self.uuid = self.reader.read_uuid()

    def sample(self, nv: Any, now: float, *, full: bool) -> GpuSample:
        if self.reader is None:
            if now < self.retry_at and not full:
                return self.empty_sample()
            try:
                self.open(nv)
            except NvmlCallError as error:
                self._mark_lost(error.code, now)
                return self.empty_sample()
        assert self.reader is not None
        sample = self.reader.sample(now, full=full)
        self.uuid = sample.uuid or self.uuid
        self.name = sample.name or self.name
        if self.error == RESET_REQUIRED and not sample.error:
            self.reader = None  # a handle from before the reset may be stale
            self.retry_at = now
        self.error = sample.error
        if sample.error == LOST:
            self._mark_lost(LOST, now)
        elif not sample.error:
            self.retry_wait = RETRY
        return self.empty_sample() if sample.error else sample

    def _mark_lost(self, code: int, now: float) -> None:
        self.reader = None
        self.error = code or _UNKNOWN
        self.retry_at = now + self.retry_wait
        self.retry_wait = min(self.retry_wait * 2, RETRY_MAX)

    def empty_sample(self, missing: dict[str, str] | None = None) -> GpuSample:
        return GpuSample(self.index, self.pci, self.uuid, self.name, self.error, missing=missing or {})


@dataclass(slots=True)
class HostSampler:
    """`handles` is replaced, never mutated, because the event thread compares it by identity."""

    nv: Any
    driver: str = ""
    library: str = ""
    slots: list[GpuSlot] = field(default_factory=list)
    handles: tuple[GpuReader, ...] = ()
    _quiet_until: dict[str, float] = field(default_factory=dict)
    _unknown_errors: int = 0

    def begin(self) -> None:
        """Read the driver and library versions. One that is unavailable stays ""."""
        for name, function in (("driver", "nvmlSystemGetDriverVersion"), ("library", "nvmlSystemGetNVMLVersion")):
            try:
                setattr(self, name, str(call(self.nv, lambda function=function: getattr(self.nv, function)())))  # type: ignore[misc]
            except NvmlCallError:
                continue

    def keep_quiet(self, pci: str, seconds: float) -> None:
        """Skip the GPU for `seconds`; 0 resumes sampling."""
        self._quiet_until.pop(pci, None)
        if seconds > 0 and len(self._quiet_until) < MAX_GPUS:
            self._quiet_until[pci] = time.monotonic() + min(seconds, MAX_QUIET)

    def sample(self, named: Collection[str] = ()) -> NodeSample:
        """Sample every GPU. Those in `named` are read in full, even during a quiet period."""
        at = time.time()
        now = time.monotonic()
        error = self._update_slots(now)
        gpus = () if error else tuple(self._sample_slot(slot, now, named) for slot in self.slots)
        if not error:
            self._update_handles()
        took_ms = (time.monotonic() - now) * 1e3
        return NodeSample(
            at, took_ms, self.driver, self.library, error, f"count: {code_name(error)}" if error else "", gpus
        )

    def needs_new_process(self, sample: NodeSample) -> bool:
        self._unknown_errors = self._unknown_errors + 1 if sample.error == _UNKNOWN else 0
        return sample.error in NEEDS_NEW_PROCESS or self._unknown_errors >= _MAX_UNKNOWN

    def _update_slots(self, now: float) -> int:
        """Reset the slots if the GPU count has changed. Return an NVML error code, or 0."""
        try:
            count = min(int(call(self.nv, self.nv.nvmlDeviceGetCount)), MAX_GPUS)
        except NvmlCallError as error:
            return error.code or _UNKNOWN
        if count != len(self.slots):
            self.slots = [GpuSlot(index) for index in range(count)]
        return 0

    def _sample_slot(self, slot: GpuSlot, now: float, named: Collection[str]) -> GpuSample:
        if slot.pci in self._quiet_until and slot.pci not in named:
            if now < self._quiet_until[slot.pci]:
                return slot.empty_sample({"all": "QUIET"})
            del self._quiet_until[slot.pci]
        return slot.sample(self.nv, now, full=slot.pci in named)

    def _update_handles(self) -> None:
        readers = tuple(slot.reader for slot in self.slots if slot.reader is not None)
        same = len(readers) == len(self.handles) and all(a is b for a, b in zip(readers, self.handles, strict=True))
        if not same:
            self.handles = readers
