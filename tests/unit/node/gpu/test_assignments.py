"""Mapping ranks to GPUs: from the spec, from NVML's process list, or by default order."""

from types import SimpleNamespace
from typing import Any

from infctl.domain.gpu.sample import GpuSample, NodeSample, Owner
from infctl.store.records.cluster import GroupSpec, Host
from infctl_daemon.node.gpu.assignments import GpuAssignment, GpuAssignments, pcis_of
from infctl_daemon.node.groups.local_view import LocalLaunch
from infctl_daemon.node.launch.state import Launch

PCIS = tuple(f"00000000:{0x10 + index:02x}:00" for index in range(4))
SAMPLE = NodeSample(0.0, gpus=tuple(GpuSample(i, pci, f"GPU-Ab{i}") for i, pci in enumerate(PCIS)))


def sample_with_owners(**pids: int) -> NodeSample:
    """`gpu2=7`: process 7 has memory on GPU 2."""
    gpus = [GpuSample(i, pci, owners=_owners(pids.get(f"gpu{i}"))) for i, pci in enumerate(PCIS)]
    return NodeSample(0.0, gpus=tuple(gpus))


def _owners(pid: int | None) -> tuple[Owner, ...]:
    return () if pid is None else (Owner(pid, 1 << 30),)


def process(pid: int, title: str, parent: str = "sim::main") -> Any:
    return SimpleNamespace(ident=SimpleNamespace(pid=pid), title=title, parent=parent)


def local_launch(
    *processes: Any, gpus: list[str] | None = None, tp: int = 2, node_rank: int = 0, gone: bool = False
) -> LocalLaunch:
    hosts = [Host(node=node, gpus=gpus or []) for node in ("a", "b")[: node_rank + 1]]
    spec = GroupSpec(
        name="g", pool="p", node="a", hosts=hosts, model_path="/m", max_running=1, max_queued=1, tp=tp,
    )  # fmt: skip
    tree: Any = SimpleNamespace(living=list(processes)) if processes else None
    launch = Launch("g-1", spec, SimpleNamespace(), 1, node_rank=node_rank, tree=tree)  # type: ignore[arg-type]
    return LocalLaunch("g", "g-1", "ready", "", True, gone, running=launch)


def assign(launches: list[LocalLaunch], sample: NodeSample | None) -> tuple[GpuAssignment, ...]:
    return GpuAssignments().of(launches, sample)


def test_gpu_by_index_uuid_or_address() -> None:
    assert pcis_of(["2", "gpu-aB0", "0000:13:00.0"], SAMPLE) == (PCIS[2], PCIS[0], PCIS[3])


def test_unknown_name_has_no_address() -> None:
    assert pcis_of(["9", "GPU-none", "0000:99:00.0", ""], SAMPLE) == ("", "", "", "")
    assert pcis_of(["0"], None) == ("",)


def test_named_gpus_override_nvml() -> None:
    main = process(1, "sim::main", "")
    second_rank = process(3, "sim::scheduler_TP1")
    uses = assign(
        [local_launch(main, process(2, "sim::scheduler_TP0"), second_rank, gpus=["3", "1"])], sample_with_owners(gpu0=2)
    )
    assert [(use.pci, use.rank, use.pid) for use in uses] == [(PCIS[3], 0, 2), (PCIS[1], 1, 3)]


def test_missing_gpu_does_not_shift_ranks() -> None:
    ranks = [process(2, "sim::scheduler_TP0"), process(3, "sim::scheduler_TP1")]
    uses = assign([local_launch(*ranks, gpus=["9", "1"])], SAMPLE)
    assert [(use.pci, use.rank, use.pid) for use in uses] == [(PCIS[1], 1, 3)]


def test_ranks_sort_numerically() -> None:
    ranks = [process(100 + n, f"sim::scheduler_TP{n}") for n in (10, 2, 1, 0)]
    names = [str(index) for index in (0, 1, 2, 3)]
    assert [use.pid for use in assign([local_launch(*ranks, gpus=names)], SAMPLE)] == [100, 101, 102, 110]


def test_unnamed_gpus_come_from_nvml() -> None:
    ranks = [process(2, "sim::scheduler_TP0"), process(3, "sim::scheduler_TP1")]
    assert [use.pci for use in assign([local_launch(*ranks)], sample_with_owners(gpu1=2, gpu3=3, gpu0=99))] == [
        PCIS[1],
        PCIS[3],
    ]


def test_default_is_first_gpus() -> None:
    ranks = [process(2, "sim::scheduler_TP0"), process(3, "sim::scheduler_TP1")]
    assert [use.pci for use in assign([local_launch(*ranks)], sample_with_owners())] == [PCIS[0], PCIS[1]]
    assert [(use.pci, use.pid) for use in assign([local_launch()], SAMPLE)] == [(PCIS[0], 0), (PCIS[1], 0)]


def test_no_assignments_without_sample() -> None:
    assert assign([local_launch(process(2, "sim::scheduler_TP0"))], None) == ()


def test_a_launch_that_is_gone_uses_nothing() -> None:
    assert assign([local_launch(gpus=["0"], gone=True), LocalLaunch("h", "", "idle", "", False, True)], SAMPLE) == ()


def test_member_uses_local_gpus() -> None:
    (use,) = assign([local_launch(gpus=["2"], node_rank=1)], SAMPLE)
    assert (use.pci, use.is_owner) == (PCIS[2], False)


def test_lost_gpu_does_not_shift_assignments() -> None:
    """The driver counts anew without it: what was GPU 2 is GPU 1."""
    assignments = GpuAssignments()
    launch = [local_launch(gpus=["1", "2"])]
    assert [use.pci for use in assignments.of(launch, SAMPLE)] == [PCIS[1], PCIS[2]]
    after_loss = NodeSample(1.0, gpus=tuple(GpuSample(i, pci) for i, pci in enumerate((PCIS[0], *PCIS[2:]))))
    assert [use.pci for use in assignments.of(launch, after_loss)] == [PCIS[1], PCIS[2]]
    assert [use.pci for use in assignments.of(launch, None)] == [PCIS[1], PCIS[2]]


def test_missing_gpu_is_resolved_later() -> None:
    assignments = GpuAssignments()
    launch = [local_launch(gpus=["0", "3"])]
    partial = NodeSample(1.0, gpus=SAMPLE.gpus[:2])
    assert [use.pci for use in assignments.of(launch, partial)] == [PCIS[0]]
    assert [use.pci for use in assignments.of(launch, SAMPLE)] == [PCIS[0], PCIS[3]]


def test_next_launch_resolves_names_again() -> None:
    assignments = GpuAssignments()
    assignments.of([local_launch(gpus=["1"])], SAMPLE)
    assignments.of([], SAMPLE)
    after_loss = NodeSample(1.0, gpus=(GpuSample(1, PCIS[2]),))
    assert [use.pci for use in assignments.of([local_launch(gpus=["1"])], after_loss)] == [PCIS[2]]
