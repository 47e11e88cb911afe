"""Limits the load on groups whose crashes follow it. The rules are in `domain.routing.blame.load_limit`."""

import asyncio
from dataclasses import dataclass, field

from msgspec.structs import replace

from infctl.domain.causes import Cause
from infctl.domain.model import Endpoint
from infctl.domain.routing.blame import load_limit
from infctl.domain.routing.blame.load_limit import END_FACTOR, EVIDENCE_SECONDS, RAISE_SECONDS, Crash, raise_limit
from infctl.store.records.cluster import FaultNotice, GroupSpec
from infctl.store.records.poison import LoadLimitRecord
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.journal.records import RecordPublisher
from infctl_daemon.gateway.recent_counts import RecentCounts
from infctl_daemon.gateway.routing.table import RoutingTable
from infctl_daemon.gateway.scheduler.blame.suspects import Suspects
from infctl_daemon.gateway.scheduler.blame.verdict_store import TTL_SECONDS, VerdictStore
from infctl_daemon.gateway.scheduler.queues.launch_watch import LaunchWatch

SUSTAINED_SECONDS = 5  # longer than a peer's report may be old, and than a crash takes to be noticed


@dataclass(eq=False)
class LoadLimits:
    """Groups of one pool, role and template share a limit. Every gateway may change it, and all obey the stored one."""

    context: GatewayContext
    table: RoutingTable
    launches: LaunchWatch
    suspects: Suspects
    verdicts: VerdictStore[LoadLimitRecord]
    records: RecordPublisher
    _loads: dict[str, list[int]] = field(default_factory=dict)  # by launch, in the last seconds
    _crashes: RecentCounts[Crash] = field(default_factory=lambda: RecentCounts(EVIDENCE_SECONDS))
    _sustained: RecentCounts[tuple[str, int, int]] = field(default_factory=lambda: RecentCounts(EVIDENCE_SECONDS))
    _served: RecentCounts[LoadLimitRecord] = field(default_factory=lambda: RecentCounts(TTL_SECONDS))  # in seconds

    def find_limit(self, endpoint: Endpoint) -> int | None:
        """One group tries a higher limit first, so that a step too far crashes only that."""
        if not self.verdicts.records or (record := self.verdicts.get(_name_limit(endpoint))) is None:
            return None
        return raise_limit(record.limit) if record.is_probing and endpoint.group == record.group else record.limit

    def on_crash(self, notice: FaultNotice, own_load: int) -> None:
        """Weigh an unexplained exit of an engine that had `own_load` requests from this gateway."""
        if (group := self.launches.groups.get(notice.group)) is None:
            return
        name = _name_limit(group)
        now = self.context.now()
        sent = own_load + self.table.cluster_load.peer_load.load.get(notice.launch, 0)
        samples = [(load, slots) for of_limit, load, slots in self._sustained.totals(now) if of_limit == name]
        sustained, slots = max(samples, default=(0, sent))  # requests beyond its slots only wait in the engine
        is_out_of_memory = notice.reason in (Cause.OUT_OF_MEMORY, Cause.DEVICE_OUT_OF_MEMORY)
        self._crashes.add(Crash(name, notice.launch, min(sent, group.max_running or slots), is_out_of_memory), now)
        crashes = [crash for crash in self._crashes.totals(now) if crash.limit_name == name]
        current = self.verdicts.get(name)
        groups = sum(_name_limit(other) == name for other in self.launches.groups.values())
        evidence = load_limit.find_evidence(crashes, sustained, groups, current.limit if current else 0)
        refused = self.suspects.list_refused(notice.launch)
        self.suspects.clear(load_limit.list_explained(evidence, sustained, current, refused))
        still_refused = self.suspects.list_refused(notice.launch)
        if (lightest := load_limit.find_overload(evidence, notice.launch, current, still_refused)) is None:
            return
        limit = min(load_limit.lower_limit(lightest, sustained), current.limit if current else sent)
        record = LoadLimitRecord(
            pool=group.pool, role=group.role, template_hash=group.template_hash, group=group.name, limit=limit,
            launches=tuple(crash.launch for crash in evidence), crash_load=lightest.load,
            setbacks=current.setbacks + current.is_probing if current else 0,
        )  # fmt: skip
        self.verdicts.put(name, record)
        why = f"engines crash with {lightest.load} requests, so each group gets at most {limit}"
        hint = f"set maxRunning to {limit}, or lower --mem-fraction-static"
        self.records.announce("pool.load-limited", f"pool/{group.pool}", notice.launch, f"{why}; {hint}", {})

    async def run(self) -> None:
        while True:
            await asyncio.sleep(1)
            self._sample_loads()
            for name, record in list(self.verdicts.records.items()):
                is_awake = any(group.pool == record.pool for group in self.launches.groups.values())
                if is_awake and self.verdicts.get(name):
                    self._review(name, record, self.context.now())
                    self.table.on_capacity()

    def _sample_loads(self) -> None:
        previous, self._loads = self._loads, {}
        for endpoint in self.table.endpoints():
            own_load = self.table.load.get(endpoint.launch, 0) - self.table.silent.get(endpoint.launch, 0)
            load = own_load + self.table.cluster_load.peer_load.load.get(endpoint.launch, 0)
            loads = self._loads[endpoint.launch] = [*previous.get(endpoint.launch, [0]), load][-SUSTAINED_SECONDS:]
            self._sustained.add((_name_limit(endpoint), min(loads), endpoint.max_running), self.context.now())

    def _review(self, name: str, record: LoadLimitRecord, now: float) -> None:
        """End the limit or raise it, if it is time."""
        groups = [group for group in self.launches.groups.values() if _name_limit(group) == name]
        serving = [endpoint.group for endpoint in self.table.endpoints() if _name_limit(endpoint) == name]
        slots = [group.max_running for group in groups]  # a launch keeps its own until it is restarted
        slots += [launch.max_running for group in groups if (launch := self.table.of_group(group.name))]
        step_seconds = RAISE_SECONDS[min(record.setbacks, len(RAISE_SECONDS) - 1)]
        self._served.add(record, now, 1 if serving else 0)
        if all(0 < count <= record.limit for count in slots) or record.limit >= END_FACTOR * record.crash_load:
            self.verdicts.delete(name)
        elif serving and self._served.totals(now)[record] >= step_seconds:
            limit = raise_limit(record.limit) if record.is_probing and record.group in serving else record.limit
            self.verdicts.put(name, replace(record, limit=limit, is_probing=True, group=min(serving)))


def _name_limit(group: GroupSpec | Endpoint) -> str:
    return ".".join(filter(None, (group.pool, group.role, group.template_hash)))
