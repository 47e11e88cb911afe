"""The gateway's numbers when somebody asks: what is known anyway is read here, the rest is in the chronicle's book.

Kept true: nothing is kept for this; the cost falls on who asks, and grows with groups and streams, not with requests.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import TYPE_CHECKING

from infctl.domain.headroom import headroom
from infctl.domain.request import Phase
from infctl_daemon.gateway import catalogue as of
from infctl_daemon.runtime.metrics import Family, Metric, Rows
from infctl_daemon.runtime.process_numbers import process_numbers

if TYPE_CHECKING:
    from infctl_daemon.gateway.core import Core
    from infctl_daemon.gateway.idle_check import IdleCheck
    from infctl_daemon.gateway.journal import Journal
    from infctl_daemon.gateway.leases import HeldLease
    from infctl_daemon.runtime.door import Door

# counters that the gateway keeps under a name of its own
_KEPT = {
    of.ADMITTED: "admitted",
    of.SHED: "refused",
    of.REPLAYS_HELD: "recoveries_held",
    of.POISON: "poison",
    of.BREAKERS: "breaker_opened",
    of.STALLED: "streams_stalled",
    of.NETWORK: "network_held",
}


class Numbers:
    """`clients` is the door of the clients' listener, `lease` the gateway's own."""

    def __init__(self, core: Core, journal: Journal, idle: IdleCheck, lease: HeldLease, clients: Door) -> None:
        self._core = core
        self._journal = journal
        self._idle = idle
        self._lease = lease
        self._clients = clients

    def read(self) -> Iterator[Family]:
        """Those of single groups come last: they are the ones to leave out."""
        core = self._core
        yield from process_numbers("gateway", core.name)
        known: dict[Metric, Rows] = {metric: {(): value} for metric, value in self._now().items()}
        known |= self._by_label()
        for metric in of.GATEWAY:
            if metric not in (of.GROUP_STREAMS, of.GROUP_ATTEMPTS):
                yield (
                    metric,
                    {**metric.began(), **known[metric]} if metric in known else core.chronicle.book.rows(metric),
                )
        yield from self._groups()

    def _now(self) -> dict[Metric, float]:
        core, journal = self._core, self._journal
        fleet, admission, counters = core.fleet, core.admission.stats(), core.counters
        after = headroom(core.carriers())
        return {
            **{metric: counters.get(name, 0) for metric, name in _KEPT.items()},
            of.TOKENS: core.chronicle.tokens + sum(core.received().values()),
            of.MIGRATING: sum(s.state.phase is Phase.MIGRATING for s in core.streams.values()),
            of.DETACHED: sum(s.state.detached for s in core.streams.values()),
            of.CONNECTIONS: self._clients.open,
            of.CONNECTIONS_REFUSED: self._clients.refused,
            of.QUEUED: admission["waiting"],
            of.QUEUE_LIMIT: core.admission.bounds.queued,
            of.RETRY_BUDGET: admission["retries_left"],
            of.REPLAYS_WAITING: core.recovery.stats()["waiting"],
            of.ORPHANS: self._idle.orphans,
            of.SURVIVES: int(after.survives),
            of.LOSS_TIME: round(after.seconds, 3),
            of.QUARANTINED: len(fleet.quarantined()),
            of.SNAPSHOT_AGE: round(core.now() - fleet.fresh_at, 3) if fleet.source else 0,
            of.STORE_AWAY: int(fleet.away or fleet.source != "store"),
            of.LEASE_HELD: int(self._lease.holds),
            of.LEASES_LOST: self._lease.lost,
            of.JOURNAL_LAG: journal.lag,
            of.JOURNAL_WRITTEN: journal.written,
            of.JOURNAL_DROPPED: journal.dropped,
        }

    def _by_label(self) -> dict[Metric, Rows]:
        core, counters = self._core, self._core.counters
        return {
            of.STREAMS: _counted(str(stream.contract) for stream in core.streams.values()),
            of.ENDPOINTS: _counted(str(endpoint.state) for endpoint in core.fleet.endpoints()),
            of.CALLERS_REFUSED: _named(counters, "refused_"),
            of.DROPPED: _named(counters, "dropped_"),
            of.HEAD_STARTS: _named(counters, "head_starts_"),
            of.RETRIES: {("allowed",): counters.get("retries", 0), ("refused",): counters.get("retries_refused", 0)},
        }

    def _groups(self) -> Iterator[Family]:
        """Of groups that the store has; what left is gone from here, too."""
        fleet = self._core.fleet
        records = sorted(fleet.records(), key=lambda record: record.group)
        yield of.GROUP_STREAMS, {(r.pool, r.group): fleet.load.get(r.launch, 0) for r in records}
        yield of.GROUP_ATTEMPTS, {(r.pool, r.group): fleet.dispatched.get(r.launch, (0, 0.0))[0] for r in records}


def _counted(words: Iterator[str]) -> dict[tuple[str, ...], float]:
    return {(word,): count for word, count in Counter(words).items()}


def _named(counters: dict[str, int], beginning: str) -> dict[tuple[str, ...], float]:
    """Those whose name begins so; the rest of it is the label."""
    return {(name.removeprefix(beginning),): count for name, count in counters.items() if name.startswith(beginning)}
