"""Reads from the stored records whether a pool has a launch on its way. Gateways and `describe` share this."""

import contextlib
from collections.abc import Container
from dataclasses import replace
from typing import Protocol

from infctl.domain.engine.settings import choose_max_running
from infctl.domain.gpu.start_check import awaits_check, is_held
from infctl.domain.group.state import ALIVE, Phase
from infctl.domain.model import Role
from infctl.domain.operations.planner.spec import SleepState, State
from infctl.domain.request.launch_wait import Forecast, Prospect
from infctl.store.codec import Record
from infctl.store.records.cluster import Generation, GroupSpec, GroupStatus, NodeLease, PoolSpec
from infctl.store.records.controller import CONTROLLER, ControllerPause, Leader, PoolStatus
from infctl.store.records.intents import Hold
from infctl.store.stamp import ms_of

_STARTING = ALIVE - {Phase.READY}
MAX_FAILED_STARTS = 4  # with the same error; after three, the controller tries another host if there is one


class LaunchTime(Record, frozen=True, kw_only=True):
    """`pools/<p>/launch-time`: how long the pool's latest launch took to serve, less what a standby saves."""

    seconds: float


class LaunchRecords(Protocol):
    """Records by the name of their group, pool or node."""

    groups: dict[str, GroupSpec]
    group_status: dict[str, GroupStatus]
    generations: dict[str, Generation]
    holds: dict[str, Hold]
    pool_status: dict[str, PoolStatus]
    launch_times: dict[str, LaunchTime]
    node_leases: dict[str, NodeLease]
    leaders: dict[str, Leader]
    pauses: dict[str, ControllerPause]


def forecast_launch(records: LaunchRecords, pool: PoolSpec, draining: Container[str], now_ms: float) -> Forecast:
    """Return the forecast for the pool's most promising group. The groups `draining` drain, or have just crashed."""
    by_role: dict[str, Forecast] = {}
    for group in records.groups.values():
        if group.pool == pool.name:
            forecast = _forecast_group(records, pool, group, draining, now_ms)
            by_role[group.role] = max(by_role.get(group.role, forecast), forecast, key=rank)
    for role, spec in pool.roles.items():
        if role not in by_role and (spec.replicas or pool.may_sleep):
            prospect = Prospect.COMING if _can_create(records, pool, role) else Prospect.UNKNOWN
            reason = f"pool/{pool.name} waits for the controller to place a group"
            by_role[role] = Forecast(prospect, reason, capacity=_expected_capacity(spec.template))
    choices = [by_role[Role.UNIFIED]] if Role.UNIFIED in by_role else []
    if Role.PREFILL in by_role and Role.DECODE in by_role:
        worse, better = sorted((by_role[Role.PREFILL], by_role[Role.DECODE]), key=rank)
        choices.append(better if worse.prospect is Prospect.UNKNOWN else worse)
    best = max(choices, key=rank, default=Forecast(Prospect.NONE, f"pool/{pool.name} has no group or pair"))
    if waits_for_turn(records, pool):
        best = _forecast_wake_up(records, pool)
    launch_time = records.launch_times.get(pool.name)
    return replace(best, max_wait=pool.launch_wait, duration=launch_time.seconds if launch_time else 0.0)


def waits_for_turn(records: LaunchRecords, pool: PoolSpec) -> bool:
    """Check whether the pool's next request has to wait for the controller to wake it."""
    status = records.pool_status.get(pool.name)
    return status is not None and status.sleep.state not in (SleepState.AWAKE, SleepState.WAKING)


def _forecast_wake_up(records: LaunchRecords, pool: PoolSpec) -> Forecast:
    sleep = records.pool_status[pool.name].sleep
    name = f"pool/{pool.name}"
    capacity = min((_expected_capacity(role.template) for role in pool.roles.values()), default=0)
    if records.pauses:
        return Forecast(Prospect.NONE, f"{name} sleeps, and the controller is paused")
    if not records.leaders:
        return Forecast(Prospect.UNKNOWN, f"{name} sleeps, and the controller has no leader", capacity=capacity)
    if sleep.state == SleepState.NO_ROOM:
        return Forecast(Prospect.NONE, f"{name} {sleep.message}")
    message = "is waking up" if sleep.state == SleepState.ASLEEP else sleep.message
    if sleep.start_error:
        message += f" (its last start failed: {sleep.start_error})"
    return Forecast(Prospect.COMING, f"{name} {message}", capacity=capacity, delay=sleep.delay, is_wake_up=True)


def _expected_capacity(spec: GroupSpec) -> int:
    return choose_max_running(spec.max_running) + spec.max_queued


def rank(forecast: Forecast) -> tuple[Prospect, float]:
    return forecast.prospect, forecast.elapsed


def _forecast_group(
    records: LaunchRecords, pool: PoolSpec, group: GroupSpec, draining: Container[str], now_ms: float
) -> Forecast:
    prospect, reason = _judge_group(records, pool, group, draining)
    status = records.group_status.get(group.name)
    generation = records.generations.get(group.name)
    elapsed = 0.0
    if status and generation and status.phase in _STARTING:
        with contextlib.suppress(ValueError):
            elapsed = max(0.0, now_ms - ms_of(generation.at)) / 1000.0
    capacity = _expected_capacity(group)
    return Forecast(prospect, f"group/{group.name} {reason}", capacity=capacity, elapsed=elapsed)


def _judge_group(
    records: LaunchRecords, pool: PoolSpec, group: GroupSpec, draining: Container[str]
) -> tuple[Prospect, str]:
    is_replaceable = bool(group.template_hash) and _can_create(records, pool, group.role)
    if (hold := records.holds.get(group.name)) is not None:
        if hold.actor == CONTROLLER and (pool.may_sleep or any(role.replicas for role in pool.roles.values())):
            return Prospect.COMING if is_replaceable else Prospect.UNKNOWN, "is being replaced"
        if not hold.by.startswith("group/") and is_replaceable:  # unlike after the drain of a single group
            return Prospect.COMING, "is being replaced"
        return Prospect.NONE, f"is {hold.state}"
    if group.node not in records.node_leases:
        prospect = Prospect.COMING if is_replaceable else Prospect.UNKNOWN
        return prospect, f"is on node/{group.node}, whose daemon is not responding"
    if (status := records.group_status.get(group.name)) is None:
        return Prospect.COMING, "is starting"
    keeps_failing = _count_failed_starts(records, pool, status) >= MAX_FAILED_STARTS
    if (status.phase == Phase.FAILED or keeps_failing) and is_replaceable and _will_revert(records, pool, group):
        return Prospect.COMING, "has failed, and its rollout will be reverted"
    if (status.phase == Phase.FAILED or keeps_failing) and _is_outdated(records, pool, group):
        return Prospect.COMING, "has failed, and is being replaced"
    if status.phase == Phase.FAILED and not status.is_retry_promising:
        cause = status.start_error or status.reason
        if status.retry_at:
            return Prospect.NONE, f"has failed ({cause}) and is tried again at {status.retry_at}"
        return Prospect.NONE, f"has failed ({cause}) and is no longer restarted"
    if keeps_failing:
        return Prospect.NONE, f"keeps failing to start: {status.start_error}"
    if status.phase == Phase.READY and group.name not in draining:
        return Prospect.UNKNOWN, "is running, but cannot take the request"
    if status.reason == "stuck":
        return Prospect.UNKNOWN, "has processes that survived SIGKILL"
    if status.phase in (Phase.IDLE, Phase.CLAIMING) and status.message and not awaits_check(status.message):
        # other obstacles may pass, such as memory that the last launch has not freed yet
        prospect = Prospect.NONE if is_held(status.message) else Prospect.UNKNOWN
        return prospect, f"cannot start: {status.message}"
    # a drain without a hold is a restart
    return Prospect.COMING, "is starting" if status.phase in _STARTING else "is restarting"


def _count_failed_starts(records: LaunchRecords, pool: PoolSpec, status: GroupStatus) -> int:
    """Those from before the pool slept count once the same error has come again."""
    pool_status = records.pool_status.get(pool.name)
    if pool_status is None or pool_status.sleep.start_error != status.start_error:
        return status.failed_starts
    return status.failed_starts + pool_status.sleep.failed_starts


def _can_create(records: LaunchRecords, pool: PoolSpec, role: str) -> bool:
    """Check that the controller runs, wants a group of the role, and has not failed to place one."""
    status = records.pool_status.get(pool.name)
    if not records.leaders or records.pauses or status is None or role not in status.roles:
        return False
    return status.roles[role].desired > 0 and not status.roles[role].unplaced


def _is_outdated(records: LaunchRecords, pool: PoolSpec, group: GroupSpec) -> bool:
    """Check that the controller is rolling out another template than the group's."""
    status = records.pool_status.get(pool.name)
    if not records.leaders or records.pauses or status is None or status.state != State.PROGRESSING:
        return False
    return group.template_hash not in ("", status.target)


def _will_revert(records: LaunchRecords, pool: PoolSpec, group: GroupSpec) -> bool:
    return pool.rollout.auto_revert and records.pool_status[pool.name].stable not in ("", group.template_hash)
