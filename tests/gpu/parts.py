"""What a real GPU is asked: one function for each open question. `python -m tests.gpu.parts NAME` prints its JSON.

Each runs in a process of its own, since any call may hang. Nothing is reset and no setting of the card is touched.
"""

import contextlib
import ctypes
import json
import os
import resource
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from tests.gpu import cuda

Readings = dict[str, Any]
UNKNOWN_FIELD = 9999


def nvml() -> Any:
    import pynvml

    pynvml.nvmlInit()
    return pynvml


def try_call(call: Callable[..., Any], *args: Any) -> Any:
    """The answer in plain data, or the error in words."""
    try:
        answer = call(*args)
    except Exception as error:
        return f"error: {type(error).__name__} {getattr(error, 'value', '')} {error}"[:200]
    if hasattr(answer, "_fields_"):
        return {name: plain(getattr(answer, name)) for name, *_ in answer._fields_}
    return plain(answer)


def plain(value: Any) -> Any:
    if isinstance(value, bytes):
        return value.decode(errors="replace")
    if isinstance(value, ctypes.Array):
        return bytes(value).hex()
    if isinstance(value, list | tuple):
        return [plain(element) for element in value]
    return value if isinstance(value, int | float | str | bool | None) else str(value)


def events() -> Readings:
    """Which event types there are, who may register, and whether a wait ends early."""
    as_nobody()
    nv = nvml()
    handle = nv.nvmlDeviceGetHandleByIndex(0)
    mask = nv.nvmlDeviceGetSupportedEventTypes(handle)
    empty = nv.nvmlEventSetCreate()
    began = time.monotonic()
    without = try_call(nv.nvmlEventSetWait_v2, empty, 500)
    took = time.monotonic() - began
    event_set = nv.nvmlEventSetCreate()
    registered = try_call(nv.nvmlDeviceRegisterEvents, handle, 8 & mask, event_set)
    waits = []
    for _ in range(3):
        began = time.monotonic()
        waits.append([try_call(nv.nvmlEventSetWait_v2, event_set, 1000), round(time.monotonic() - began, 4)])
    readings = {"mask": hex(mask), "recovery_event": bool(mask & 0x8000), "uid": os.geteuid(), "register": registered,
             "wait_without_gpus": [without, round(took, 4)], "waits_1000_ms": waits}  # fmt: skip
    return readings


def as_nobody() -> None:
    """Registers in a child without privileges, which prints a line of its own. Before any init: it shares none."""
    if os.geteuid() != 0:
        return
    import pynvml  # noqa: F401  nobody may not be able to read it

    pid = os.fork()
    if pid == 0:
        try:
            os.setgroups([])
            os.setgid(65534)
            os.setuid(65534)
            nv = nvml()
            outcome = try_call(
                nv.nvmlDeviceRegisterEvents, nv.nvmlDeviceGetHandleByIndex(0), 8, nv.nvmlEventSetCreate()
            )
        except Exception as error:
            outcome = f"error: {error}"
        os.write(1, json.dumps({"as_nobody": outcome}).encode() + b"\n")
        os._exit(0)
    until = time.monotonic() + 10.0
    while os.waitpid(pid, os.WNOHANG)[0] == 0 and time.monotonic() < until:
        time.sleep(0.02)


def fields() -> Readings:
    """Field 230 and its older sisters, and one that nobody knows."""
    nv = nvml()
    handle = nv.nvmlDeviceGetHandleByIndex(0)
    readings: Readings = {}
    for field in (230, 226, 227, UNKNOWN_FIELD):
        try:
            (value,) = nv.nvmlDeviceGetFieldValues(handle, [field])
            readings[str(field)] = {"return": value.nvmlReturn, "type": value.valueType, "ui": value.value.uiVal}
        except Exception as error:
            readings[str(field)] = f"error: {error}"
    return readings


def health() -> Readings:
    """Fabric, rows, ECC and clocks of an idle GPU."""
    nv = nvml()
    handle = nv.nvmlDeviceGetHandleByIndex(0)
    readings: Readings = {
        "driver": try_call(nv.nvmlSystemGetDriverVersion),
        "library": try_call(nv.nvmlSystemGetNVMLVersion),
    }
    for version in ("v2", "v3"):
        info_type = getattr(nv, f"c_nvmlGpuFabricInfo_{version}_t", None)
        if info_type is not None:
            info = info_type()
            readings[f"fabric_{version}_error"] = try_call(nv.nvmlDeviceGetGpuFabricInfoV, handle, ctypes.byref(info))
            readings[f"fabric_{version}"] = {name: plain(getattr(info, name)) for name, *_ in info._fields_}
    for name, args in (
        ("nvmlDeviceGetRemappedRows", ()),
        ("nvmlDeviceGetEccMode", ()),
        ("nvmlDeviceGetMemoryErrorCounter", (1, 0, 2)),
        ("nvmlDeviceGetCurrentClocksEventReasons", ()),
        ("nvmlDeviceGetPersistenceMode", ()),
        ("nvmlDeviceGetCurrPcieLinkWidth", ()),
        ("nvmlDeviceGetMaxPcieLinkWidth", ()),
        ("nvmlDeviceGetMemoryInfo", ()),
    ):
        call = getattr(nv, name, None)
        readings[name] = try_call(call, handle, *args) if call else "not in the binding"
    return readings


@contextlib.contextmanager
def misuse(how: str) -> Iterator[subprocess.Popen[bytes]]:
    """A process of `cuda.py` that is ready, killed at the end."""
    process = subprocess.Popen([sys.executable, cuda.__file__, how], stdout=subprocess.PIPE, start_new_session=True)
    try:
        assert process.stdout is not None
        first = process.stdout.readline().decode().strip()
        if first != "ready":
            raise RuntimeError(first or "no CUDA")
        yield process
    finally:
        process.kill()
        until = time.monotonic() + 10.0
        while process.poll() is None and time.monotonic() < until:
            time.sleep(0.01)


def faults() -> Readings:
    """What the log and the events say of a process that writes where it must not, and the driver's verdict then."""
    nv = nvml()
    handle = nv.nvmlDeviceGetHandleByIndex(0)
    readings: Readings = {}
    try:
        log = os.open("/dev/kmsg", os.O_RDONLY | os.O_NONBLOCK)
        os.lseek(log, 0, os.SEEK_END)
        readings["kmsg"] = "readable"
    except OSError as error:
        log = -1
        readings["kmsg"] = f"error: {error.strerror}"
    for how in ("null", "far"):
        event_set = nv.nvmlEventSetCreate()
        nv.nvmlDeviceRegisterEvents(handle, 8, event_set)
        observed: list[Any] = []
        began = time.monotonic()
        with misuse(how) as process:
            while time.monotonic() - began < 8.0 and (process.poll() is None or time.monotonic() - began < 4.0):
                with contextlib.suppress(nv.NVMLError):
                    event = nv.nvmlEventSetWait_v2(event_set, 200)
                    observed.append([int(event.eventType), int(event.eventData), round(time.monotonic() - began, 3)])
                with contextlib.suppress(OSError):
                    while log >= 0 and b"NVRM" in (record := os.read(log, 8192)):
                        observed.append(
                            ["kmsg", record.decode(errors="replace")[:300], round(time.monotonic() - began, 3)]
                        )
            rest = process.stdout.read().decode().strip() if process.stdout else ""
        (action,) = nv.nvmlDeviceGetFieldValues(handle, [230])
        readings[how] = {
            "pid": process.pid,
            "cuda": rest,
            "seen": observed,
            "action": [action.nvmlReturn, action.value.uiVal],
        }
        nv.nvmlEventSetFree(event_set)
    return readings


def processes() -> Readings:
    """Pids that NVML shows, and how long memory stays after SIGKILL in a running kernel."""
    nv = nvml()
    handle = nv.nvmlDeviceGetHandleByIndex(0)
    before = nv.nvmlDeviceGetMemoryInfo(handle).used
    with misuse("spin") as process:
        time.sleep(1.5)
        listed = [owner.pid for owner in nv.nvmlDeviceGetComputeRunningProcesses(handle)]
        busy = {"memory": nv.nvmlDeviceGetMemoryInfo(handle).used - before,
                "utilisation": nv.nvmlDeviceGetUtilizationRates(handle).gpu}  # fmt: skip
        began = time.monotonic()
        process.kill()
        gone = freed = 0.0
        while time.monotonic() - began < 15.0 and not (gone and freed):
            now = round(time.monotonic() - began, 3)
            gone = gone or (now if process.poll() is not None else 0.0)
            freed = freed or (now if nv.nvmlDeviceGetMemoryInfo(handle).used - before < cuda.MEMORY // 2 else 0.0)
            time.sleep(0.005)
    time.sleep(2.0)
    return {"pid": process.pid, "listed": listed, "same_namespace": process.pid in listed, "busy": busy,
            "gone_s": gone, "freed_s": freed,
            "utilisation_later": nv.nvmlDeviceGetUtilizationRates(handle).gpu}  # fmt: skip


def costs() -> Readings:
    """What an init and a poll cost, beside a GPU that works."""
    began = time.monotonic()
    nv = nvml()
    init = time.monotonic() - began
    handle = nv.nvmlDeviceGetHandleByIndex(0)

    def poll() -> None:
        for call, args in ((nv.nvmlDeviceGetFieldValues, ([230],)), (nv.nvmlDeviceGetRemappedRows, ()),
                           (nv.nvmlDeviceGetMemoryInfo, ()), (nv.nvmlDeviceGetComputeRunningProcesses, ()),
                           (nv.nvmlDeviceGetCurrentClocksEventReasons, ()), (nv.nvmlDeviceGetPowerUsage, ()),
                           (nv.nvmlDeviceGetTemperature, (0,))):  # fmt: skip
            with contextlib.suppress(nv.NVMLError):
                call(handle, *args)

    poll()
    readings: Readings = {"init_ms": round(init * 1000, 1)}
    with misuse("spin"):
        for name, pause in (("tight", 0.0), ("every_1_s", 1.0)):
            rounds = 50 if not pause else 5
            used = resource.getrusage(resource.RUSAGE_SELF)
            began = time.monotonic()
            for _ in range(rounds):
                poll()
                time.sleep(pause)
            after = resource.getrusage(resource.RUSAGE_SELF)
            cpu = after.ru_utime + after.ru_stime - used.ru_utime - used.ru_stime
            readings[name] = {"cpu_ms": round(cpu / rounds * 1000, 3),
                           "wall_ms": round((time.monotonic() - began) / rounds * 1000 - pause * 1000, 3)}  # fmt: skip
    return readings


def device_there() -> bool:
    """Whether there is a GPU to ask."""
    return any(path.name[6:].isdigit() for path in Path("/dev").glob("nvidia[0-9]*"))


PARTS = {part.__name__: part for part in (events, fields, health, faults, processes, costs)}

if __name__ == "__main__":
    print(json.dumps(PARTS[sys.argv[1]]()), flush=True)
