"""The table of NVML calls and field ids that make up a sample, with their intervals.

Any failure of a call, including an unreadable result, raises `NvmlCallError`.
"""

import ctypes
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from infctl.domain.gpu.sample import NOT_SUPPORTED, MigInstance, Owner

# nvml.h: nvmlReturn_t
LOST = 15
RESET_REQUIRED = 16
UNSUPPORTED = 3
_NO_PERMISSION = 4
NO_FUNCTION = 13
_INVALID_ARGUMENT = 2
_NOT_FOUND = 6
_CORRUPTED_INFOROM = 14
_OTHER_VERSION = 25
SLOW_SECONDS = 60.0
RARE_SECONDS = 600.0
MAX_OWNERS = 256
MAX_LINKS = 36
_MAX_INSTANCES = 16
_SENSOR_GPU = 0  # nvml.h
_THRESHOLD_SLOWDOWN = 1  # nvml.h

_CODE_NAMES = {
    1: "UNINITIALIZED",
    2: "INVALID_ARGUMENT",
    3: NOT_SUPPORTED,
    4: "NO_PERMISSION",
    6: "NOT_FOUND",
    7: "INSUFFICIENT_SIZE",
    9: "DRIVER_NOT_LOADED",
    10: "TIMEOUT",
    12: "LIBRARY_NOT_FOUND",
    13: "FUNCTION_NOT_FOUND",
    14: "CORRUPTED_INFOROM",
    15: "GPU_IS_LOST",
    16: "RESET_REQUIRED",
    17: "OPERATING_SYSTEM",
    18: "LIB_RM_VERSION_MISMATCH",
    20: "MEMORY",
    21: "NO_DATA",
    25: "ARGUMENT_VERSION_MISMATCH",
    28: "GPU_NOT_FOUND",
    999: "UNKNOWN",
}
# nvml.h: nvmlValueType_t, by the member of the union that it stands for
_MEMBERS = ("dVal", "uiVal", "ulVal", "ullVal", "sllVal", "siVal", "usVal")


def code_name(code: int) -> str:
    """Return the name of an NVML return code."""
    return _CODE_NAMES.get(code, f"NVML_{code}")


class NvmlCallError(Exception):
    """A call or field failed with `code`; 0 means an unreadable result."""

    def __init__(self, code: int) -> None:
        super().__init__(code_name(code))
        self.code = code


def call(nv: Any, function: Callable[[], Any]) -> Any:
    """Call `function`, converting every failure to NvmlCallError."""
    try:
        return function()
    except nv.NVMLError as error:
        raise NvmlCallError(int(error.value)) from None
    except AttributeError:  # the binding is older than the call
        raise NvmlCallError(NO_FUNCTION) from None
    except ValueError, TypeError, OverflowError:  # undecodable text or an invalid number
        raise NvmlCallError(0) from None


def _read_memory(nv: Any, gpu: Any) -> tuple[int, int]:
    try:  # v2 does not count the driver's reserved memory as used
        info = call(nv, lambda: nv.nvmlDeviceGetMemoryInfo(gpu, nv.nvmlMemory_v2))
    except NvmlCallError as error:
        if error.code not in (NO_FUNCTION, _OTHER_VERSION):
            raise
        info = nv.nvmlDeviceGetMemoryInfo(gpu)
    return info.total, info.used


def _read_owners(nv: Any, gpu: Any) -> tuple[tuple[Owner, ...]]:
    processes = nv.nvmlDeviceGetComputeRunningProcesses_v3(gpu)
    return (tuple(Owner(int(process.pid), process.usedGpuMemory) for process in processes[:MAX_OWNERS]),)


def _read_remapped_rows(nv: Any, gpu: Any) -> tuple[int, int, bool, bool]:
    corrected, uncorrected, pending, failed = nv.nvmlDeviceGetRemappedRows(gpu)
    return corrected, uncorrected, bool(pending), bool(failed)


def _read_temperature(nv: Any, gpu: Any) -> tuple[int]:
    try:
        return (call(nv, lambda: nv.nvmlDeviceGetTemperatureV(gpu, _SENSOR_GPU)),)
    except NvmlCallError as error:
        if error.code not in (NO_FUNCTION, _OTHER_VERSION):
            raise
        return (nv.nvmlDeviceGetTemperature(gpu, _SENSOR_GPU),)


def _read_nvlinks(nv: Any, gpu: Any) -> tuple[int, int]:
    count = up = 0
    for link in range(MAX_LINKS):
        try:
            state = call(nv, lambda link=link: nv.nvmlDeviceGetNvLinkState(gpu, link))  # type: ignore[misc]
        except NvmlCallError as error:
            is_past_last_link = error.code == _INVALID_ARGUMENT or (error.code == UNSUPPORTED and count > 0)
            if is_past_last_link:
                break
            raise
        count += 1
        if state:
            up += 1
    return count, up


# nvml.h: nvmlGpuFabricInfo_t and its later versions. They are declared here because older bindings lack version 3 and
# give the others a UUID of 80 bytes instead of 16, so that every fabric reads as unsupported.
_FABRIC: list[tuple[str, Any]] = [
    ("cluster", ctypes.c_uint8 * 16),
    ("status", ctypes.c_uint),
    ("clique", ctypes.c_uint),
    ("state", ctypes.c_uint8),
]


class _FabricV1(ctypes.Structure):
    _fields_ = _FABRIC


class _FabricV2(ctypes.Structure):
    _fields_ = (("version", ctypes.c_uint), *_FABRIC, ("mask", ctypes.c_uint))


class _FabricV3(_FabricV2):
    _fields_ = (("summary", ctypes.c_uint8),)


def _read_fabric(nv: Any, gpu: Any) -> tuple[int, int, int, int]:
    """Read the newest structure that the driver knows. What an older one lacks is 0, as if unsupported."""
    for version, layout in ((3, _FabricV3), (2, _FabricV2)):
        info = layout(version=version << 24 | ctypes.sizeof(layout))
        try:
            call(nv, partial(lambda out: nv.nvmlDeviceGetGpuFabricInfoV(gpu, out), ctypes.byref(info)))
        except NvmlCallError as error:
            if error.code not in (_INVALID_ARGUMENT, _OTHER_VERSION, NO_FUNCTION):
                raise
        else:
            return info.state, info.status, info.mask, getattr(info, "summary", 0)
    info_v1 = _FabricV1()
    nv.nvmlDeviceGetGpuFabricInfo(gpu, ctypes.byref(info_v1))
    return info_v1.state, info_v1.status, 0, 0


def _call_optional(nv: Any, function: Callable[[], Any], *absent: int) -> Any:
    """Return the result, or None for one of these return codes."""
    try:
        return call(nv, function)
    except NvmlCallError as error:
        if error.code not in absent:
            raise
        return None


def _read_numa(nv: Any, gpu: Any) -> tuple[bool]:
    node = _call_optional(nv, lambda: nv.nvmlDeviceGetNumaNodeId(gpu), UNSUPPORTED)
    return (node is not None and node >= 0,)


def _read_mig(nv: Any, gpu: Any) -> tuple[bool, tuple[MigInstance, ...]]:
    if not nv.nvmlDeviceGetMigMode(gpu)[0]:
        return False, ()
    instances = []
    for index in range(min(nv.nvmlDeviceGetMaxMigDeviceCount(gpu), _MAX_INSTANCES)):
        instance = _call_optional(
            nv, partial(nv.nvmlDeviceGetMigDeviceHandleByIndex, gpu, index), _NOT_FOUND, _NO_PERMISSION
        )
        if instance is not None:
            memory = _call_optional(nv, partial(_read_memory, nv, instance), UNSUPPORTED, _NO_PERMISSION)
            owners = _call_optional(nv, partial(_read_owners, nv, instance), UNSUPPORTED, _NO_PERMISSION)
            instances.append(
                MigInstance(str(nv.nvmlDeviceGetUUID(instance)), memory and memory[1], owners and owners[0])
            )
    return True, tuple(instances)


def _validate_inforom(nv: Any, gpu: Any) -> tuple[bool]:
    try:
        call(nv, lambda: nv.nvmlDeviceValidateInforom(gpu))
    except NvmlCallError as error:
        if error.code != _CORRUPTED_INFOROM:
            raise
        return (False,)
    return (True,)


@dataclass(frozen=True, slots=True)
class Probe:
    """One call, the fields it fills, and the seconds its result is cached (0: never)."""

    fields: tuple[str, ...]
    query: Callable[[Any, Any], tuple[Any, ...]]
    interval: float = 0.0


PROBES = (
    Probe(("rows_corrected", "rows_uncorrected", "rows_pending", "rows_failed"), _read_remapped_rows),
    Probe(("memory_total", "memory_used"), _read_memory),
    Probe(("owners",), _read_owners),
    Probe(("clock_reasons",), lambda nv, gpu: (nv.nvmlDeviceGetCurrentClocksEventReasons(gpu),)),
    Probe(("temperature",), _read_temperature),
    Probe(("power",), lambda nv, gpu: (nv.nvmlDeviceGetPowerUsage(gpu),)),
    Probe(("utilization",), lambda nv, gpu: (nv.nvmlDeviceGetUtilizationRates(gpu).gpu,)),
    Probe(("uuid",), lambda nv, gpu: (str(nv.nvmlDeviceGetUUID(gpu)),), SLOW_SECONDS),
    Probe(("fabric_state", "fabric_status", "fabric_health", "fabric_summary"), _read_fabric, SLOW_SECONDS),
    Probe(("nvlinks", "nvlinks_up"), _read_nvlinks, SLOW_SECONDS),
    Probe(("pcie_width",), lambda nv, gpu: (nv.nvmlDeviceGetCurrPcieLinkWidth(gpu),), SLOW_SECONDS),
    Probe(("ecc_mode",), lambda nv, gpu: (bool(nv.nvmlDeviceGetEccMode(gpu)[0]),), SLOW_SECONDS),
    Probe(("persistence",), lambda nv, gpu: (bool(nv.nvmlDeviceGetPersistenceMode(gpu)),), SLOW_SECONDS),
    Probe(("mig", "mig_instances"), _read_mig),
    Probe(("power_limit",), lambda nv, gpu: (nv.nvmlDeviceGetEnforcedPowerLimit(gpu),), SLOW_SECONDS),
    Probe(("name",), lambda nv, gpu: (str(nv.nvmlDeviceGetName(gpu)),), RARE_SECONDS),
    Probe(("pcie_width_max",), lambda nv, gpu: (nv.nvmlDeviceGetMaxPcieLinkWidth(gpu),), RARE_SECONDS),
    Probe(
        ("temperature_slowdown",),
        lambda nv, gpu: (nv.nvmlDeviceGetTemperatureThreshold(gpu, _THRESHOLD_SLOWDOWN),),
        RARE_SECONDS,
    ),
    Probe(("numa",), _read_numa, RARE_SECONDS),
    Probe(("inforom",), _validate_inforom, RARE_SECONDS),
)


@dataclass(frozen=True, slots=True)
class FieldProbe:
    """Fields of nvmlDeviceGetFieldValues that are summed into one sample field. Unsupported ones count as zero.

    An id may come with a scope, such as a link.
    """

    field: str
    ids: tuple[int | tuple[int, int], ...]
    interval: float = 0.0
    read: Callable[[int], int | bool] = int


# Blackwell counts each link's successful and failed recoveries; older GPUs count CRC errors of flits and of data,
# replays and recoveries over all links
_RECOVERIES = tuple((field, link) for field in (213, 214) for link in range(18))

FIELDS = (
    FieldProbe("recovery_action", (230,)),  # NVML_FI_DEV_GET_GPU_RECOVERY_ACTION
    FieldProbe("ecc_volatile_corrected", (3,)),
    FieldProbe("ecc_volatile_uncorrected", (4,)),
    FieldProbe("ecc_aggregate_corrected", (5,), SLOW_SECONDS),
    FieldProbe("ecc_aggregate_uncorrected", (6,), SLOW_SECONDS),
    FieldProbe("retired_pages", (29, 30), SLOW_SECONDS),
    FieldProbe("retired_pending", (31,), SLOW_SECONDS, bool),
    FieldProbe("nvlink_errors", (38, 45, 52, 59, *_RECOVERIES), SLOW_SECONDS),
    FieldProbe("pcie_replays", (94,), SLOW_SECONDS),
)


def field_value(answer: Any) -> int:
    """Extract the value from one nvmlDeviceGetFieldValues result. Raises NvmlCallError."""
    if answer.nvmlReturn:
        raise NvmlCallError(int(answer.nvmlReturn))
    if not 0 <= answer.valueType < len(_MEMBERS):
        raise NvmlCallError(0)
    try:
        return int(getattr(answer.value, _MEMBERS[answer.valueType]))
    except ValueError, OverflowError:  # not a number, or infinite
        raise NvmlCallError(0) from None
