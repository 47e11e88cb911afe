"""Keeps workers routable while etcd does not confirm them (R5, R7).

A launch is unverified if its endpoint left etcd without a fault notice (a lost lease, usually registered again soon),
or if it came from the snapshot on disk. It gets new work only while it answers a probe with its own key and its daemon,
if reachable, does not report it ended. Its grace period runs only while etcd is available. During an etcd outage the
daemons of all other launches are probed too.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator, Set
from dataclasses import dataclass
from enum import Enum
from typing import Protocol

import aiohttp
import structlog

from infctl.store.records import EndpointRecord
from infctl_daemon.gateway.routing.daemon_probe import DaemonProbe, ProbeResult
from infctl_daemon.runtime.log import record_fields

log = structlog.get_logger()

PROBE_INTERVAL = 1.0
WINDOW = 3.0  # seconds that a successful probe counts; a busy machine may miss one or two
MAX_CONCURRENT = 32
PROBES_PER_SECOND = 250  # after the first pass
FOREVER = float("inf")


class Liveness(Enum):
    """The result of probing an engine."""

    ALIVE = "alive"
    REFUSED = "refused"  # definite: nothing listens, or another launch does
    SILENT = "silent"


@dataclass(slots=True)
class UnverifiedLaunch:
    """`left`: seconds of grace, counted down only while etcd is available. `until` is an absolute deadline."""

    proven_at: float
    left: float
    until: float = FOREVER


class UnverifiedLaunches:
    """The launches that etcd does not confirm. `now` is in monotonic seconds."""

    def __init__(self, now: Callable[[], float] = time.monotonic) -> None:
        self._now = now
        self._of: dict[str, UnverifiedLaunch] = {}
        self.window = WINDOW
        self.added = asyncio.Event()

    def __contains__(self, launch: str) -> bool:
        return launch in self._of

    def __len__(self) -> int:
        return len(self._of)

    def items(self) -> Iterator[tuple[str, UnverifiedLaunch]]:
        return iter(list(self._of.items()))

    def add(self, launch: str, left: float, *, proven: bool, until: float = FOREVER) -> None:
        """Mark a launch unverified, unless it already is. `proven`: it was confirmed until now."""
        old = self._of.get(launch)
        if old is not None and old.until == until:
            return
        proven_at = self._now() if proven else -FOREVER
        self._of[launch] = UnverifiedLaunch(old.proven_at if old else proven_at, left, until)
        self.added.set()

    def settle(self, launch: str) -> None:
        """Remove a launch that etcd confirms again, or that is gone."""
        self._of.pop(launch, None)

    def allows(self, launch: str) -> bool:
        """Return whether the launch may get new work."""
        entry = self._of.get(launch)
        return entry is None or self._now() - entry.proven_at <= self.window

    def barred(self) -> Set[str]:
        """Return the launches that may not get new work."""
        return {launch for launch in self._of if not self.allows(launch)} if self._of else frozenset()

    def probed(self, launch: str, liveness: Liveness) -> None:
        if (entry := self._of.get(launch)) is None:
            return
        if liveness is Liveness.ALIVE:
            entry.proven_at = self._now()
        elif liveness is Liveness.REFUSED:
            entry.proven_at = -FOREVER


class UnverifiedTable(Protocol):
    """What `LeaseGrace` needs from the routing table."""

    unverified: UnverifiedLaunches

    @property
    def away(self) -> bool: ...

    def address(self, launch: str) -> tuple[str, str] | None:
        """Return the URL and API key."""
        ...

    def record(self, launch: str) -> EndpointRecord | None: ...

    def unproven(self) -> list[str]:
        """Return the launches that are routed to only on etcd's last known state."""
        ...

    def over(self, launch: str) -> bool:
        """Record that its daemon reports it ended; return False if that was known."""
        ...

    def forget(self, launch: str) -> None: ...


class LeaseGrace:
    """Probes each unverified launch about once a second, and removes those whose grace period is over."""

    def __init__(
        self, table: UnverifiedTable, http: aiohttp.ClientSession, timeout: float, daemons: DaemonProbe | None = None
    ) -> None:
        self._table = table
        self._http = http
        self.timeout = timeout
        self._daemons = daemons or DaemonProbe(http)
        self._slots = asyncio.Semaphore(MAX_CONCURRENT)

    async def run(self) -> None:
        unverified = self._table.unverified
        loop = asyncio.get_running_loop()
        began = loop.time()
        while True:
            if not unverified and not self._table.away:
                unverified.added.clear()
                await unverified.added.wait()
                began = loop.time()
            started = loop.time()
            others = self._table.unproven() if self._table.away else []
            every = max(PROBE_INTERVAL, (len(unverified) + len(others)) / PROBES_PER_SECOND)
            await asyncio.gather(self._probe_all(), *(self._check_daemon(launch) for launch in others))
            took = loop.time() - started
            unverified.window = max(WINDOW, 2.5 * (took + every))
            await asyncio.sleep(max(0.1, every - took))
            began, passed = loop.time(), loop.time() - began
            for launch, entry in unverified.items():
                if not self._table.away:
                    entry.left -= passed
                if entry.left <= 0 or began >= entry.until:
                    fields = {"launch": launch, **record_fields(self._table.record(launch))}
                    log.warning("endpoint.forgotten", **fields, why="it was not registered in etcd again")
                    self._table.forget(launch)

    async def _probe_all(self) -> None:
        """Probe each launch once. If half of four or more time out together, suspect our network instead (R6)."""
        unverified = self._table.unverified
        before = {launch for launch, _ in unverified.items() if unverified.allows(launch)}
        results = dict(await asyncio.gather(*(self._probe_one(launch) for launch, _ in unverified.items())))
        silent = {launch for launch, liveness in results.items() if liveness is Liveness.SILENT}
        if len(results) >= 4 and 2 * len(silent) >= len(results):
            log.warning(
                "probes.silent",
                silent=len(silent),
                asked=len(results),
                why="suspecting the network: routing is unchanged",
            )
            for launch in silent & before:
                unverified.probed(launch, Liveness.ALIVE)

    async def _probe_one(self, launch: str) -> tuple[str, Liveness]:
        async with self._slots:
            at = self._table.address(launch)
            if at is None:
                liveness = Liveness.REFUSED
            else:
                liveness, result = await asyncio.gather(self._probe(*at), self._probe_daemon(launch, at[1]))
                if result is ProbeResult.OVER:
                    liveness = Liveness.REFUSED
                elif result is ProbeResult.CUT_OFF and liveness is Liveness.ALIVE and not self._table.away:
                    # we reach etcd and its daemon does not, so the group's owner is unknown
                    liveness = Liveness.SILENT
            self._table.unverified.probed(launch, liveness)
            return launch, liveness

    async def _check_daemon(self, launch: str) -> None:
        async with self._slots:
            if (at := self._table.address(launch)) is not None:
                await self._probe_daemon(launch, at[1])

    async def _probe_daemon(self, launch: str, api_key: str) -> ProbeResult:
        """Probe the launch's daemon, and stop routing to a launch that it reports ended."""
        record = self._table.record(launch)
        result = await self._daemons.probe(record, api_key, self.timeout) if record is not None else ProbeResult.NONE
        if result is ProbeResult.OVER and self._table.over(launch):
            fields = {"launch": launch, **record_fields(record)}
            log.warning("endpoint.over", **fields, why="its daemon reports that the launch has ended")
        return result

    async def _probe(self, url: str, api_key: str) -> Liveness:
        limit = aiohttp.ClientTimeout(total=self.timeout)
        headers = {"authorization": f"Bearer {api_key}"}
        try:
            async with self._http.get(f"{url}/v1/loads?include=core", headers=headers, timeout=limit) as response:
                await response.read()
                return Liveness.ALIVE if response.status == 200 else Liveness.REFUSED
        except TimeoutError:
            return Liveness.SILENT
        except (aiohttp.ClientError, OSError):
            return Liveness.REFUSED
