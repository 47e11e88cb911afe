"""Identifying GPUs when the latest sample does not cover all of them."""

from infctl.domain.gpu.findings.machine import restore
from infctl.domain.gpu.sample import GpuSample, NodeSample
from infctl_daemon.node.gpu.assignments import complete_sample, pcis_of
from infctl_daemon.node.gpu.findings_store import KnownGpu, StoredFindings, restore_gpus

GPU_0 = GpuSample(0, "00000000:10:00", "GPU-a", "H100")
GPU_1 = GpuSample(1, "00000000:11:00", "GPU-b", "H100")
BOTH = NodeSample(1.0, gpus=(GPU_0, GPU_1))


def test_complete_sample_is_unchanged() -> None:
    assert complete_sample(BOTH, (GPU_0, GPU_1)) == BOTH
    assert complete_sample(BOTH, ()) == BOTH
    assert complete_sample(None, ()) is None


def test_lost_gpu_keeps_address() -> None:
    lost = NodeSample(2.0, gpus=(GpuSample(0, "", error=15), GPU_1))
    completed = complete_sample(lost, (GPU_0, GPU_1))
    assert pcis_of(["0", "GPU-a", "1"], completed) == (GPU_0.pci, GPU_0.pci, GPU_1.pci)
    assert completed is not None and completed.gpus[0].error == 15


def test_gpus_survive_driver_failure() -> None:
    for sample in (None, NodeSample(2.0, error=18), NodeSample(2.0)):
        assert pcis_of(["1", "GPU-a"], complete_sample(sample, (GPU_1, GPU_0))) == (GPU_1.pci, GPU_0.pci)


def test_missing_gpu_stays_known() -> None:
    assert pcis_of(["0", "1"], complete_sample(NodeSample(2.0, gpus=(GPU_0,)), (GPU_0, GPU_1))) == (
        GPU_0.pci,
        GPU_1.pci,
    )


def test_reused_index_names_current_gpu() -> None:
    moved = GpuSample(0, GPU_1.pci, "GPU-b", "H100")
    assert pcis_of(["0"], complete_sample(NodeSample(2.0, gpus=(moved,)), (GPU_0, GPU_1))) == (GPU_1.pci,)


def test_gpus_are_restored_within_one_boot() -> None:
    stored = StoredFindings(boot_id="one", gpus=(KnownGpu(pci=GPU_0.pci, index=0, uuid="GPU-a", name="H100"),))
    assert restore_gpus(stored, "one") == {GPU_0.pci: GPU_0}
    assert restore_gpus(stored, "two") == {}
    assert restore((), "one", "n1").gpus == {}
