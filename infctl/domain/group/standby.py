"""Decides whether a group can have a standby launch, and when one is still of use."""

from infctl.domain.causes import Cause
from infctl.domain.group.restart import Failures, GiveUp, verdict
from infctl.domain.group.state import Group, Phase

RESTART_GAP_SECONDS = 10.0  # a restart leaves the group idle until its hold is removed
REPLAY_SECONDS = 5.0
STORE_WAIT_SECONDS = 5.0  # outlasts an election in etcd, and is short beside a load


def find_conflict(*, hosts: int, dp: int, port: int) -> str:
    """Return why a group with these settings cannot have a standby, or ""."""
    if hosts > 1:
        return "a standby needs a group on one host"
    if dp > 1:
        return "a standby needs dataParallel: 1, because SGLang has one launch gate for all replicas"
    if port:
        return "a standby needs a port of its own, so the group's port cannot be fixed"
    return ""


def may_start(group: Group, seconds_in_phase: float) -> bool:
    """After a relaunch, the interrupted streams get the CPU before the next standby's imports do."""
    return group.phase is Phase.READY and (group.generation <= 1 or seconds_in_phase >= REPLAY_SECONDS)


def awaits_store(group: Group, seconds_in_phase: float) -> bool:
    """Check whether a spec that has served would be launched again by now, if the store took its notice and claim."""
    is_due = group.phase in (Phase.ENDING, Phase.CLAIMING) and group.gone and seconds_in_phase >= STORE_WAIT_SECONDS
    if not (is_due and group.has_served and group.wanted and group.wanted == group.running):
        return False
    failures = Failures(group.failures, group.vain, group.own)
    is_spent = isinstance(verdict(group.policy, failures, group.launch, group.end_reason), GiveUp)
    return group.phase is Phase.CLAIMING or not is_spent


def expects_launch(group: Group, seconds_in_phase: float) -> bool:
    """Check whether the group may be launched again without further action by an operator."""
    is_restarting = group.end_reason == Cause.OPERATOR
    if group.phase is Phase.IDLE:
        return is_restarting and seconds_in_phase < RESTART_GAP_SECONDS
    if group.phase is Phase.ENDING:
        return is_restarting or bool(group.wanted)
    return group.phase is not Phase.FAILED
