"""GPU checks before a launch starts. The checks run as processes and return scripted results."""

import dataclasses
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from infctl.domain.gpu.start_check import StartRules
from infctl.store.records.cluster import GroupSpec, Host
from infctl_daemon.node.gpu.assignments import GpuAssignment
from tests.support.clients.stream_client import body, watch
from tests.support.clusters.cluster import running
from tests.support.clusters.noded import until
from tests.support.gpu.fake_gpu_checks import Checker, uuid
from tests.support.gpu.gpu_watch import Watched, watched
from tests.support.gpu.gpus import FakeGpus

pytestmark = [pytest.mark.faults, pytest.mark.timeout(240)]


def spec(checker: Checker | None, *gpus: str) -> GroupSpec:
    return GroupSpec(
        name="g", pool="p", node="n1", hosts=[Host(node="n1", gpus=list(gpus))], model_path="/m", max_running=1,
        max_queued=1, tp=len(gpus), python=str(checker.path) if checker else "",
    )  # fmt: skip


@pytest.fixture
def checker(tmp_path: Path) -> Checker:
    return Checker(tmp_path / "env")


@pytest.fixture
async def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Watched]:
    monkeypatch.setenv("INFCTL_NVML_STUB", str(tmp_path / "nvml-scenario"))
    async with watched(tmp_path) as started:
        yield started


async def wait_allowed(node: Watched, group: GroupSpec, seconds: float = 15.0) -> None:
    async def look() -> bool:
        return await node.watch.refuse(group) == ""

    await until(look, seconds, "it may be started")


async def wait_refused(node: Watched, group: GroupSpec, word: str, seconds: float = 15.0) -> str:
    async def look() -> str:
        reason = await node.watch.refuse(group)
        return reason if word in reason else ""

    return await until(look, seconds, f"it waits for {word}")


async def test_gpus_are_checked_once_before_first_start(node: Watched, checker: Checker) -> None:
    group = spec(checker, "0", "1")
    assert "check of GPU" in await node.watch.refuse(group)
    await wait_allowed(node, group)
    assert sorted(checker.calls[:2]) == [f"gemm.py {uuid(0)}", f"gemm.py {uuid(1)}"]
    assert checker.calls[2:] == [f"allreduce.py {uuid(0)},{uuid(1)}"]
    assert await node.watch.refuse(group) == "" and len(checker.calls) == 3


async def test_a_wrong_product_holds_its_gpu_and_no_other(node: Watched, checker: Checker) -> None:
    checker.bad(1)
    reason = await wait_refused(node, spec(checker, "0", "1"), "canary is open")
    assert "GPU 1" in reason and "1 of 4 elements are wrong" in reason and "node/n1" in reason
    held = {index: view.held for index in (0, 1) if (view := node.view(index)) is not None}
    assert held == {0: False, 1: True}
    await wait_allowed(node, spec(checker, "0"))
    assert not any("allreduce" in call for call in checker.calls), "what is bad alone is not tried with others"


async def test_failed_allreduce_holds_all_gpus(node: Watched, checker: Checker) -> None:
    checker.bad(0, 1, why="rank 1 has another sum")
    reason = await wait_refused(node, spec(checker, "0", "1"), "canary is open")
    assert "rank 1 has another sum" in reason
    assert all((view := node.view(index)) is not None and view.held for index in (0, 1))


async def test_missing_torch_blocks_no_start(node: Watched, checker: Checker) -> None:
    checker.no_torch()
    await wait_allowed(node, spec(checker, "0"))
    await wait_allowed(node, spec(checker, "2"))
    assert [call.split()[1] for call in checker.calls] == [uuid(0), uuid(2)]
    assert not node.watch.state.open


async def test_check_gets_group_environment(node: Watched, checker: Checker) -> None:
    checker.needs("LD_LIBRARY_PATH=/compat", "RuntimeError: The NVIDIA driver on your system is too old")
    group = spec(checker, "0")
    await wait_allowed(node, group)
    assert not node.watch.state.open and not node.watch.canaries.passed
    assert "too old" in node.events_of("gpu.canary-skipped")[0][0]
    await wait_allowed(node, replace(group, env={"LD_LIBRARY_PATH": "/compat"}))
    assert list(node.watch.canaries.passed.values()) == [2] and len(checker.calls) == 2


async def test_allreduce_crash_is_fault_only_after_incident(node: Watched, checker: Checker) -> None:
    checker.crash(0, 1)
    group = spec(checker, "0", "1")
    await wait_allowed(node, group)
    assert not node.watch.state.open and node.events_of("gpu.canary-skipped")
    node.watch.state = dataclasses.replace(node.watch.state, needs_canary={node.view(0).pci: 3})
    assert "gpu.canary: off" in await wait_refused(node, group, "canary is open")


async def test_gates_and_checks_follow_the_devices_that_the_engine_will_use(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, checker: Checker
) -> None:
    monkeypatch.setenv("INFCTL_NVML_STUB", str(tmp_path / "nvml-scenario"))
    async with watched(tmp_path, rules=StartRules(visible="3")) as node:
        node.gpus.nvml.instance(2, "MIG-a", owner=f"4242 {9 << 30}", used=9 << 30)
        node.gpus.nvml.instance(2, "MIG-b")
        node.gpus.nvml.gpu(1, owner=f"4243 {70 << 30}")
        await wait_refused(node, spec(None, "1"), "4243")
        await wait_allowed(node, replace(spec(checker), tp=1))
        await wait_allowed(node, spec(checker, "MIG-b"))
        assert "4242" in await node.watch.refuse(spec(checker, "MIG-a"))
        assert checker.calls == [f"gemm.py {uuid(3)}", "gemm.py MIG-b"]
        assert [gpu.default_rank for gpu in node.watch.records()[0]] == [-1, -1, -1, 0]
        assert await node.watch.refuse(replace(spec(checker, "1"), engine_args=["--device", "xpu"])) == ""


async def test_after_an_incident_a_gpu_is_checked_anew(node: Watched, checker: Checker) -> None:
    group = spec(checker, "0")
    await wait_allowed(node, group)
    before = len(checker.calls)
    node.gpus.nvml.gpu(0, action=1)
    node.gpus.kernel.xid(0, 95, "Uncontained: FBHUB. RST: Yes, D-RST: No")
    finding = await node.is_open(0, "xid-95")
    assert "GPU 0" in await node.watch.refuse(group) and len(checker.calls) == before
    node.gpus.nvml.gpu(0, action=0)
    assert node.watch.clear(node.view(0).pci, finding, "ann", "it was reset") == ""  # type: ignore[union-attr]
    await wait_allowed(node, group)
    assert len(checker.calls) > before
    view = node.view(0)
    assert view is not None and not view.held


async def test_nothing_is_started_on_a_gpu_that_is_being_checked(node: Watched, checker: Checker) -> None:
    checker.hold()
    await wait_refused(node, spec(checker, "0", "1"), "waiting for a check")
    assert "waiting for a check of GPU 1" in await node.watch.refuse(spec(None, "1")), "also of a group without a check"
    assert await node.watch.refuse(spec(None, "2")) == ""
    checker.go()
    await wait_allowed(node, spec(None, "1"))


async def test_no_check_is_made_beside_a_worker(node: Watched, checker: Checker) -> None:
    view = node.view(0)
    assert view is not None
    node.used = (GpuAssignment(view.pci, "h", "h-1", 0, 7),)
    assert await node.watch.refuse(spec(checker, "0")) == ""
    assert checker.calls == []


async def test_clear_waives_pending_check(node: Watched) -> None:
    view = node.view(0)
    assert view is not None
    node.gpus.nvml.gpu(0, action=1)
    node.gpus.kernel.xid(0, 95, "Uncontained: FBHUB. RST: Yes, D-RST: No")
    await node.is_open(0, "xid-95")
    node.gpus.nvml.gpu(0, action=0)
    assert node.watch.clear(view.pci, "", "ann", "it was reset") == ""
    owes = node.view(0)
    assert owes is not None and owes.held and owes.check_due
    assert node.watch.clear(view.pci, "", "ann", "it is good") == ""
    free = node.view(0)
    assert free is not None and not free.held
    assert "no open finding" in node.watch.clear(view.pci, "", "ann", "again")


async def test_daemon_reports_failed_prestart_check(tmp_path: Path, checker: Checker) -> None:
    gpus = FakeGpus(tmp_path)
    config = gpus.write(tmp_path / "node.yaml")
    checker.bad(1)
    try:
        async with running(
            tmp_path / "cluster", [], daemon=["--config", str(config)], daemon_env=gpus.nvml.env
        ) as cluster:
            both = {"a": [0, 1], "b": [2, 3]}
            await cluster.apply_groups(("a", "b"), tp=2, sim=(), gpus=both, python=str(checker.path))
            await cluster.ready("b")

            async def reports_canary() -> bool:
                message = (await cluster.status("a")).message
                return "GPU 1" in message and "canary is open" in message

            await until(reports_canary, 15, "the group says why it is not started")
            assert await cluster.endpoint("a") is None
            served = await watch(cluster.url, body(tokens=5), group="b")
            assert served.error is None and f"allreduce.py {uuid(2)},{uuid(3)}" in checker.calls
            checker.good()
            name = uuid(1).lower()
            code, out, err = await cluster.cli("gpu", "clear", name, "--reason", "the card was changed")
            assert code == 0, out + err
            await cluster.ready("a")
            assert checker.calls[-1] == f"allreduce.py {uuid(0)},{uuid(1)}"
    finally:
        gpus.close()
