"""Healthy GPUs are not refused, and every refusal names the setting that lifts it."""

from dataclasses import replace

import pytest

from infctl.domain.gpu import devices
from infctl.domain.gpu.sample import GpuSample, NodeSample, Owner
from infctl.domain.gpu.start_check import MIB, StartRules, refuse
from tests.unit.domain.gpu.script import sample_host

GIB = 1 << 30


@pytest.mark.parametrize(
    "fields",
    [
        {"owners": (Owner(9, 30 * MIB), Owner(10, 500 * MIB)), "memory_used": 600 * MIB},
        {"owners": (Owner(9),), "memory_used": 30 * MIB},
        {"owners": (), "memory_used": 40 * GIB, "numa": True},
        {"owners": (), "memory_used": 40 * GIB, "name": "NVIDIA GH200 480GB"},
    ],
    ids=["small processes", "small and unreported", "unified memory", "unified memory, old driver"],
)
def test_a_healthy_gpu_starts_with_the_defaults(fields):
    assert refuse(*sample_host(**fields), ["0"]) == ""


@pytest.mark.parametrize(
    ("fields", "setting", "rules"),
    [
        ({"owners": (Owner(9, 3 * GIB),)}, "gpu.foreignMemoryMib above 3072", {"foreign_memory": 3073 * MIB}),
        ({"owners": (Owner(9),), "memory_used": 3 * GIB}, "foreignMemoryMib above 3072", {"foreign_memory": 4 * GIB}),
        ({"owners": (), "memory_used": 3 * GIB}, "gpu.unownedMemoryMib above 3072", {"unowned_memory": 3073 * MIB}),
        ({"fabric_state": 2}, "gpu.requireFabric: false", {"require_fabric": False}),
        ({"fabric_state": 3, "fabric_summary": 2}, "gpu.requireFabric: false", {"require_fabric": False}),
    ],
)
def test_the_setting_that_a_refusal_names_lifts_it(fields, setting, rules):
    assert setting in refuse(*sample_host(**fields), ["0", "1"])
    assert refuse(*sample_host(**fields), ["0", "1"], rules=StartRules(**rules)) == ""


@pytest.mark.parametrize("sample", [None, NodeSample(0), NodeSample(0, error=9), NodeSample(0, error=18)])
def test_nvml_may_be_optional(sample):
    assert "gpu.requireNvml: false" in refuse((), sample, ["0"])
    assert refuse((), sample, ["0"], rules=StartRules(require_nvml=False)) == ""


def test_a_known_fault_holds_its_gpu_even_if_nvml_is_optional():
    gpu_views, _ = sample_host(rows_failed=True)
    rules = StartRules(require_nvml=False)
    assert "rows-failed" in refuse(gpu_views, None, ["0"], rules=rules)
    assert refuse(gpu_views, None, ["1"], rules=rules) == ""


def test_other_accelerators_serve_without_an_nvidia_driver():
    rules = StartRules(other_accelerators=True)
    assert refuse((), NodeSample(0, error=12), ["0"], rules=rules) == ""
    assert "NVML cannot be used" in refuse((), NodeSample(0, error=18), ["0"], rules=rules)


def test_only_default_gpus_in_use_are_checked():
    gpu_views, sample = sample_host(error=15)
    assert refuse(gpu_views, sample, [], rules=StartRules(visible="1")) == ""
    assert "lost" in refuse(gpu_views, sample, [], ranks=2, rules=StartRules(visible="1,0"))
    assert "CUDA_VISIBLE_DEVICES=''" in refuse(gpu_views, sample, [], rules=StartRules(visible=""))
    gpu_views, sample = sample_host()
    sample = replace(sample, gpus=(sample.gpus[0], replace(sample.gpus[1], owners=(Owner(9, 70 * GIB),))))
    assert refuse(gpu_views, sample, []) == ""


@pytest.mark.parametrize(
    ("visible", "indexes"),
    [(None, [1, 0]), ("0", [1]), ("GPU-a, GPU-b", [0, 1]), ("GPU-b,-1,GPU-a", [1]), ("GPU-", [])],
)
def test_default_devices_are_in_the_order_of_cuda(visible, indexes):
    small = GpuSample(0, "00000000:10:00", "GPU-aa", "T400", memory_total=4 * GIB)
    large = GpuSample(1, "00000000:11:00", "GPU-bb", "H100", memory_total=80 * GIB)
    assert [device.gpu.index for device in devices.by_default([small, large], visible)] == indexes
