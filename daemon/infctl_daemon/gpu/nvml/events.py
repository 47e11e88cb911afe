"""Waits for NVML events, such as Xids, in a thread of the NVML child.

Invariants: an event set is used only while its handles are current; an error leads to backoff and a new set, and is
never blamed on a GPU; a flood of equal events becomes one line per second. Only Xid events carry an Xid.
"""

from __future__ import annotations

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
WANTED = 0x2 | XID | 0x100 | 0x200 | 0x400 | 0x800 | 0x1000 | 0x2000 | 0x4000 | 0x8000
TIMEOUT = 10
WAIT_MS = 2000
EARLY = 0.05  # pause after a wait that returns empty sooner than this
PAUSE = 0.1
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

    _since: float = 0.0
    _first: set[DeviceEvent] = field(default_factory=set)
    _more: dict[DeviceEvent, DeviceEvent] = field(default_factory=dict)
    taken: int = 0

    def add(self, event: DeviceEvent, now: float) -> list[DeviceEvent]:
        """Add an event and return those that are due. `now` is monotonic."""
        out = self.due(now)
        kind = replace(event, at=0.0)
        self.taken += 1
        if kind in self._first:
            before = self._more.get(kind)
            self._more[kind] = replace(event, count=(before.count if before else 0) + 1)
        elif len(self._first) < MAX_KINDS:
            self._first.add(kind)
            out.append(event)
        else:  # too many distinct events: count them without details
            rest = DeviceEvent(kind=event.kind, at=0.0)
            before = self._more.get(rest)
            if before or len(self._more) < 2 * MAX_KINDS:
                self._more[rest] = replace(rest, at=event.at, count=(before.count if before else 0) + 1)
        return out

    @property
    def waiting(self) -> bool:
        return bool(self._more)

    def due(self, now: float) -> list[DeviceEvent]:
        """Return the coalesced events once the window has ended."""
        if now < self._since + WINDOW:
            return []
        out = list(self._more.values())
        self._since = now
        self.taken = 0
        self._first.clear()
        self._more.clear()
        return out


def address(handle: Any) -> int:
    return int(ctypes.cast(handle, ctypes.c_void_p).value or 0)


def read_event(data: Any, gpus: dict[int, tuple[str, str]], at: float) -> DeviceEvent:
    """Convert NVML event data. `gpus` maps a handle to its PCI address and UUID."""
    pci, uuid = gpus.get(address(data.device), ("", ""))
    kind = int(data.eventType)
    gi, ci = (None if one == _NO_INSTANCE else int(one) for one in (data.gpuInstanceId, data.computeInstanceId))
    return DeviceEvent(kind, at, pci, uuid, int(data.eventData) if kind == XID else None, gi, ci)


class EventThread(threading.Thread):
    """`handles` returns the current readers, as the same object until they change."""

    def __init__(self, nv: Any, handles: Callable[[], tuple[GpuReader, ...]], notify: Callable[[Line], None]) -> None:
        super().__init__(name="nvml-events", daemon=True)
        self._nv = nv
        self._handles = handles
        self._notify = notify
        self._fold = EventCoalescer()
        self._again = BACKOFF_MIN
        self._why = ""
        self.beat = time.monotonic()  # when a wait last returned

    def run(self) -> None:
        while True:
            try:
                self._watch()
            except NvmlCallError as refused:
                self._degraded(str(refused))
                self._flush()
                time.sleep(self._again)
                self._again = min(self._again * 2, BACKOFF_MAX)

    def stalled(self, now: float) -> bool:
        """Check whether the event wait has been blocked for too long."""
        return now - self.beat > BACKOFF_MAX + 10 * WAIT_MS / 1e3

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
            gpus = {address(one.handle): (one.pci, one.uuid) for one in readers}
            while self._handles() is readers:
                self._wait_once(events, gpus)
        finally:
            if events is not None:
                with suppress(NvmlCallError):
                    call(nv, lambda: nv.nvmlEventSetFree(events))

    def _register(self, events: Any, readers: tuple[GpuReader, ...]) -> bool:
        """Register the GPUs for events, and return whether any supports them. Raises NvmlCallError."""
        nv = self._nv
        some = False
        why = None
        for one in readers:
            try:
                mask = WANTED & call(nv, lambda one=one: nv.nvmlDeviceGetSupportedEventTypes(one.handle))  # type: ignore[misc]
                if mask:
                    call(nv, lambda one=one, mask=mask: nv.nvmlDeviceRegisterEvents(one.handle, mask, events))  # type: ignore[misc]
                    some = True
            except NvmlCallError as refused:
                if refused.code not in (UNSUPPORTED, *FATAL):
                    why = refused
        if why and not some:
            raise why
        return some

    def _wait_once(self, events: Any, gpus: dict[int, tuple[str, str]]) -> None:
        began = time.monotonic()
        span = round(WINDOW * 1e3) if self._fold.waiting else WAIT_MS
        try:
            data = call(self._nv, lambda: self._nv.nvmlEventSetWait_v2(events, span))
        except NvmlCallError as refused:
            if refused.code != TIMEOUT:
                raise
            data = None
        now = time.monotonic()
        self._mark_healthy()
        if data is None:
            self._flush()
            if now - began < EARLY:
                time.sleep(PAUSE)
            return
        event = read_event(data, gpus, time.time())
        for one in self._fold.add(event if event.pci else self._named(event, data), now):
            self._notify(EventLine(one))
        if self._fold.taken > FLOOD_THRESHOLD:
            time.sleep(0.002)  # keep a flood from using a whole core

    def _named(self, event: DeviceEvent, data: Any) -> DeviceEvent:
        """Ask the driver for the PCI address of an event's unknown handle."""
        try:
            bus = call(self._nv, lambda: self._nv.nvmlDeviceGetPciInfo(data.device).busId)
        except NvmlCallError:
            return event
        return replace(event, pci=normal_pci(str(bus)))

    def _flush(self) -> None:
        for one in self._fold.due(time.monotonic()):
            self._notify(EventLine(one))

    def _wait_for_change(self, readers: tuple[GpuReader, ...]) -> None:
        until = time.monotonic() + BACKOFF_MAX  # then retry the unsupported GPUs
        while self._handles() is readers and time.monotonic() < until:
            self.beat = time.monotonic()
            self._flush()
            time.sleep(IDLE_POLL)

    def _mark_healthy(self) -> None:
        self.beat = time.monotonic()
        self._again = BACKOFF_MIN
        if self._why:
            self._why = ""
            self._notify(EventsLine(up=True))

    def _degraded(self, why: str) -> None:
        self.beat = time.monotonic()
        if why != self._why:
            self._why = why
            self._notify(EventsLine(up=False, why=why))
