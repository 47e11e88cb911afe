"""What NVML answers on unusual hosts, the doctor's report of it, and the replay of that report."""

import json
import os

import msgspec
import pytest

from infctl.domain.gpu.sample import NodeSample
from infctl_daemon.gpu.doctor_sample import take_sample
from tests.cli.shell import doctor
from tests.support.gpu.nvml import Scenario, library

pytestmark = pytest.mark.faults
# what bindings before 13.580 lack or declare wrongly
OLD_BINDING = (
    "import pynvml\nfor name in dir(pynvml):\n    if name.startswith('c_nvmlGpuFabricInfo'): delattr(pynvml, name)\n"
)


def unusual(folder):
    nvml = Scenario(folder, count=6)
    nvml.gpu(0, name="NVIDIA GB200", numa=2, used=40 << 30, width=1, summary=1, owner=f"{os.getpid()} {30 << 20}")
    for field in (38, 45, 52, 59):
        nvml.field(0, field, code=3)
    nvml.field(0, 213, 4)
    nvml.field(0, 214, 1)
    nvml.gpu(1, utilization=87, fabric_version=2, mask=0xA9, action_ret=2, inforom=14)
    nvml.gpu(2, fabric_version=1, state=2, fail="nvmlDeviceGetPowerUsage 4", rows="1 2 1 0", ecc="1 0 3 4")
    nvml.instance(3, "MIG-a", used=5 << 30, owner=f"7 {2**64 - 1}")
    nvml.instance(3, "MIG-b")
    nvml.gpu(4, fail="nvmlDeviceGetRemappedRows 16")
    nvml.gpu(5, ret=15)
    return nvml


async def sampled(nvml, monkeypatch):
    monkeypatch.setenv("INFCTL_NVML_STUB", str(nvml.path))
    sample = await take_sample(60.0, str(library()))
    assert isinstance(sample, NodeSample), sample
    return sample


async def replays(report, folder, monkeypatch):
    nvml = Scenario(folder)
    nvml.replay(report)
    before = msgspec.convert(report["raw"]["nvml"], NodeSample)
    now = await sampled(nvml, monkeypatch)
    assert (now.driver, now.library, now.error, now.gpus) == (before.driver, before.library, before.error, before.gpus)


async def test_links_and_fabric_are_read_on_every_driver_and_with_an_old_binding(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text(OLD_BINDING)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    gpus = (await sampled(unusual(tmp_path), monkeypatch)).gpus
    fabrics = [(gpu.fabric_state, gpu.fabric_health, gpu.fabric_summary) for gpu in gpus[:3]]
    assert fabrics == [(3, 0xAA, 1), (3, 0xA9, 0), (2, 0, 0)]
    assert (gpus[0].nvlink_errors, gpus[0].numa, gpus[1].numa) == (5, True, False)
    assert [gpu.utilization for gpu in gpus[:2]] == [0, 87]
    assert [part.uuid for part in gpus[3].mig_instances] == ["MIG-a", "MIG-b"]


async def test_the_report_shows_raw_results_and_replays(tmp_path, monkeypatch):
    line = "NVRM: Xid (PCI:0000:15:00): 79, GPU has fallen off the bus."
    (tmp_path / "log").write_text(f"usb 1-1: a private device\n{line}\n", "utf-16")
    arguments = [
        "--nvml-library",
        str(library()),
        "--kernel-log",
        str(tmp_path / "log"),
        "--report",
        str(tmp_path / "r"),
    ]
    process = doctor(*arguments, **unusual(tmp_path).env)
    rows = [row.split() for row in process.stdout.splitlines()]
    assert (
        process.returncode == 1 and ["power", "2", "NO_PERMISSION"] in rows and ["fabric_health", "1", "0xa9"] in rows
    )
    report = json.loads((tmp_path / "r").read_text())
    assert report["raw"]["kernel_log"] == [line]
    assert {check["answer"] for check in report["checks"] if check["gpu"] == "00000000:10:00"} == {"ok"}
    await replays(report, tmp_path, monkeypatch)
