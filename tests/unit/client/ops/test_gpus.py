"""Which GPU findings an operator can clear, including the pending check of a GPU that is gone."""

import pytest

from infctl.client.ops.gpus import write_clear
from infctl.domain.errors import NotFound
from infctl.store.keys import Keys
from infctl.store.records.gpus import GpuRecord
from infctl.view.state.gpus import Gpu
from tests.support.store.memory_store import MemoryStore

PCI = "00000000:18:00"


async def test_pending_check_of_a_missing_gpu_can_be_cleared() -> None:
    gone = GpuRecord(
        name="n1-pci-00000000-18-00", pci=PCI, index=-1, state="unknown", reason="no-fresh-sample", held=True,
        check_due=True,
    )  # fmt: skip
    written = await write_clear(MemoryStore(), Keys("c"), Gpu("n1", gone, "", True), "", "taken out of the machine")
    assert written.intent.parameters == {"pci": PCI, "finding": ""}


async def test_healthy_gpu_has_nothing_to_clear() -> None:
    fine = GpuRecord(name="gpu-1", pci=PCI, index=0, state="ok")
    with pytest.raises(NotFound, match="no open finding"):
        await write_clear(MemoryStore(), Keys("c"), Gpu("n1", fine, "", True), "", "to be sure")
