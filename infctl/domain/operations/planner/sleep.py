"""Decides which of the pools that scale to zero have GPUs (ADR 34).

    awake ──▶ (yielding ──▶) asleep ──▶ (waiting or no-room ──▶) waking ──▶ awake

Invariants: a pool falls asleep only without running requests; it gives way only after its minimum stay, and only to a
pool that then fits and whose files are there; waiting pools wake in the order of their arrival, unless a later one fits
beside them. Yielding stops nothing, and ends when nobody waits any more.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from infctl.domain.backoff import backoff_delay
from infctl.domain.group.state import Phase
from infctl.domain.operations.planner import history
from infctl.domain.operations.planner.cluster import Cluster, DrainedBy, Node, Pool, Weights
from infctl.domain.operations.planner.inventory import Inventory
from infctl.domain.operations.planner.nodes import LOST_AFTER
from infctl.domain.operations.planner.placement import Placer
from infctl.domain.operations.planner.replicas import Context
from infctl.domain.operations.planner.spec import Sleep, SleepState, State, may_sleep

MIN_STAY_SECONDS = 60.0  # or the time of a load if that is longer, so that GPUs serve for at least half of the time
RELEASE_SECONDS = 10.0  # for gateways to load the tokenizer and let the waiting requests through
DELAY_STEP = 10.0  # every gateway receives each change of a status
SLOW_LOAD_RATIO = 3.0  # a load that takes this many times as long as the last gives way to a waiting pool
SLOW_LOAD_SECONDS = 1200.0  # but not sooner, because a first compile on another host may take that long
FAILED_STARTS_FOR_BACKOFF = 2  # one may be an accident
FIRST_BACKOFF_SECONDS = 300.0  # or ten loads if that is longer: each try costs one to the pools that give way
BACKOFF_LOADS = 10
MAX_BACKOFF_RATIO = 8  # to the first; a repair shows within an hour, unless loads are long
_ASLEEP = "asleep until its next request"


class _Sleeper:
    """A pool that may sleep. `sleep` begins as what it would do without other pools."""

    def __init__(self, pool: Pool, cluster: Cluster, context: Context) -> None:
        self.pool = pool
        self.name = pool.spec.name
        self.status = history.record_spec(pool, "")
        self.groups = [group for group in cluster.groups if group.pool == self.name and group.template_hash]
        self._timers = context.timers
        self._rules = [role.autoscale for role in pool.spec.roles.values() if role.autoscale]
        self._staying = [group for group in self.groups if group.drained_by is not DrainedBy.CONTROLLER]
        self._is_serving = {group.role for group in self._staying if group.ready} >= pool.spec.roles.keys()
        self._has_failed = not self._is_serving and any(group.phase == Phase.FAILED for group in self._staying)
        self._is_untried = self._needs_trial()
        self.before = pool.status.sleep if pool.status else Sleep(SleepState.ASLEEP)
        self.load_seconds = max((role.load_seconds for role in self.status.roles.values()), default=0.0)
        self._is_stuck = self._has_failed or self._fails_to_start()
        self.is_busy = pool.use is None or (pool.use.running > 0 and not self._is_stuck)
        self.is_wanted = self._is_untried or bool(pool.use and pool.use.waiting)
        # sleep would undo an operator's drain, and end a rollout without its evidence
        is_held = any(group.drained_by is DrainedBy.OPERATOR for group in self.groups)
        is_held |= self._is_untried and self.status.state == State.AWAITING_PROMOTION
        self.may_leave = pool.use is not None and pool.spec.disruptions > 0 and not is_held
        self.idle_seconds = self._measure_idle_time()
        self.until_asleep = max(rules.down_after for rules in self._rules) - self.idle_seconds
        self.sleep = self._decide_alone()
        self.stay_left = self._measure_stay_left()
        self._failed_starts, _ = self._recall_failed_starts()
        self._seconds_since_failure = self._timers.age("failed starts", self.name, self._failed_starts)

    def _recall_failed_starts(self) -> tuple[int, str]:
        """Return their number and error. A new template, a retry by an operator and a good start clear them."""
        stored = self.pool.status
        if stored is None or stored.target != self.status.target or stored.retries != self.pool.control.retries:
            return 0, ""
        return (0, "") if self._is_serving else (self.before.failed_starts, self.before.start_error)

    def is_backing_off(self, others: Sequence[_Sleeper]) -> bool:
        """Check whether it may take only free GPUs, and not those of `others`."""
        count = self._failed_starts
        if count < FAILED_STARTS_FOR_BACKOFF:
            return False
        longest_load = max(sleeper.load_seconds for sleeper in (self, *others))
        first = max(FIRST_BACKOFF_SECONDS, BACKOFF_LOADS * longest_load)
        backoff = backoff_delay(count - FAILED_STARTS_FOR_BACKOFF, first, MAX_BACKOFF_RATIO * first)
        return self._seconds_since_failure < backoff

    def conclude(self) -> Sleep:
        """Return its next state. Its groups are removed when it falls asleep, so that state takes over their count."""
        count, error = self._recall_failed_starts()
        worst = max(self._staying, key=lambda group: group.failed_starts, default=None)
        if self.before.wants_groups and not self.sleep.wants_groups and worst is not None and worst.failed_starts:
            count += worst.failed_starts
            error = worst.start_error
        return replace(self.sleep, failed_starts=count, start_error=error)

    def _needs_trial(self) -> bool:
        """A new template runs once, so that its faults show now and not at some client's request."""
        status = self.status
        starts_asleep = not status.stable and not any(role.replicas for role in self.pool.spec.roles.values())
        if starts_asleep or self.pool.control.paused:
            return False
        is_retried = self.pool.control.retries != status.retries
        has_failed = status.history[0].state == State.FAILED or (self._has_failed and not status.stable)
        return is_retried or (status.target != status.stable and not has_failed)

    def _fails_to_start(self) -> bool:
        """Its daemon may go on trying for hours, while healthy pools wait for the GPUs."""
        is_replaced = self._is_untried and all(group.template_hash == self.status.target for group in self._staying)
        if self._is_serving or not (self.before.state == SleepState.WAKING or is_replaced):
            return False
        limit = max(SLOW_LOAD_SECONDS, SLOW_LOAD_RATIO * self.load_seconds)
        has_loaded_before = self.load_seconds > 0 and not self._is_untried  # or the load deadline ends a hang
        is_slow = has_loaded_before and self._timers.age("waking", self.name) > limit
        return is_slow or any(group.has_just_crashed or group.crashes > 1 for group in self._staying)

    def _measure_idle_time(self) -> float:
        now = self._timers.now
        key = ("last used", self.name)
        used_at = now
        if self.pool.use and self._is_serving and not self.is_busy and not self.is_wanted:
            used_at = max(self._timers.recall(key, now), now - self.pool.use.idle_seconds)
        return now - self._timers.remember(key, used_at)

    def _decide_alone(self) -> Sleep:
        before = self.before
        is_unplaced = any(role.unplaced for role in self.status.roles.values())
        is_running = any(group.ready or group.is_starting for group in self._staying)
        has_lost_its_place = is_unplaced and not is_running and not self._has_failed and self.may_leave
        if not before.wants_groups or has_lost_its_place:
            if self.is_wanted or before.state == SleepState.WAITING:  # a client that could not wait will try again
                return Sleep(SleepState.WAITING, turn=before.turn, pull_on=before.pull_on)
            return self.asleep
        if before.state == SleepState.WAKING and not self._has_failed and not self._has_woken():
            return before
        return Sleep(SleepState.ASLEEP, _ASLEEP) if self.until_asleep < 0 and self.may_leave else Sleep()

    def _has_woken(self) -> bool:
        """The requests that have woken it must be running before it can yield."""
        if not self._is_serving:
            return False
        return not self.is_wanted or self._timers.age("woken", self.name) >= RELEASE_SECONDS

    def _measure_stay_left(self) -> float:
        if self._is_stuck:
            return 0.0
        default = max(MIN_STAY_SECONDS, self.load_seconds)
        stay = max(default if rules.min_stay is None else rules.min_stay for rules in self._rules)
        if self.sleep.state != SleepState.AWAKE:
            return stay
        stayed = self._timers.age("awake", self.name)
        return 0.0 if self.before.state == SleepState.YIELDING else max(0.0, stay - stayed)

    @property
    def asleep(self) -> Sleep:
        """The state in which it sleeps. Its downloads go on, because they outlast impatient clients."""
        return Sleep(SleepState.ASLEEP, _ASLEEP, pull_on=self.before.pull_on)

    @property
    def has_had_its_turn(self) -> bool:
        has_stayed = self.sleep.state == SleepState.AWAKE and not self.stay_left
        return self._is_stuck or (has_stayed and not self._is_untried)

    @property
    def lacks_groups(self) -> bool:
        return self.sleep.state == SleepState.WAKING and not self._staying

    def has_files_on(self, node: str) -> bool:
        pulled_on = self.pool.pulled_on
        return pulled_on is None or node in pulled_on or self.status.target != self.pool.template_hash

    def list_placers(self, inventory: Inventory) -> list[Placer]:
        status = self.status
        specs = history.role_specs(status, status.target).items()
        placers = [Placer(inventory, self.name, role, status.target, spec, status) for role, spec in specs]
        return sorted(placers, key=lambda placer: -placer.gpus_per_group)


def plan_sleep(pools: Sequence[Pool], cluster: Cluster, context: Context) -> dict[str, Sleep]:
    """Return the next state of each pool that may sleep."""
    pools = [pool for pool in pools if may_sleep(role.autoscale for role in pool.spec.roles.values())]
    sleepers = [_Sleeper(pool, cluster, context) for pool in pools]
    if sleepers:
        _Turns(sleepers, cluster, context).run()
    return {sleeper.name: sleeper.conclude() for sleeper in sleepers}


class _Turns:
    def __init__(self, sleepers: list[_Sleeper], cluster: Cluster, context: Context) -> None:
        self._sleepers = sleepers
        self._cluster = cluster
        self._nodes = context.nodes.by_name
        absent = (node for node in self._nodes.values() if not node.alive)
        # a daemon's restart must not fail the requests that wait for its GPUs
        returning = [node for node in absent if context.timers.age("may return", node.name) < LOST_AFTER]
        self._expected_nodes = self._nodes | {node.name: replace(node, alive=True) for node in returning}
        self._leaving = [sleeper for sleeper in sleepers if not sleeper.sleep.wants_groups]  # now or after their stay
        self._waking = [sleeper for sleeper in sleepers if sleeper.lacks_groups]
        self._ahead = list(self._waking)  # also those that room is being made for

    def run(self) -> None:
        waiting = [sleeper for sleeper in self._sleepers if sleeper.sleep.state == SleepState.WAITING]
        last_turn = max((sleeper.sleep.turn for sleeper in waiting), default=0)
        for sleeper in waiting:
            if not sleeper.sleep.turn:
                last_turn += 1
                sleeper.sleep = replace(sleeper.sleep, turn=last_turn)
        for sleeper in sorted(waiting, key=lambda sleeper: sleeper.sleep.turn):
            sleeper.sleep = self._find_room(sleeper)

    def _find_room(self, sleeper: _Sleeper) -> Sleep:
        queue = [*self._ahead, sleeper]
        if hosts := self._place(queue, self._free(self._leaving)):
            lacking = [node for node in hosts if not self._has_weights(sleeper, node)]
            if lacking and len(self._sleepers) > 1:  # the others can use the GPUs during its download
                return _wait_for_files(sleeper, lacking)
            self._ahead.append(sleeper)
            is_running = bool(sleeper.groups) and not any(group.drained_by for group in sleeper.groups)
            may_keep_groups = is_running and len(queue) == 1 and all(group.ready for group in sleeper.groups)
            if may_keep_groups or self._place([*self._waking, sleeper], Inventory(self._cluster, self._nodes)):
                self._waking.append(sleeper)
                return Sleep(SleepState.WAKING)
            return replace(sleeper.sleep, message="waits for GPUs that are being freed")
        others = self._choose_others(sleeper)
        is_backing_off = sleeper.is_backing_off(others)
        if others and not is_backing_off:
            return self._take_turn(sleeper, others)
        if not sleeper.is_wanted:
            return sleeper.asleep
        if is_backing_off:
            message = f"keeps failing to start, so it takes no other pool's GPUs for now: {sleeper.before.start_error}"
            return replace(sleeper.sleep, state=SleepState.NO_ROOM, message=message)
        emptied = self._free([other for other in self._sleepers if other.may_leave], self._expected_nodes)
        for placer in sleeper.list_placers(emptied):
            if not list(placer.place(1, ())):
                reasons = (f"node/{node}: {why}" for node, why in placer.reasons().items())
                message = f"has no room to wake ({next(reasons, 'the cluster has no nodes')})"
                return replace(sleeper.sleep, state=SleepState.NO_ROOM, message=message)
        awaited = f"its turn after pool/{self._ahead[-1].name}" if self._ahead else "a node whose daemon is down"
        return replace(sleeper.sleep, message=f"waits for {awaited}")

    def _has_weights(self, sleeper: _Sleeper, node: str) -> bool:
        keys = ((sleeper.name, sleeper.status.target, role) for role in sleeper.pool.spec.roles)
        return sleeper.has_files_on(node) or all(
            node in self._cluster.weights.get(key, Weights()).held_on for key in keys
        )

    def _choose_others(self, sleeper: _Sleeper) -> list[_Sleeper]:
        """Return the pools that have to sleep for this one, or none if that would not be enough."""

        def order(other: _Sleeper) -> tuple[object, ...]:
            has_files = any(sleeper.has_files_on(node) for group in other.groups for node in group.nodes)
            is_yielding = other.before.state == SleepState.YIELDING
            when = (not other.has_had_its_turn, other.stay_left, other.is_busy, not is_yielding)
            is_loading = other.sleep.state == SleepState.WAKING and not other.has_had_its_turn
            return is_loading, not has_files, *when, -other.idle_seconds, other.name

        def is_enough(others: list[_Sleeper]) -> bool:
            return bool(self._place([*self._ahead, sleeper], self._free([*self._leaving, *others])))

        candidates = (other for other in self._sleepers if other.may_leave and other not in self._leaving)
        chosen = []
        for candidate in sorted(candidates, key=order):
            chosen.append(candidate)
            if is_enough(chosen):
                break
        else:
            return []
        for candidate in reversed(chosen[:-1]):
            if is_enough([other for other in chosen if other is not candidate]):
                chosen.remove(candidate)
        return chosen

    def _take_turn(self, sleeper: _Sleeper, others: list[_Sleeper]) -> Sleep:
        hosts = self._place([*self._ahead, sleeper], self._free([*self._leaving, *others]))
        if lacking := [node for node in hosts if not sleeper.has_files_on(node)]:
            return _wait_for_files(sleeper, lacking)
        is_due = all(other.has_had_its_turn for other in others)
        is_busy = any(other.is_busy for other in others)
        if is_due and is_busy and not sleeper.is_wanted:
            return sleeper.asleep
        self._ahead.append(sleeper)
        self._leaving += others
        names = " and ".join(f"pool/{other.name}" for other in others)
        if not is_due:
            delay = max(min(other.stay_left, other.until_asleep) for other in others) // DELAY_STEP * DELAY_STEP
            is_loading = any(other.sleep.state == SleepState.WAKING for other in others)
            awaited = "the load and the minimum stay" if is_loading else "the minimum stay"
            return replace(sleeper.sleep, message=f"waits for {awaited} of {names}", delay=delay)
        for other in others:
            other.sleep = Sleep(SleepState.ASLEEP, _ASLEEP)
            if is_busy:
                other.sleep = Sleep(SleepState.YIELDING, f"finishes its requests, to give way to pool/{sleeper.name}")
        return replace(sleeper.sleep, message=f"waits for the GPUs of {names}")

    def _free(self, sleepers: Sequence[_Sleeper], nodes: Mapping[str, Node] | None = None) -> Inventory:
        """Return the inventory as it will be without these pools, and without those that were deleted."""
        gone = {group.name for sleeper in sleepers for group in sleeper.groups}
        managed = {pool.spec.name for pool in self._cluster.pools} | set(self._cluster.unreadable_pools)
        gone |= {group.name for group in self._cluster.groups if group.template_hash and group.pool not in managed}
        groups = [group for group in self._cluster.groups if group.name not in gone]
        inventory = Inventory(replace(self._cluster, groups=groups), nodes or self._nodes)
        names = {group.name for group in groups}
        for node, users in inventory.users.items():  # processes outlive their group's spec
            inventory.users[node] = {gpu: on_gpu for gpu, on_gpu in users.items() if on_gpu & names}
        return inventory

    def _place(self, sleepers: Sequence[_Sleeper], inventory: Inventory) -> list[str]:
        """Place one group of each role of each pool. Return the last pool's hosts, or none if any does not fit."""
        hosts: list[str] = []
        for sleeper in sleepers:
            hosts = []
            for placer in sleeper.list_placers(inventory):
                if (group := next(placer.place(1, ()), None)) is None:
                    return []
                hosts += group.nodes
        return hosts


def _wait_for_files(sleeper: _Sleeper, nodes: list[str]) -> Sleep:
    """One download at a time, since the pool that has been idle longest keeps changing."""
    if not sleeper.is_wanted:
        return sleeper.asleep
    pull_on = sleeper.sleep.pull_on
    if not (pull_on and sleeper.pool.is_pulling):
        pull_on = tuple(sorted({*pull_on, *nodes}))
    progress = (f" on node/{node}: {why}" for node, why in sorted(sleeper.pool.open_pulls.items()))
    return replace(sleeper.sleep, message=f"waits for its files{next(progress, '')}", pull_on=pull_on)
