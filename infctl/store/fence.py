"""The transaction that fences a launch without its daemon, shared by `infctl bump` and the controller (R1)."""

from dataclasses import dataclass

from msgspec.structs import replace

from infctl.domain.causes import Cause
from infctl.ports.store import Compare, Op, Put
from infctl.store.codec import encode
from infctl.store.fault_notice import launch_end_ops, withdrawal_ops
from infctl.store.keys import Keys
from infctl.store.records.cluster import FaultNotice, Generation, GroupSpec, LaunchRecord
from infctl.store.stamp import fault_id, now_ms, now_text

BY_INFCTL = "@infctl"  # the owner of a generation, or executor of an intent, that is no node
NOTICE_TTL = 600.0


@dataclass(frozen=True, slots=True)
class FenceTarget:
    """A group's registered launch, and the revisions on which fencing it is conditional."""

    group: str
    spec: GroupSpec
    generation: Generation
    launch: LaunchRecord
    generation_at: int
    launch_at: int


def fence(
    keys: Keys, target: FenceTarget, *, by: str, cause: Cause, evidence: str, notice_lease: int, at: str = ""
) -> tuple[list[Compare], list[Op]]:
    """Return the transaction that raises the generation and, given a `notice_lease`, also ends the launch."""
    group = target.group
    before = target.generation
    at = at or now_text()
    raised = replace(before, generation=before.generation + 1, owner=BY_INFCTL, at=at, fenced=not notice_lease)
    ops: list[Op] = [Put(keys.group_generation(group), encode(raised))]
    if notice_lease:
        notice = FaultNotice(
            fault_id=fault_id(), group=group, launch=before.launch, generation=before.generation, reason=str(cause),
            evidence=evidence, by=by, at=at, at_ms=now_ms(),
        )  # fmt: skip
        ops += [*withdrawal_ops(keys, group), *launch_end_ops(keys, notice, target.launch, notice_lease)]
    compares = [
        Compare.unchanged(keys.group_generation(group), target.generation_at),
        Compare.unchanged(keys.group_launch(group, before.launch), target.launch_at),
        Compare.absent(keys.fault(group, before.launch)),
    ]
    return compares, ops
