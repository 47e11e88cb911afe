"""Sampling one GPU: unsupported and failed fields, cached values, and errors that end the sample."""

from types import SimpleNamespace
from typing import Any

import pytest

from infctl_daemon.gpu.nvml.device import RECHECK_SECONDS, GpuReader
from infctl_daemon.gpu.nvml.probes import NvmlCallError, code_name, field_value


class NvmlError(Exception):
    def __init__(self, value: int) -> None:
        self.value = value


class Binding:
    """The calls of the real one that are not named here are missing, as in an old binding."""

    NVMLError = NvmlError
    nvmlMemory_v2 = 2

    def __init__(self) -> None:
        self.calls: list[str] = []
        self.codes: dict[str, int] = {}
        self.fields: dict[int, tuple[int, int]] = {}

    def _enter(self, name: str) -> None:
        self.calls.append(name)
        if code := self.codes.get(name):
            raise NvmlError(code)

    def nvmlDeviceGetFieldValues(self, handle: Any, ids: list[int]) -> list[Any]:
        self._enter("fields")
        answers = [self.fields.get(field_id, (3, 0)) for field_id in ids]
        return [SimpleNamespace(nvmlReturn=ret, valueType=1, value=SimpleNamespace(uiVal=n)) for ret, n in answers]

    def nvmlDeviceGetRemappedRows(self, handle: Any) -> tuple[int, int, int, int]:
        self._enter("rows")
        return 1, 2, 1, 0

    def nvmlDeviceGetMemoryInfo(self, handle: Any, version: int | None = None) -> Any:
        self._enter("memory2" if version else "memory")
        return SimpleNamespace(total=80, used=3)

    def nvmlDeviceGetPowerUsage(self, handle: Any) -> int:
        self._enter("power")
        return 70000

    def nvmlDeviceGetUUID(self, handle: Any) -> str:
        self._enter("uuid")
        return "GPU-a"


@pytest.fixture
def nv() -> Binding:
    return Binding()


@pytest.fixture
def gpu(nv: Binding) -> GpuReader:
    return GpuReader(nv, None, 0, "00000000:10:00")


def test_failed_and_missing_calls_are_named(nv: Binding, gpu: GpuReader) -> None:
    nv.codes["power"] = 4
    sample = gpu.sample(1.0)
    assert (sample.rows_corrected, sample.rows_pending, sample.rows_failed) == (1, True, False)
    assert sample.power is None and sample.missing["power"] == "NO_PERMISSION"
    assert sample.fabric_state is None and sample.missing["fabric_state"] == "FUNCTION_NOT_FOUND"
    assert sample.error == 0


def test_the_recovery_action_is_asked_before_anything_else_and_every_time(nv: Binding, gpu: GpuReader) -> None:
    nv.fields[230] = (0, 4)
    assert gpu.sample(1.0).recovery_action == 4
    assert nv.calls[0] == "fields"
    nv.fields[230] = (0, 0)
    assert gpu.sample(1.1).recovery_action == 0


def test_an_old_driver_without_the_recovery_action_says_unknown_and_not_none(nv: Binding, gpu: GpuReader) -> None:
    nv.fields[230] = (2, 0)
    sample = gpu.sample(1.0)
    assert sample.recovery_action is None and sample.missing["recovery_action"] == "INVALID_ARGUMENT"


def test_unsupported_field_is_retried_later(nv: Binding, gpu: GpuReader) -> None:
    nv.codes["rows"] = 3
    gpu.sample(1.0)
    del nv.codes["rows"]
    assert gpu.sample(2.0, full=True).missing["rows_failed"] == "NOT_SUPPORTED"
    assert nv.calls.count("rows") == 1
    sample = gpu.sample(1.0 + RECHECK_SECONDS)
    assert sample.rows_corrected == 1 and "rows_failed" not in sample.missing


@pytest.mark.parametrize("code", [15, 16])
def test_fatal_code_ends_sample(nv: Binding, gpu: GpuReader, code: int) -> None:
    gpu.read_uuid()
    nv.codes["rows"] = code
    nv.calls.clear()
    sample = gpu.sample(1.0)
    assert (sample.error, sample.pci, sample.uuid) == (code, "00000000:10:00", "GPU-a")
    assert nv.calls == ["fields", "rows"]


def test_a_single_field_that_says_lost_stands_for_the_gpu(nv: Binding, gpu: GpuReader) -> None:
    nv.fields[230] = (15, 0)
    assert gpu.sample(1.0).error == 15


def test_memory_falls_back_to_v1(nv: Binding, gpu: GpuReader) -> None:
    nv.codes["memory2"] = 13
    assert gpu.sample(1.0).memory_used == 3


def test_slow_fields_are_cached(nv: Binding, gpu: GpuReader) -> None:
    nv.fields |= {5: (0, 1), 29: (0, 2), 30: (0, 3)}
    assert gpu.sample(1.0).retired_pages == 5
    nv.fields[29] = (0, 10)
    assert gpu.sample(30.0).retired_pages == 5
    assert gpu.sample(31.0, full=True).retired_pages == 13


def test_a_value_of_an_unknown_kind_is_not_read() -> None:
    answer = SimpleNamespace(nvmlReturn=0, valueType=9, value=SimpleNamespace())
    with pytest.raises(NvmlCallError):
        field_value(answer)
    bad = SimpleNamespace(nvmlReturn=0, valueType=0, value=SimpleNamespace(dVal=float("nan")))
    with pytest.raises(NvmlCallError):
        field_value(bad)


def test_a_return_code_that_nobody_knows_is_kept_as_a_number() -> None:
    assert code_name(12345) == "NVML_12345"
