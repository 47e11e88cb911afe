"""The settings of GPU monitoring, and hosts whose accelerators NVML does not see."""

import pytest

from infctl.config.node_defaults import GpuSettings
from infctl_daemon.gpu import pci
from infctl_daemon.node.gpu import setup
from infctl_daemon.node.options import find_settings, read_arguments


def test_gpu_section_reaches_the_daemon(tmp_path):
    config = tmp_path / "node.yaml"
    config.write_text("gpu: {foreignMemoryMib: 5, requireFabric: false, canary: off}")
    settings = find_settings(read_arguments(["--endpoints=127.0.0.1:1", f"--config={config}"]))
    assert settings.gpu == GpuSettings(foreign_memory_mib=5, require_fabric=False, canary="off")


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
    assert [condition["reason"] for condition in setup.conditions(GpuSettings(), None)] == reasons
