"""The settings of GPU monitoring, and hosts whose accelerators NVML does not see."""

import pytest

from infctl.config.sections.gpu import GpuPart
from infctl_daemon.gpu import pci
from infctl_daemon.node.gpu import setup


def test_every_setting_of_node_yaml_reaches_the_daemon():
    assert setup.GpuSettings.of(GpuPart()) == setup.GpuSettings()
    part = GpuPart.model_validate({"foreignMemoryMib": 5, "requireFabric": False, "canary": "off"})
    assert setup.GpuSettings.of(part) == setup.GpuSettings(foreign_memory_mib=5, require_fabric=False, canary=False)


@pytest.mark.parametrize(
    ("vendor", "kind", "reasons"),
    [("0x1002", "0x120000", ["NotNvidia"]), ("0x1002", "0x038000", ["NotNvidia"]), ("0x1a03", "0x030000", [])],
    ids=["MI300X", "MI210", "BMC graphics"],
)
def test_other_accelerators_are_reported(tmp_path, monkeypatch, vendor, kind, reasons):
    (device := tmp_path / "0000:1b:00.0").mkdir()
    (device / "vendor").write_text(vendor)
    (device / "class").write_text(kind)
    monkeypatch.setattr(setup, "_count_other_accelerators", lambda: len(pci.other_accelerators(tmp_path)))
    assert pci.nvidia_gpus(tmp_path) == []
    assert [condition["reason"] for condition in setup.conditions(setup.GpuSettings(), None)] == reasons
