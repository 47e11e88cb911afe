"""Mapping ranks to GPUs: from the spec, from NVML's process list, or by default order."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from infctl.domain.gpu.sample import GpuSample, NodeSample, Owner
from infctl.store.records import GroupSpec, Host
from infctl_daemon.node.gpu.assignments import GpuAssignment, GpuAssignments, pcis_of
from infctl_daemon.node.groups.local_view import LocalLaunch
from infctl_daemon.node.launch.state import Launch

PCIS = tuple(f"00000000:{0x10 + index:02x}:00" for index in range(4))
SAMPLE = NodeSample(0.0, gpus=tuple(GpuSample(i, pci, f"GPU-Ab{i}") for i, pci in enumerate(PCIS)))


def owned(**pids: int) -> NodeSample:
    """`gpu2=7`: process 7 has memory on GPU 2."""
    gpus = [GpuSample(i, pci, owners=_owners(pids.get(f"gpu{i}"))) for i, pci in enumerate(PCIS)]
    return NodeSample(0.0, gpus=tuple(gpus))


def _owners(pid: int | None) -> tuple[Owner, ...]:
    return () if pid is None else (Owner(pid, 1 << 30),)


def process(pid: int, title: str, parent: str = "sim::main") -> Any:
    return SimpleNamespace(ident=SimpleNamespace(pid=pid), title=title, parent=parent)


def here(
    *processes: Any, gpus: list[str] | None = None, tp: int = 2, node_rank: int = 0, gone: bool = False
) -> LocalLaunch:
    hosts = [Host(node=node, gpus=gpus or []) for node in ("a", "b")[: node_rank + 1]]
    spec = GroupSpec(
        name="g", pool="p", node="a", hosts=hosts, model_path="/m", max_running=1, max_queued=1, tp=tp,
    )  # fmt: skip
    tree: Any = SimpleNamespace(living=list(processes)) if processes else None
    launch = Launch("g-1", spec, SimpleNamespace(), 1, node_rank=node_rank, tree=tree)  # type: ignore[arg-type]
    return LocalLaunch("g", "g-1", "ready", "", True, gone, running=launch)


def uses(them: list[LocalLaunch], sample: NodeSample | None) -> tuple[GpuAssignment, ...]:
    return GpuAssignments().of(them, sample)


def test_a_gpu_is_named_by_index_by_uuid_in_any_case_or_by_address() -> None:
    assert pcis_of(["2", "gpu-aB0", "0000:13:00.0"], SAMPLE) == (PCIS[2], PCIS[0], PCIS[3])


def test_a_name_that_fits_nothing_has_no_address() -> None:
    assert pcis_of(["9", "GPU-none", "0000:99:00.0", ""], SAMPLE) == ("", "", "", "")
    assert pcis_of(["0"], None) == ("",)


def test_named_gpus_belong_to_their_ranks_whatever_the_driver_says() -> None:
    main = process(1, "sim::main", "")
    two = process(3, "sim::scheduler_TP1")
    found = uses([here(main, process(2, "sim::scheduler_TP0"), two, gpus=["3", "1"])], owned(gpu0=2))
    assert [(use.pci, use.rank, use.pid) for use in found] == [(PCIS[3], 0, 2), (PCIS[1], 1, 3)]


def test_a_named_gpu_that_is_not_there_takes_no_other_ranks_process() -> None:
    ranks = [process(2, "sim::scheduler_TP0"), process(3, "sim::scheduler_TP1")]
    found = uses([here(*ranks, gpus=["9", "1"])], SAMPLE)
    assert [(use.pci, use.rank, use.pid) for use in found] == [(PCIS[1], 1, 3)]


def test_ranks_are_in_the_order_of_their_numbers_not_of_their_letters() -> None:
    ranks = [process(100 + n, f"sim::scheduler_TP{n}") for n in (10, 2, 1, 0)]
    names = [str(index) for index in (0, 1, 2, 3)]
    assert [use.pid for use in uses([here(*ranks, gpus=names)], SAMPLE)] == [100, 101, 102, 110]


def test_where_none_are_named_the_drivers_word_on_their_processes_counts() -> None:
    ranks = [process(2, "sim::scheduler_TP0"), process(3, "sim::scheduler_TP1")]
    assert [use.pci for use in uses([here(*ranks)], owned(gpu1=2, gpu3=3, gpu0=99))] == [PCIS[1], PCIS[3]]


def test_where_nobody_says_it_is_the_first_gpus_one_for_each_rank() -> None:
    ranks = [process(2, "sim::scheduler_TP0"), process(3, "sim::scheduler_TP1")]
    assert [use.pci for use in uses([here(*ranks)], owned())] == [PCIS[0], PCIS[1]]
    assert [(use.pci, use.pid) for use in uses([here()], SAMPLE)] == [(PCIS[0], 0), (PCIS[1], 0)]


def test_without_a_look_at_the_gpus_nothing_is_known() -> None:
    assert uses([here(process(2, "sim::scheduler_TP0"))], None) == ()


def test_a_launch_that_is_gone_uses_nothing() -> None:
    assert uses([here(gpus=["0"], gone=True), LocalLaunch("h", "", "idle", "", False, True)], SAMPLE) == ()


def test_a_part_of_another_hosts_launch_uses_the_gpus_of_its_own_host() -> None:
    (use,) = uses([here(gpus=["2"], node_rank=1)], SAMPLE)
    assert (use.pci, use.ours) == (PCIS[2], False)


def test_a_gpu_that_is_lost_moves_no_launch_to_another_one() -> None:
    """The driver counts anew without it: what was GPU 2 is GPU 1."""
    kept = GpuAssignments()
    launch = [here(gpus=["1", "2"])]
    assert [use.pci for use in kept.of(launch, SAMPLE)] == [PCIS[1], PCIS[2]]
    left = NodeSample(1.0, gpus=tuple(GpuSample(i, pci) for i, pci in enumerate((PCIS[0], *PCIS[2:]))))
    assert [use.pci for use in kept.of(launch, left)] == [PCIS[1], PCIS[2]]
    assert [use.pci for use in kept.of(launch, None)] == [PCIS[1], PCIS[2]]


def test_what_was_not_all_there_is_looked_for_again() -> None:
    kept = GpuAssignments()
    launch = [here(gpus=["0", "3"])]
    few = NodeSample(1.0, gpus=SAMPLE.gpus[:2])
    assert [use.pci for use in kept.of(launch, few)] == [PCIS[0]]
    assert [use.pci for use in kept.of(launch, SAMPLE)] == [PCIS[0], PCIS[3]]


def test_another_launch_of_the_group_is_looked_for_anew() -> None:
    kept = GpuAssignments()
    kept.of([here(gpus=["1"])], SAMPLE)
    kept.of([], SAMPLE)
    left = NodeSample(1.0, gpus=(GpuSample(1, PCIS[2]),))
    assert [use.pci for use in kept.of([here(gpus=["1"])], left)] == [PCIS[2]]
