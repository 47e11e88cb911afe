"""Waits for NVML events, such as Xids, in a thread of the NVML child.

Invariants: an event set is used only while its handles are current; an error leads to backoff and a new set, and is
never blamed on a GPU; a flood of equal events becomes one line per second. Only Xid events carry an Xid.
"""

import ctypes
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any

from infctl.domain.gpu.events import DeviceEvent
from infctl.domain.gpu.types import normal_pci
from infctl_daemon.gpu.nvml.device import FATAL, GpuReader
from infctl_daemon.gpu.nvml.probes import UNSUPPORTED, NvmlCallError, call
from infctl_daemon.gpu.nvml.protocol import EventLine, EventsLine, Line

XID = 0x8
# double-bit ECC, Xid, MIG, ECC storm, DRAM retirement (failure), poison, unavailable, recovery action; not the constant
# clock and power-state events
EVENT_MASK = 0x2 | XID | 0x100 | 0x200 | 0x400 | 0x800 | 0x1000 | 0x2000 | 0x4000 | 0x8000
TIMEOUT = 10
WAIT_MS = 2000
EARLY_RETURN_SECONDS = 0.05  # pause after a wait that returns empty sooner than this
PAUSE_SECONDS = 0.1
BACKOFF_MIN = 1.0
BACKOFF_MAX = 60.0
IDLE_POLL = 5.0  # seconds between checks for a GPU that supports events
WINDOW = 1.0  # seconds in which equal events are coalesced
MAX_KINDS = 256  # different events in one window
FLOOD_THRESHOLD = 500  # events per window before the thread slows down
_NO_INSTANCE = 0xFFFFFFFF


@dataclass(slots=True)
class EventCoalescer:
    """Passes on the first of equal events at once, and the rest as one count at the end of the window."""

    _window_start: float = 0.0
    _delivered: set[DeviceEvent] = field(default_factory=set)
    _repeats: dict[DeviceEvent, DeviceEvent] = field(default_factory=dict)
    taken: int = 0

    def add(self, event: DeviceEvent, now: float) -> list[DeviceEvent]:
        """Add an event and return those that are due. `now` is monotonic."""
        due_events = self.due(now)
        kind = replace(event, at=0.0)
        self.taken += 1
        if kind in self._delivered:
            previous = self._repeats.get(kind)
            self._repeats[kind] = replace(event, count=(previous.count if previous else 0) + 1)
        elif len(self._delivered) < MAX_KINDS:
            self._delivered.add(kind)
            due_events.append(event)
        else:  # too many distinct events: count them without details
            overflow = DeviceEvent(kind=event.kind, at=0.0)
            previous = self._repeats.get(overflow)
            if previous or len(self._repeats) < 2 * MAX_KINDS:
                self._repeats[overflow] = replace(overflow, at=event.at, count=(previous.count if previous else 0) + 1)
        return due_events

    @property
    def waiting(self) -> bool:
        return bool(self._repeats)

    def due(self, now: float) -> list[DeviceEvent]:
        """Return the coalesced events once the window has ended."""
        if now < self._window_start + WINDOW:
            return []
        due_events = list(self._repeats.values())
        self._window_start = now
        self.taken = 0
        self._delivered.clear()
        self._repeats.clear()
        return due_events


def address(handle: Any) -> int:
    return int(ctypes.cast(handle, ctypes.c_void_p).value or 0)


def read_event(data: Any, gpus: dict[int, tuple[str, str]], at: float) -> DeviceEvent:
    """Convert NVML event data. `gpus` maps a handle to its PCI address and UUID."""
    pci, uuid = gpus.get(address(data.device), ("", ""))
    kind = int(data.eventType)
    gi, ci = (
        None if instance == _NO_INSTANCE else int(instance) for instance in (data.gpuInstanceId, data.computeInstanceId)
    )
    return DeviceEvent(kind, at, pci, uuid, int(data.eventData) if kind == XID else None, gi, ci)


class EventThread(threading.Thread):
    """`handles` returns the current readers, as the same object until they change."""

    def __init__(self, nv: Any, handles: Callable[[], tuple[GpuReader, ...]], notify: Callable[[Line], None]) -> None:
        super().__init__(name="nvml-events", daemon=True)
        self._nv = nv
        self._handles = handles
        self._notify = notify
        self._coalescer = EventCoalescer()
        self._backoff = BACKOFF_MIN
        self._down_reason = ""
        self._returned_at = time.monotonic()  # when a wait last returned

    def run(self) -> None:
        while True:
            try:
                self._watch()
            except NvmlCallError as error:
                self._mark_degraded(str(error))
                self._flush()
                time.sleep(self._backoff)
                self._backoff = min(self._backoff * 2, BACKOFF_MAX)

    def stalled(self, now: float) -> bool:
        """Check whether the event wait has been blocked for too long."""
        return now - self._returned_at > BACKOFF_MAX + 10 * WAIT_MS / 1e3

    def _watch(self) -> None:
        """Wait for events until the handles change. Raises NvmlCallError."""
        nv = self._nv
        readers = self._handles()
        events = call(nv, nv.nvmlEventSetCreate) if readers else None
        try:
            if events is None or not self._register(events, readers):
                self._mark_healthy()
                self._wait_for_change(readers)
                return
            gpus = {address(reader.handle): (reader.pci, reader.uuid) for reader in readers}
            while self._handles() is readers:
                self._wait_once(events, gpus)
        finally:
            if events is not None:
                with suppress(NvmlCallError):
                    call(nv, lambda: nv.nvmlEventSetFree(events))

    def _register(self, events: Any, readers: tuple[GpuReader, ...]) -> bool:
        """Register the GPUs for events, and return whether any supports them. Raises NvmlCallError."""
        nv = self._nv
        any_registered = False
        last_error = None
        for reader in readers:
            try:
                mask = EVENT_MASK & call(nv, lambda reader=reader: nv.nvmlDeviceGetSupportedEventTypes(reader.handle))  # type: ignore[misc]
                if mask:
                    call(nv, lambda reader=reader, mask=mask: nv.nvmlDeviceRegisterEvents(reader.handle, mask, events))  # type: ignore[misc]
                    any_registered = True
            except NvmlCallError as error:
                if error.code not in (UNSUPPORTED, *FATAL):
                    last_error = error
        if last_error and not any_registered:
            raise last_error
        return any_registered

    def _wait_once(self, events: Any, gpus: dict[int, tuple[str, str]]) -> None:
        began = time.monotonic()
        timeout_ms = round(WINDOW * 1e3) if self._coalescer.waiting else WAIT_MS
        try:
            data = call(self._nv, lambda: self._nv.nvmlEventSetWait_v2(events, timeout_ms))
        except NvmlCallError as error:
            if error.code != TIMEOUT:
                raise
            data = None
        now = time.monotonic()
        self._mark_healthy()
        if data is None:
            self._flush()
            if now - began < EARLY_RETURN_SECONDS:
                time.sleep(PAUSE_SECONDS)
            return
        event = read_event(data, gpus, time.time())
        for due_event in self._coalescer.add(event if event.pci else self._add_pci(event, data), now):
            self._notify(EventLine(due_event))
        if self._coalescer.taken > FLOOD_THRESHOLD:
            time.sleep(0.002)  # keep a flood from using a whole core

    def _add_pci(self, event: DeviceEvent, data: Any) -> DeviceEvent:
        """Ask the driver for the PCI address of an event's unknown handle."""
        try:
            bus = call(self._nv, lambda: self._nv.nvmlDeviceGetPciInfo(data.device).busId)
        except NvmlCallError:
            return event
        return replace(event, pci=normal_pci(str(bus)))

    def _flush(self) -> None:
        for event in self._coalescer.due(time.monotonic()):
            self._notify(EventLine(event))

    def _wait_for_change(self, readers: tuple[GpuReader, ...]) -> None:
        until = time.monotonic() + BACKOFF_MAX  # then retry the unsupported GPUs
        while self._handles() is readers and time.monotonic() < until:
            self._returned_at = time.monotonic()
            self._flush()
            time.sleep(IDLE_POLL)

    def _mark_healthy(self) -> None:
        self._returned_at = time.monotonic()
        self._backoff = BACKOFF_MIN
        if self._down_reason:
            self._down_reason = ""
            self._notify(EventsLine(up=True))

    def _mark_degraded(self, why: str) -> None:
        self._returned_at = time.monotonic()
        if why != self._down_reason:
            self._down_reason = why
            self._notify(EventsLine(up=False, why=why))
