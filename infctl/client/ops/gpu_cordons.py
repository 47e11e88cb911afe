"""Cordons, drains and undrains single GPUs. Their targets have the form gpu/NODE/PCI.

Invariants: the cordon is written before the GPU's groups are listed, so the controller adds none that a drain misses;
the groups' owners drain them, as for a node; a group is drained for only one target of a command.
"""

from collections.abc import Sequence
from typing import Any

from msgspec.structs import replace

from infctl.client.connect import actor
from infctl.client.ops.drain_plan import groups_of
from infctl.client.ops.intents import CordonResult, WrittenIntent, write_cordon, write_intent
from infctl.client.state.read import read_prefixes
from infctl.domain.operations.intents import IntentKind
from infctl.ports.store import Store
from infctl.store.keys import Keys
from infctl.store.records.cluster import NodeSpec
from infctl.store.records.gpus import GpuCordon
from infctl.view.state.gpus import find_gpu
from infctl.view.state.intents import open_intents
from infctl.view.state.snapshot import Snapshot


def is_gpu(target: str) -> bool:
    return target.startswith("gpu/")


async def set_gpu_cordon(
    store: Store, keys: Keys, target: str, *, cordoned: bool, drained: bool = False, reason: str
) -> CordonResult:
    """Cordon or uncordon a GPU. Raises NotFound, BadRecord, Conflict or StoreError."""
    snapshot = await read_prefixes(store, keys, ("nodes", "groups"))
    gpu = find_gpu(snapshot, target)
    record = gpu.record
    cordon = GpuCordon(
        pci=record.pci,
        index=record.index,
        uuid=record.uuid,
        default_rank=record.default_rank,
        drained=drained,
        actor=actor(),
        reason=reason,
    )

    def change(spec: NodeSpec) -> NodeSpec:
        stored = spec.find_cordon(record.pci)
        if cordoned and stored and (stored.drained or not drained):
            return spec
        others = [other for other in spec.gpu_cordons if other is not stored]
        return replace(spec, gpu_cordons=[*others, cordon] if cordoned else others)

    before = await write_cordon(store, keys, gpu.node, target, change, cordoned=cordoned, reason=reason)
    return CordonResult((before.find_cordon(record.pci) is not None) != cordoned, bool(_list_held(snapshot, target)))


async def prepare_gpu_drains(
    store: Store, keys: Keys, targets: Sequence[str], reason: str
) -> dict[str, dict[str, Any]]:
    """Cordon the GPUs among `targets`, and return the parameters of a drain for each that has groups to stop."""
    gpu_targets = list(filter(is_gpu, targets))
    if not gpu_targets:
        return {}
    for target in gpu_targets:
        await set_gpu_cordon(store, keys, target, cordoned=True, drained=True, reason=reason)
    snapshot = await read_prefixes(store, keys, ("nodes", "groups"))
    covered = {group for target in targets if not is_gpu(target) for group in groups_of(snapshot, target)}
    parameters = {}
    for target in gpu_targets:
        if specs := [snapshot.groups[group] for group in groups_of(snapshot, target) if group not in covered]:
            parameters[target] = {
                "groups": {spec.name: spec.created_at for spec in specs},
                "owners": sorted({spec.node for spec in specs}),
            }
            covered.update(spec.name for spec in specs)
    return parameters


async def undrain_gpu(store: Store, keys: Keys, target: str, reason: str) -> WrittenIntent | str:
    """Uncordon the GPU. Return the intent that starts its groups again, or the outcome if none is needed."""
    result = await set_gpu_cordon(store, keys, target, cordoned=False, reason=reason)
    snapshot = await read_prefixes(store, keys, ("groups", "intents"))
    owners = {snapshot.groups[group].node for group in _list_held(snapshot, target)}
    for intent, _ in open_intents(snapshot, target):
        if intent.kind == IntentKind.DRAIN:
            owners.update(intent.executors)
    if not owners:
        return "undrained" if result.changed else "is not drained"
    parameters = {"owners": sorted(owners)}
    return await write_intent(store, keys, IntentKind.UNDRAIN, target, reason=reason, parameters=parameters)


def _list_held(snapshot: Snapshot, target: str) -> list[str]:
    return [group for group, hold in snapshot.holds.items() if hold.by == target and group in snapshot.groups]
