"""NVML events: which ones carry an Xid, and how floods are coalesced."""

import ctypes
from dataclasses import dataclass
from typing import Any

from infctl.domain.gpu.events import DeviceEvent
from infctl_daemon.gpu.nvml.events import MAX_KINDS, WINDOW, EventCoalescer, read_event

GPUS = {0x1000: ("00000000:10:00", "GPU-a")}


@dataclass
class Data:
    eventType: int
    eventData: int
    device: Any = None
    gpuInstanceId: int = 0xFFFFFFFF
    computeInstanceId: int = 0xFFFFFFFF

    def __post_init__(self) -> None:
        self.device = ctypes.c_void_p(self.device or 0x1000)


def test_an_xid_event_carries_its_number_and_names_the_gpu_of_its_handle() -> None:
    assert read_event(Data(8, 79), GPUS, 1.0) == DeviceEvent(8, 1.0, "00000000:10:00", "GPU-a", xid=79)


def test_the_data_of_another_kind_of_event_is_no_xid() -> None:
    assert read_event(Data(0x10, 0), GPUS, 1.0).xid is None
    assert read_event(Data(0x8000, 1), GPUS, 1.0).xid is None


def test_xid_of_unknown_handle_is_kept() -> None:
    assert read_event(Data(8, 79, device=0x2000), GPUS, 1.0) == DeviceEvent(8, 1.0, xid=79)


def test_mig_instance_ids() -> None:
    event = read_event(Data(8, 43, gpuInstanceId=2), GPUS, 1.0)
    assert (event.gi, event.ci) == (2, None)


def test_equal_events_are_coalesced() -> None:
    coalescer = EventCoalescer()
    delivered = []
    for turn in range(1000):
        delivered += coalescer.add(DeviceEvent(8, 100.0 + turn, "a", xid=31), 50.0 + turn * 0.0001)
    assert [event.count for event in delivered] == [1]
    assert coalescer.due(50.5) == []
    late = coalescer.due(50.0 + WINDOW)
    assert [(event.count, event.at) for event in late] == [(999, 1099.0)]
    assert coalescer.due(60.0) == []


def test_distinct_events_are_delivered_at_once() -> None:
    coalescer = EventCoalescer()
    coalescer.add(DeviceEvent(8, 1.0, "a", xid=31), 5.0)
    assert coalescer.add(DeviceEvent(8, 1.0, "a", xid=79), 5.0) == [DeviceEvent(8, 1.0, "a", xid=79)]
    assert coalescer.add(DeviceEvent(8, 1.0, "b", xid=31), 5.0) == [DeviceEvent(8, 1.0, "b", xid=31)]


def test_distinct_events_are_bounded() -> None:
    coalescer = EventCoalescer()
    delivered = []
    for number in range(10 * MAX_KINDS):
        delivered += coalescer.add(DeviceEvent(8, 1.0, "a", xid=number), 5.0)
    late = coalescer.due(5.0 + WINDOW)
    assert len(delivered) == MAX_KINDS and len(late) == 1
    assert sum(event.count for event in delivered + late) == 10 * MAX_KINDS


def test_a_clock_that_jumps_does_not_hold_events_back() -> None:
    coalescer = EventCoalescer()
    coalescer.add(DeviceEvent(8, 1e9, "a", xid=31), 5.0)
    coalescer.add(DeviceEvent(8, 10.0, "a", xid=31), 5.1)
    assert [event.at for event in coalescer.due(7.0)] == [10.0]
