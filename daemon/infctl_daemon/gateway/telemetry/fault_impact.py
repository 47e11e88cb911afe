"""Sums up each fault's impact on this gateway's streams, for `infctl slo` (`domain.operations.slo`).

Each fault has one event, rewritten as streams recover and retained for days. It holds counts, not stream ids. Planned
migrations and overload rejections are not faults.
"""

import asyncio
import contextlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field

from infctl.domain.causes import Cause, traits
from infctl.domain.operations.slo import RETENTION_SECONDS, Bystanders, FaultImpact, gap_bucket_ms
from infctl.store import stamp
from infctl.store.fault_impact import event_of
from infctl.store.records.cluster import EventRecord
from infctl_daemon.gateway.context import GatewayContext
from infctl_daemon.gateway.routing.table import RoutingTable

MAX_FAULTS = 256  # the oldest is evicted first
QUIET_SECONDS = 120.0  # seconds without updates after which a fault is dropped
LEASE_EVERY = 3600.0  # seconds between lease rotations for these events
RETENTION = RETENTION_SECONDS + LEASE_EVERY
WRITE_INTERVAL = 0.1  # minimum seconds between writes
POLL_INTERVAL = 2.0  # seconds between checks for requests still sent to an ended launch


@dataclass(slots=True)
class _Fault:
    """The fault of one launch; "" stands for lost gateways, which have no notices."""

    launch: str
    cause: str
    at_ms: float
    event: str = field(default_factory=stamp.event_id)
    fault_id: str = ""
    gaps: Counter[int] = field(default_factory=Counter)
    ended: int = 0
    tokens: int = 0
    lost: int = 0
    bound: int = 0
    bystanders: set[str] = field(default_factory=set)
    bystander_pause: float = 0.0
    slowed_seconds: float = 0.0
    updated_at: float = 0.0
    dirty: bool = True
    last_ms: float = 0.0  # the last dispatch to the launch, as last written


def is_fault(cause: str) -> bool:
    return not traits(cause).planned and cause != Cause.OVERLOADED


class FaultImpactTracker:
    """Counts each stream once, under the launch that it lost. `cause` comes from `domain.causes`."""

    def __init__(self, context: GatewayContext, table: RoutingTable) -> None:
        self._context = context
        self._table = table
        self._faults: dict[str, _Fault] = {}
        self._changed = asyncio.Event()

    def noticed(self, launch: str, cause: str, at_ms: float, fault_id: str) -> None:
        """Record the end of a launch from the routing table, with or without streams."""
        # a broken connection may turn out to be a planned stop
        if (fault := self._faults.get(launch) or self._touch_fault(launch, cause)) is not None:
            fault.cause = cause
            fault.fault_id = fault_id
            fault.at_ms = at_ms or fault.at_ms
            fault.dirty = True
            self._changed.set()

    def resumed(self, launch: str, cause: str, gap: float, tokens: int) -> None:
        """Count a stream that resumed after `gap` seconds, with `tokens` committed before."""
        if (fault := self._touch_fault(launch, cause)) is not None:
            fault.gaps[gap_bucket_ms(gap)] += 1
            fault.tokens += tokens

    def ended(self, launch: str, cause: str, tokens: int) -> None:
        """Count a stream that failed because no worker continued it."""
        if (fault := self._touch_fault(launch, cause)) is not None:
            fault.ended += 1
            fault.tokens += tokens
            fault.lost += tokens

    def bound(self, launch: str, cause: str) -> None:
        """Count a stream that no worker could have continued."""
        if (fault := self._touch_fault(launch, cause)) is not None:
            fault.bound += 1

    def slowed(self, launch: str, cause: str, streams: Iterable[str], pause: float, seconds: float) -> None:
        """Add bystanders, and `seconds` more of recovery. This is called often, so the next poll writes it."""
        if (fault := self._faults.get(launch) or self._touch_fault(launch, cause)) is not None:
            fault.bystanders.update(streams)
            fault.bystander_pause = max(fault.bystander_pause, pause)
            fault.slowed_seconds += seconds
            fault.updated_at = self._context.now()
            fault.dirty = True

    def _touch_fault(self, launch: str, cause: str) -> _Fault | None:
        if not is_fault(cause):
            return None
        if (fault := self._faults.get(launch)) is None:
            fault = self._faults[launch] = _Fault(launch, cause, stamp.now_ms())
            fault.fault_id = "" if launch else stamp.fault_id()
            if len(self._faults) > MAX_FAULTS:
                del self._faults[next(iter(self._faults))]
        elif not (fault.fault_id or fault.gaps or fault.ended or fault.bound):
            # it has only had bystanders, perhaps of an earlier stall
            fault.cause = cause
            fault.at_ms = stamp.now_ms()
        fault.updated_at = self._context.now()
        fault.dirty = True
        self._changed.set()
        return fault

    async def run(self, write: Callable[[str, EventRecord], None]) -> None:
        """Write changes promptly, since this gateway may be the next to fail."""
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(POLL_INTERVAL):
                    await self._changed.wait()
            self._changed.clear()
            for event, record in self.events():
                write(event, record)
            await asyncio.sleep(WRITE_INTERVAL)

    def events(self) -> Iterator[tuple[str, EventRecord]]:
        """Yield the events that changed since the last call, with their ids."""
        for launch, fault in list(self._faults.items()):
            # a launch that has only stalled goes on getting requests, which must not keep its fault open
            if fault.dirty or (fault.fault_id and self._last_dispatch_ms(fault) > fault.last_ms):
                fault.dirty = False
                yield fault.event, self._build_event(fault)
            elif self._context.now() - fault.updated_at > QUIET_SECONDS + self._table.longest_launch_wait():
                del self._faults[launch]

    def _last_dispatch_ms(self, fault: _Fault) -> float:
        return self._table.dispatched.get(fault.launch, (0, 0.0))[1]

    def _build_event(self, fault: _Fault) -> EventRecord:
        table = self._table
        record = table.record(fault.launch)
        last_dispatch_ms = fault.last_ms = self._last_dispatch_ms(fault)
        # without a notice, it is unknown when or whether the launch ended
        late = max(0.0, last_dispatch_ms - fault.at_ms) / 1000.0 if fault.launch and fault.fault_id else None
        impact = FaultImpact(
            fault=fault.fault_id or fault.launch,
            at_ms=fault.at_ms,
            group=record.group if record else fault.launch.rpartition("-")[0],
            cause=fault.cause,
            late=late,
            gaps=dict(fault.gaps),
            ended=fault.ended,
            tokens=fault.tokens,
            lost=fault.lost,
            bound=fault.bound,
            bystanders=Bystanders(len(fault.bystanders), fault.bystander_pause, fault.slowed_seconds),
        )
        return event_of(impact, fault.launch, fault.fault_id, self._context.name)
