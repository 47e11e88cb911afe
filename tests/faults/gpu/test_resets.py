"""Automatic GPU resets under the reset policy, with fake GPUs and a fake `nvidia-smi`."""

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from infctl.store.records.cluster import GroupSpec, Host
from infctl_daemon.gpu import reset
from infctl_daemon.node.gpu.assignments import GpuAssignment
from tests.support.clusters.noded import until
from tests.support.gpu.gpu_watch import Watched, watched
from tests.support.gpu.nvml import library

pytestmark = [pytest.mark.faults, pytest.mark.timeout(240)]

UUID = "GPU-00000000-0000-0000-0000-000000000000"
SPEC = GroupSpec(
    name="g", pool="p", node="n1", hosts=[Host(node="n1", gpus=["0"])], model_path="/m", max_running=1, max_queued=1
)


class Tool:
    """`nvidia-smi`: notes its arguments and who has the driver's library open then, and does what it is told to."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._script("exit 0")

    def _script(self, end: str) -> None:
        """`end`: what a reset does. In persistence mode the driver refuses it."""
        calls = self.folder / "calls"
        open_ = self.folder / "open"
        free = self.folder / "persistence-is-off"
        lines = [
            "#!/bin/sh",
            f'echo "$*" >> {calls}',
            f'[ "$1 $2" = "-pm 0" ] && exec touch {free}',
            f'[ "$1 $2" = "-pm 1" ] && exec rm {free}',
            f"[ -e {free} ] || {{ echo 'GPU 0: In use by another client'; exit 255; }}",
            f"grep -ls {library()} /proc/[0-9]*/maps >> {open_}",
            end,
        ]
        path = self.folder / "nvidia-smi"
        path.write_text("\n".join([*lines, ""]))
        path.chmod(0o755)

    def heals(self, scenario: Path, gpu: int) -> None:
        """Resets the GPU: the driver is content with it then."""
        clean = f"sed -i -e '/^gpu {gpu} action /d' {scenario}"
        self._script(f"{clean}; exit 0")

    def fails(self) -> None:
        self._script('echo "GPU could not be reset: it is in use" >&2; exit 3')

    @property
    def all_calls(self) -> list[str]:
        file = self.folder / "calls"
        return file.read_text().splitlines() if file.exists() else []

    @property
    def calls(self) -> list[str]:
        """Those that reset."""
        return [call for call in self.all_calls if not call.startswith("-pm")]

    @property
    def open_then(self) -> str:
        """Processes that had the library open while it ran."""
        file = self.folder / "open"
        return file.read_text() if file.exists() else ""


@pytest.fixture
def tool(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Tool:
    folder = tmp_path / "bin"
    folder.mkdir()
    monkeypatch.setenv("PATH", f"{folder}:/usr/bin:/bin")
    monkeypatch.setenv("INFCTL_NVML_STUB", str(tmp_path / "nvml-scenario"))
    monkeypatch.setattr(reset, "is_virtual", lambda: False)
    return Tool(folder)


@pytest.fixture
async def node(tmp_path: Path, tool: Tool) -> AsyncIterator[Watched]:
    async with watched(tmp_path, canaries=False) as started:
        yield started


async def uncontained(node: Watched) -> str:
    """GPU 0 needs a reset: the finding."""
    node.gpus.nvml.gpu(0, action=1)
    node.gpus.kernel.xid(0, 95, "Uncontained: FBHUB. RST: Yes, D-RST: No")
    return await node.is_open(0, "xid-95")


async def test_a_free_gpu_is_reset_once_by_its_uuid_and_is_given_back(node: Watched, tool: Tool) -> None:
    tool.heals(node.gpus.nvml.path, 0)
    node.allow_resets()
    node.cluster.specs["g"] = (SPEC, 1)
    finding = await uncontained(node)
    await node.closed(finding)
    assert tool.all_calls == [f"-pm 0 -i {UUID}", f"--gpu-reset -i {UUID}", f"-pm 1 -i {UUID}"]
    assert tool.open_then == "", "nobody watches a GPU that is being reset"
    ((reset_message, fault),) = node.events_of("gpu.reset")
    assert UUID in reset_message and fault == finding
    assert any("the GPU was reset" in message for message, _ in node.events_of("gpu.finding-closed"))

    async def taken() -> bool:
        view = node.view(0)
        return view is not None and not view.findings and view.check_due and node.watch.sample_age < 2

    await until(taken, 15, "nothing is held against it but the check that it owes")
    assert len(tool.calls) == 1


async def test_a_reset_waits_until_nobody_is_on_the_gpu(node: Watched, tool: Tool) -> None:
    tool.heals(node.gpus.nvml.path, 0)
    node.allow_resets()
    view = node.view(0)
    assert view is not None
    node.used = (GpuAssignment(view.pci, "g", "g-1", 0, 7),)
    finding = await uncontained(node)
    await node.wait_for_samples()
    assert tool.calls == []
    node.used = ()
    await node.closed(finding)
    assert len(tool.calls) == 1


async def test_failed_reset_is_recorded_and_not_retried(node: Watched, tool: Tool, tmp_path: Path) -> None:
    tool.fails()
    node.allow_resets(per_day=5)
    finding = await uncontained(node)

    async def has_failed() -> bool:
        return bool(node.events_of("gpu.reset-failed"))

    await until(has_failed, 15, "it is said")
    ((why, fault),) = node.events_of("gpu.reset-failed")
    assert "exited with 3" in why and "it is in use" in why and "reboot the node" in why and fault == finding
    await node.wait_for_samples()
    view = node.view(0)
    assert len(tool.calls) == 1 and view is not None and view.held
    resets_file = tmp_path / "gpu" / "resets.json"

    async def written() -> bool:
        return json.loads(resets_file.read_text())["failed"] == [finding]

    await until(written, 15, "it is on disk")


async def test_no_reset_without_policy(node: Watched, tool: Tool) -> None:
    finding = await uncontained(node)
    await node.wait_for_samples()
    assert tool.calls == [] and finding in node.watch.state.open


async def test_daily_reset_limit(node: Watched, tool: Tool) -> None:
    tool.heals(node.gpus.nvml.path, 0)
    node.allow_resets(per_day=1)
    await node.closed(await uncontained(node))
    node.gpus.nvml.gpu(0, action=0)
    await node.wait_for_samples(2)
    again = await uncontained(node)
    await node.wait_for_samples()
    assert len(tool.calls) == 1 and again in node.watch.state.open


async def test_no_reset_with_unknown_processes(node: Watched, tool: Tool) -> None:
    node.allow_resets()
    node.gpus.nvml.gpu(0, ret=16)
    await node.is_open(0, "reset-required")
    await node.wait_for_samples()
    assert tool.calls == []


async def test_on_a_virtual_machine_nothing_is_reset(
    tmp_path: Path, tool: Tool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reset, "is_virtual", lambda: True)
    async with watched(tmp_path, canaries=False) as node:
        node.allow_resets()
        await uncontained(node)
        await node.wait_for_samples()
        assert tool.calls == []


async def test_no_reset_unless_recorded_first(node: Watched, tool: Tool, tmp_path: Path) -> None:
    node.allow_resets()
    await node.wait_for_samples(1)
    (tmp_path / "gpu" / "resets.json").mkdir()
    finding = await uncontained(node)
    await node.wait_for_samples()
    assert tool.calls == [] and finding in node.watch.state.open
    (tmp_path / "gpu" / "resets.json").rmdir()
    tool.heals(node.gpus.nvml.path, 0)
    await node.closed(finding)
    assert len(tool.calls) == 1


async def test_a_stop_of_the_daemon_lets_a_reset_end(tmp_path: Path, tool: Tool) -> None:
    done = tmp_path / "done"
    tool._script(f"sleep 2; touch {done}; exit 0")
    async with watched(tmp_path, canaries=False) as node:
        node.allow_resets()
        await uncontained(node)

        async def begun() -> bool:
            return bool(tool.calls)

        await until(begun, 10, "the reset has begun")
        await asyncio.sleep(0.1)
    assert done.exists()
