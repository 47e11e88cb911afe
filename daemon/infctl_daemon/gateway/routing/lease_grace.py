"""Keeps workers routable while etcd does not confirm them (R5, R7).

A launch is unverified if its endpoint left etcd without a fault notice (a lost lease, usually registered again soon),
or if it came from the snapshot on disk. It gets new work only while it answers a probe with its own key and its daemon,
if reachable, does not report it ended. Its grace period runs only while etcd is available, and not while it answers
and its group exists. During an etcd outage the daemons of all other launches are probed too.
"""

import asyncio
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from enum import Enum
from typing import Protocol

import aiohttp
import structlog

from infctl.domain.request.events import OWN_BREAKS
from infctl.store.records.cluster import EndpointRecord
from infctl_daemon.gateway.routing.daemon_probe import DaemonProbe, ProbeResult
from infctl_daemon.gateway.upstream.connect_error import classify_connect_error
from infctl_daemon.runtime.log import record_fields

log = structlog.get_logger()

PROBE_INTERVAL = 1.0
PROBE_TTL_SECONDS = 3.0  # seconds that a successful probe counts; a busy machine may miss one or two
RESTORE_GRACE_SECONDS = 120.0  # for every daemon to learn of a restored etcd, restart and register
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
    """`grace_seconds` are counted down only while etcd is available. `until` is an absolute deadline."""

    proven_at: float
    grace_seconds: float
    until: float = FOREVER


class UnverifiedLaunches:
    """The launches that etcd does not confirm. `now` is in monotonic seconds.

    `on_proof(launch, until)` is told until when each may get new work.
    """

    def __init__(
        self,
        now: Callable[[], float] = time.monotonic,
        on_proof: Callable[[str, float], None] = lambda launch, until: None,
    ) -> None:
        self._on_proof = on_proof
        self._now = now
        self._launches: dict[str, UnverifiedLaunch] = {}
        self._window = PROBE_TTL_SECONDS
        self._restored_at = -FOREVER
        self.added = asyncio.Event()

    def __contains__(self, launch: str) -> bool:
        return launch in self._launches

    def __len__(self) -> int:
        return len(self._launches)

    def items(self) -> Iterator[tuple[str, UnverifiedLaunch]]:
        return iter(list(self._launches.items()))

    def add(self, launch: str, grace_seconds: float, *, proven: bool, until: float = FOREVER) -> None:
        """Mark a launch unverified, unless it already is. `proven`: it was confirmed until now."""
        old = self._launches.get(launch)
        if old is not None and old.until == until:
            return
        proven_at = self._now() if proven else -FOREVER
        self._launches[launch] = UnverifiedLaunch(old.proven_at if old else proven_at, grace_seconds, until)
        self._report(launch)
        self.added.set()

    def note_restore(self) -> None:
        self._restored_at = self._now()

    @property
    def is_after_restore(self) -> bool:
        return self._now() - self._restored_at < RESTORE_GRACE_SECONDS

    def settle(self, launch: str) -> None:
        """Remove a launch that etcd confirms again, or that is gone."""
        self._launches.pop(launch, None)
        self._on_proof(launch, FOREVER)

    def allows(self, launch: str) -> bool:
        """Return whether the launch may get new work."""
        unverified = self._launches.get(launch)
        return unverified is None or self._now() - unverified.proven_at < self._window

    def set_window(self, seconds: float) -> None:
        """Set for how long a successful probe counts."""
        self._window = seconds
        for launch in self._launches:
            self._report(launch)

    def _report(self, launch: str) -> None:
        self._on_proof(launch, self._launches[launch].proven_at + self._window)

    def probed(self, launch: str, liveness: Liveness) -> None:
        if (unverified := self._launches.get(launch)) is None:
            return
        if liveness is Liveness.ALIVE:
            unverified.proven_at = self._now()
        elif liveness is Liveness.REFUSED:
            unverified.proven_at = -FOREVER
        self._report(launch)


class UnverifiedTable(Protocol):
    """What `LeaseGrace` needs from the routing table."""

    unverified: UnverifiedLaunches

    @property
    def is_interrupted(self) -> bool: ...

    def address(self, launch: str) -> tuple[str, str] | None:
        """Return the URL and API key."""
        ...

    def record(self, launch: str) -> EndpointRecord | None: ...

    def unproven(self) -> list[str]:
        """Return the launches that are routed to only on etcd's last known state."""
        ...

    def list_unregistered(self) -> set[str]:
        """Return the unverified launches that answer, of groups that still exist."""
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

    @property
    def _is_store_current(self) -> bool:
        """Whether a daemon's absence from etcd says anything about that daemon."""
        return not self._table.is_interrupted and not self._table.unverified.is_after_restore

    async def run(self) -> None:
        unverified = self._table.unverified
        loop = asyncio.get_running_loop()
        counted_at = loop.time()
        while True:
            if not unverified and not self._table.is_interrupted:
                unverified.added.clear()
                await unverified.added.wait()
                counted_at = loop.time()
            started_at = loop.time()
            unproven = self._table.unproven() if self._table.is_interrupted else []
            interval = max(PROBE_INTERVAL, (len(unverified) + len(unproven)) / PROBES_PER_SECOND)
            await asyncio.gather(self._probe_all(), *(self._check_daemon(launch) for launch in unproven))
            probe_seconds = loop.time() - started_at
            unverified.set_window(max(PROBE_TTL_SECONDS, 2.5 * (probe_seconds + interval)))
            await asyncio.sleep(max(0.1, interval - probe_seconds))
            now = loop.time()
            elapsed = now - counted_at
            counted_at = now
            answering = self._table.list_unregistered()
            for launch, state in unverified.items():
                if self._is_store_current and launch not in answering:
                    state.grace_seconds -= elapsed
                if state.grace_seconds <= 0 or now >= state.until:
                    fields = {"launch": launch, **record_fields(self._table.record(launch))}
                    log.warning("endpoint.forgotten", **fields, why="it was not registered in etcd again")
                    self._table.forget(launch)

    async def _probe_all(self) -> None:
        """Probe each launch once. If half of four or more time out together, suspect our network instead (R6)."""
        unverified = self._table.unverified
        routable = {launch for launch, _ in unverified.items() if unverified.allows(launch)}
        results = dict(await asyncio.gather(*(self._probe_launch(launch) for launch, _ in unverified.items())))
        silent = {launch for launch, liveness in results.items() if liveness is Liveness.SILENT}
        # A rack that loses power also goes silent at once. Then etcd has lost just those hosts, and confirms the rest.
        etcd_agrees = not self._table.is_interrupted and bool(self._table.unproven())
        if len(results) >= 4 and 2 * len(silent) >= len(results) and not etcd_agrees:
            log.warning(
                "probes.silent",
                silent=len(silent),
                asked=len(results),
                why="suspecting the network: routing is unchanged",
            )
            for launch in silent & routable:
                unverified.probed(launch, Liveness.ALIVE)

    async def _probe_launch(self, launch: str) -> tuple[str, Liveness]:
        async with self._slots:
            address = self._table.address(launch)
            if address is None:
                liveness = Liveness.REFUSED
            else:
                url, api_key = address
                liveness, daemon_result = await asyncio.gather(
                    self._probe_engine(url, api_key), self._probe_daemon(launch, api_key)
                )
                if daemon_result is ProbeResult.OVER:
                    liveness = Liveness.REFUSED
            self._table.unverified.probed(launch, liveness)
            return launch, liveness

    async def _check_daemon(self, launch: str) -> None:
        async with self._slots:
            if (address := self._table.address(launch)) is not None:
                await self._probe_daemon(launch, address[1])

    async def _probe_daemon(self, launch: str, api_key: str) -> ProbeResult:
        """Probe the launch's daemon, and stop routing to a launch that it reports ended."""
        record = self._table.record(launch)
        daemon_result = (
            await self._daemons.probe(record, api_key, self.timeout) if record is not None else ProbeResult.NONE
        )
        if daemon_result is ProbeResult.OVER and self._table.over(launch):
            fields = {"launch": launch, **record_fields(record)}
            log.warning("endpoint.over", **fields, why="its daemon reports that the launch has ended")
        return daemon_result

    async def _probe_engine(self, url: str, api_key: str) -> Liveness:
        limit = aiohttp.ClientTimeout(total=self.timeout)
        headers = {"authorization": f"Bearer {api_key}"}
        try:
            async with self._http.get(f"{url}/v1/loads?include=core", headers=headers, timeout=limit) as response:
                await response.read()
                return Liveness.ALIVE if response.status == 200 else Liveness.REFUSED
        except TimeoutError:
            return Liveness.SILENT
        except aiohttp.ClientConnectorError as error:
            kind, _ = classify_connect_error(error)
            return Liveness.SILENT if kind in OWN_BREAKS else Liveness.REFUSED
        except aiohttp.ClientError, OSError:
            return Liveness.REFUSED
