"""An engine gets indexes only where CUDA counts the GPUs as NVML does."""

from dataclasses import replace

import pytest

from infctl.domain.gpu.devices import as_indexes
from infctl.domain.gpu.sample import GpuSample

GPUS = [GpuSample(index=index, pci=f"0000:0{index}:00", uuid=f"GPU-{index}") for index in range(3)]


def test_indexes_keep_the_order_of_ranks():
    assert as_indexes(GPUS, ["GPU-2", "GPU-1"]) == ["2", "1"]


@pytest.mark.parametrize("change", [{"error": 15}, {"mig": True}, {"pci": "0000:09:00"}])
def test_another_gpu_can_make_indexes_unsafe(change):
    assert as_indexes([replace(GPUS[0], **change), *GPUS[1:]], ["GPU-2"]) == ["GPU-2"]
