"""Limits the load on groups whose crashes follow it. The rules are in `domain.routing.load_limit`.

Groups of the same pool, role and template share a limit. Every gateway may change it, and all obey the stored one.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from dataclasses import dataclass, field

import structlog
from msgspec.structs import replace

from infctl.domain.causes import Cause
from infctl.domain.routing import load_limit
from infctl.domain.routing.load_limit import END_FACTOR, EVIDENCE_SECONDS, RAISE_SECONDS, Crash, raise_limit
from infctl.store.records.cluster import FaultNotice, GroupSpec
from infctl.store.records.poison import LoadLimitRecord
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.journal.records import RecordPublisher
from infctl_daemon.gateway.routing.table import RoutingTable
from infctl_daemon.gateway.scheduler.launch_watch import LaunchWatch
from infctl_daemon.gateway.scheduler.suspects import Suspects
from infctl_daemon.gateway.scheduler.verdict_store import VerdictStore

log = structlog.get_logger()
TICK_SECONDS = 1.0  # limits change over minutes
SUSTAINED_TICKS = 5  # longer than a peer's report may be old, and than a crash takes to be noticed
MAX_LAUNCHES = 32  # in a record, as evidence for the operator


@dataclass(eq=False)
class LoadLimits:
    """`on_change` is called when waiting requests may fit."""

    context: GatewayContext
    table: RoutingTable
    launches: LaunchWatch
    suspects: Suspects
    verdicts: VerdictStore[LoadLimitRecord]
    records: RecordPublisher
    on_change: Callable[[], None]
    _crashes: list[tuple[str, Crash]] = field(default_factory=list)  # each with its limit's name
    _loads: dict[str, list[int]] = field(default_factory=dict)  # by launch, at the last ticks
    _sustained_at: dict[tuple[str, int], float] = field(default_factory=dict)  # by name and load
    _max_running: dict[str, int] = field(default_factory=dict)  # by name; further requests only wait in the engine
    _serving_since: dict[LoadLimitRecord, float] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.verdicts.on_change = self._apply

    def on_crash(self, notice: FaultNotice, own_load: int) -> None:
        """Weigh an unexplained exit of an engine that had `own_load` requests from this gateway."""
        if (group := self.launches.groups.get(notice.group)) is None:
            return
        name = _name_limit(group)
        current = self.verdicts.records.get(name)
        load = own_load + self.table.cluster_load.peer_load.load.get(notice.launch, 0)
        running = min(load, group.max_running or self._max_running.get(name) or load)
        is_out_of_memory = notice.reason in (Cause.OUT_OF_MEMORY, Cause.DEVICE_OUT_OF_MEMORY)
        self._crashes.append((name, Crash(notice.launch, self.context.now(), running, is_out_of_memory)))
        crashes = [crash for of_limit, crash in self._crashes if of_limit == name]
        sustained = max((load for of_limit, load in self._sustained_at if of_limit == name), default=0)
        groups = len(self._list_groups(name))
        evidence = load_limit.find_evidence(crashes, sustained, groups, current.limit if current else 0)
        overloads = load_limit.find_overloads(evidence, sustained, has_limit=current is not None)
        self.suspects.excuse(overloads, ends_refusals=True)
        if not evidence or self.suspects.find_culprit(notice.launch):
            return  # It counts if crashes go on without that request, which may have been just one too many.
        lightest = min(evidence, key=lambda crash: crash.load)
        limit = load_limit.lower_limit(lightest, sustained)
        launches = tuple(crash.launch for crash in evidence)
        if current is not None:
            if notice.launch in current.launches or lightest.load > raise_limit(current.limit):
                return  # a peer was quicker, or these requests had started before the limit
            limit = min(limit, current.limit)
            launches = tuple(dict.fromkeys(current.launches + launches))[-MAX_LAUNCHES:]
        record = LoadLimitRecord(
            pool=group.pool, role=group.role, template_hash=group.template_hash, group=group.name, launches=launches,
            limit=limit, crash_load=lightest.load, setbacks=current.setbacks + current.is_probing if current else 0,
        )  # fmt: skip
        self.verdicts.put(name, record)
        why = f"engines crash with {lightest.load} requests, so each group gets at most {limit}"
        hint = f"set maxRunning to {limit}, or lower --mem-fraction-static"
        log.warning("pool.load_limited", pool=group.pool, why=why, hint=hint)
        self.records.announce("pool.load-limited", f"pool/{group.pool}", notice.launch, f"{why}; {hint}", {})

    async def run(self) -> None:
        while True:
            await asyncio.sleep(TICK_SECONDS)
            self._sample_loads(self.context.now())
            if self.verdicts.records and self.launches.groups:
                serving_since, self._serving_since = self._serving_since, {}
                for name, record in list(self.verdicts.records.items()):
                    self._review(name, record, serving_since.get(record, self.context.now()))
                self._apply()  # there may be new groups

    def _sample_loads(self, now: float) -> None:
        table = self.table
        previous, self._loads = self._loads, {}
        for endpoint in table.endpoints():
            if (group := self.launches.groups.get(endpoint.group)) is not None:
                launch = endpoint.launch
                own_load = table.load.get(launch, 0) - table.silent.get(launch, 0)
                load = own_load + table.cluster_load.peer_load.load.get(launch, 0)
                self._loads[launch] = [*previous.get(launch, [0]), load][-SUSTAINED_TICKS:]
                self._sustained_at[_name_limit(group), min(self._loads[launch])] = now
                self._max_running[_name_limit(group)] = endpoint.max_running
        self._sustained_at = {key: at for key, at in self._sustained_at.items() if now - at < EVIDENCE_SECONDS}
        self._crashes = [(name, crash) for name, crash in self._crashes if now - crash.at < EVIDENCE_SECONDS]

    def _review(self, name: str, record: LoadLimitRecord, serving_since: float) -> None:
        """End the limit or raise it, if it is time. One group goes first, so that a step too far crashes only that."""
        groups = self._list_groups(name)
        serving = {endpoint.group for endpoint in self.table.endpoints()} & {group.name for group in groups}
        caps = [group.max_running or math.inf for group in groups]
        # a launch keeps its own cap until it is restarted
        caps += [endpoint.max_running for group in groups if (endpoint := self.table.of_group(group.name))]
        highest = min(END_FACTOR * record.crash_load, max(caps, default=0))
        raise_at = serving_since + RAISE_SECONDS[min(record.setbacks, len(RAISE_SECONDS) - 1)]
        if record.limit >= highest or self.verdicts.seconds_until(name, record.expires_at) <= 0:
            self.verdicts.delete(name)
            log.info("pool.load_limit_ended", pool=record.pool)
        elif serving and self.context.now() >= raise_at:
            has_passed = record.is_probing and record.group in serving
            limit = raise_limit(record.limit) if has_passed else record.limit
            raised = self.verdicts.put(name, replace(record, limit=limit, is_probing=True, group=min(serving)))
            self._serving_since[raised] = self.context.now()
        elif serving:
            self._serving_since[record] = serving_since

    def _apply(self) -> None:
        limits = {}
        for group in self.launches.groups.values():
            if (record := self.verdicts.records.get(_name_limit(group))) is not None:
                is_ahead = record.is_probing and group.name == record.group
                limits[group.name] = raise_limit(record.limit) if is_ahead else record.limit
        self.table.cluster_load.crash_limits = limits
        self.on_change()

    def _list_groups(self, name: str) -> list[GroupSpec]:
        return [group for group in self.launches.groups.values() if _name_limit(group) == name]


def _name_limit(group: GroupSpec) -> str:
    return ".".join(filter(None, (group.pool, group.role, group.template_hash)))
