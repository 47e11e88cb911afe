"""Identifying GPUs when the latest sample does not cover all of them."""

from __future__ import annotations

from infctl.domain.gpu.findings.machine import restore
from infctl.domain.gpu.sample import GpuSample, NodeSample
from infctl_daemon.node.gpu.assignments import mapped, pcis_of
from infctl_daemon.node.gpu.findings_store import KnownGpu, StoredFindings, known

ZERO = GpuSample(0, "00000000:10:00", "GPU-a", "H100")
ONE = GpuSample(1, "00000000:11:00", "GPU-b", "H100")
BOTH = NodeSample(1.0, gpus=(ZERO, ONE))


def test_a_look_that_tells_of_every_gpu_is_taken_as_it_is() -> None:
    assert mapped(BOTH, (ZERO, ONE)) == BOTH
    assert mapped(BOTH, ()) == BOTH
    assert mapped(None, ()) is None


def test_a_lost_gpu_that_gives_no_address_keeps_the_one_it_had() -> None:
    lost = NodeSample(2.0, gpus=(GpuSample(0, "", error=15), ONE))
    found = mapped(lost, (ZERO, ONE))
    assert pcis_of(["0", "GPU-a", "1"], found) == (ZERO.pci, ZERO.pci, ONE.pci)
    assert found is not None and found.gpus[0].error == 15


def test_gpus_of_a_driver_that_does_not_answer_are_where_they_were() -> None:
    for look in (None, NodeSample(2.0, error=18), NodeSample(2.0)):
        assert pcis_of(["1", "GPU-a"], mapped(look, (ONE, ZERO))) == (ONE.pci, ZERO.pci)


def test_a_gpu_that_is_not_counted_any_more_is_still_known() -> None:
    assert pcis_of(["0", "1"], mapped(NodeSample(2.0, gpus=(ZERO,)), (ZERO, ONE))) == (ZERO.pci, ONE.pci)


def test_an_index_that_is_given_anew_means_the_gpu_that_has_it_now() -> None:
    moved = GpuSample(0, ONE.pci, "GPU-b", "H100")
    assert pcis_of(["0"], mapped(NodeSample(2.0, gpus=(moved,)), (ZERO, ONE))) == (ONE.pci,)


def test_gpus_are_known_from_an_earlier_life_in_the_same_boot_only() -> None:
    kept = StoredFindings(boot_id="one", gpus=(KnownGpu(pci=ZERO.pci, index=0, uuid="GPU-a", name="H100"),))
    assert known(kept, "one") == {ZERO.pci: ZERO}
    assert known(kept, "two") == {}
    assert restore((), "one", "n1").gpus == {}
