"""Limits the load on groups whose crashes follow it. The rules are in `domain.routing.load_limit`.

Groups of the same pool, role and template share a limit. Every gateway may change it, and all obey the stored one.
"""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass, field

import structlog
from msgspec.structs import replace

from infctl.domain.causes import Cause
from infctl.domain.routing.load_limit import (
    END_FACTOR,
    EVIDENCE_SECONDS,
    Crash,
    find_evidence,
    find_overloads,
    lower_limit,
    raise_limit,
    seconds_until_raise,
)
from infctl.store.records.cluster import FaultNotice, GroupSpec
from infctl.store.records.poison import LoadLimitRecord
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.journal.records import RecordPublisher
from infctl_daemon.gateway.routing.table import RoutingTable
from infctl_daemon.gateway.scheduler.crash_history import CrashHistory
from infctl_daemon.gateway.scheduler.launch_watch import LaunchWatch
from infctl_daemon.gateway.scheduler.verdict_store import VerdictStore

log = structlog.get_logger()
TICK_SECONDS = 1.0  # limits change over minutes
MAX_LAUNCHES = 32  # in a record, as evidence for the operator
SUSTAINED_TICKS = 5  # longer than a peer's report may be old, and than a crash takes to be noticed


@dataclass(eq=False)
class _Evidence:
    crashes: list[Crash] = field(default_factory=list)
    sustained_at: dict[int, float] = field(default_factory=dict)  # by load: when an engine last ran it for a while
    record: LoadLimitRecord | None = None
    served_seconds: float = 0.0  # under that record
    max_running: int = 0  # as an engine has reported it; further requests only wait there

    def expire(self, now: float) -> None:
        self.crashes = [crash for crash in self.crashes if now - crash.at < EVIDENCE_SECONDS]
        self.sustained_at = {load: at for load, at in self.sustained_at.items() if now - at < EVIDENCE_SECONDS}


@dataclass(eq=False)
class LoadLimits:
    """`on_change` is called when waiting requests may fit."""

    context: GatewayContext
    table: RoutingTable
    launches: LaunchWatch
    history: CrashHistory
    verdicts: VerdictStore[LoadLimitRecord]
    records: RecordPublisher
    on_change: Callable[[], None]
    _evidence: dict[str, _Evidence] = field(default_factory=lambda: defaultdict(_Evidence))
    _samples: dict[str, deque[int]] = field(default_factory=dict)  # by launch

    def __post_init__(self) -> None:
        self.verdicts.on_change = self._apply

    def on_crash(self, notice: FaultNotice, load: int) -> None:
        """Weigh an unexplained exit of an engine that had `load` requests from all gateways."""
        if (group := self.launches.groups.get(notice.group)) is None:
            return
        name = _name_limit(group)
        current = self.verdicts.records.get(name)
        evidence = self._evidence[name]
        is_out_of_memory = notice.reason in (Cause.OUT_OF_MEMORY, Cause.DEVICE_OUT_OF_MEMORY)
        running = min(load, group.max_running or evidence.max_running or load)
        evidence.crashes.append(Crash(notice.launch, self.context.now(), running, is_out_of_memory))
        sustained = max(evidence.sustained_at, default=0)
        groups = len(self._list_groups()[name])
        crashes = find_evidence(evidence.crashes, sustained, groups, current.limit if current else 0)
        self.history.excuse(find_overloads(crashes, sustained, has_limit=current is not None))
        if not crashes or self.history.has_culprit(notice.launch):
            return  # It counts if crashes go on without that request, which may have been just one too many.
        lightest = min(crashes, key=lambda crash: crash.load)
        crash_load = lightest.load
        limit = lower_limit(lightest, sustained)
        launches = tuple(crash.launch for crash in crashes)
        setbacks = 0
        if current is not None:
            if notice.launch in current.launches or crash_load > raise_limit(current.limit):
                return  # a peer was quicker, or these requests had started before the limit
            limit = min(limit, current.limit)
            setbacks = current.setbacks + current.is_probing
            launches = tuple(dict.fromkeys(current.launches + launches))[-MAX_LAUNCHES:]
        record = LoadLimitRecord(
            pool=group.pool, role=group.role, template_hash=group.template_hash, group=group.name, limit=limit,
            crash_load=crash_load, setbacks=setbacks, launches=launches,
        )  # fmt: skip
        self.verdicts.put(name, record)
        why = f"engines crash with {crash_load} requests, so each group gets at most {limit}"
        hint = f"set maxRunning to {limit}, or lower --mem-fraction-static"
        log.warning("pool.load_limited", pool=group.pool, why=why, hint=hint)
        self.records.announce("pool.load-limited", f"pool/{group.pool}", notice.launch, f"{why}; {hint}", {})

    async def run(self) -> None:
        while True:
            await asyncio.sleep(TICK_SECONDS)
            self._sample_loads()
            if self.verdicts.records and self.launches.groups:
                for name, record in list(self.verdicts.records.items()):
                    self._review(name, record)
                self._apply()  # there may be new groups

    def _sample_loads(self) -> None:
        table = self.table
        now = self.context.now()
        peers = table.cluster_load.peer_load
        previous = self._samples
        self._samples = {}
        for endpoint in table.endpoints():
            launch = endpoint.launch
            running = table.load.get(launch, 0) + peers.load.get(launch, 0) - table.silent.get(launch, 0)
            if running <= 0 or (group := self.launches.groups.get(endpoint.group)) is None:
                continue
            samples = self._samples[launch] = previous.get(launch) or deque(maxlen=SUSTAINED_TICKS)
            samples.append(running)
            evidence = self._evidence[_name_limit(group)]
            evidence.max_running = endpoint.max_running
            if len(samples) == SUSTAINED_TICKS:
                evidence.sustained_at[min(samples)] = now
        for name, evidence in list(self._evidence.items()):
            evidence.expire(now)
            if not (evidence.crashes or evidence.sustained_at or name in self.verdicts.records):
                del self._evidence[name]

    def _review(self, name: str, record: LoadLimitRecord) -> None:
        """End the limit or raise it, if it is time. One group goes first, so that a step too far crashes only that."""
        groups = self._list_groups()[name]
        caps = [group.max_running or math.inf for group in groups]
        # a launch keeps its own cap until it is restarted
        caps += [endpoint.max_running for group in groups if (endpoint := self.table.of_group(group.name))]
        highest = min(END_FACTOR * record.crash_load, max(caps, default=0))
        if record.limit >= highest or record.has_expired(self.verdicts.read_clock(name)):
            self.verdicts.delete(name)
            log.info("pool.load_limit_ended", pool=record.pool)
            return
        serving = {endpoint.group for endpoint in self.table.endpoints()} & {group.name for group in groups}
        evidence = self._evidence[name]
        if evidence.record != record or not serving:
            evidence.record = record
            evidence.served_seconds = 0.0
        evidence.served_seconds += TICK_SECONDS
        if evidence.served_seconds >= seconds_until_raise(record.setbacks):
            has_passed = record.is_probing and record.group in serving
            limit = raise_limit(record.limit) if has_passed else record.limit
            self.verdicts.put(name, replace(record, limit=limit, is_probing=True, group=min(serving)))

    def _apply(self) -> None:
        limits = {}
        for group in self.launches.groups.values():
            if (record := self.verdicts.records.get(_name_limit(group))) is not None:
                is_ahead = record.is_probing and group.name == record.group
                limits[group.name] = raise_limit(record.limit) if is_ahead else record.limit
        self.table.cluster_load.crash_limits = limits
        self.on_change()

    def _list_groups(self) -> dict[str, list[GroupSpec]]:
        by_limit = defaultdict(list)
        for group in self.launches.groups.values():
            by_limit[_name_limit(group)].append(group)
        return by_limit


def _name_limit(group: GroupSpec) -> str:
    return ".".join(filter(None, (group.pool, group.role, group.template_hash)))
