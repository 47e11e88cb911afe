"""Keeps the routing table in sync with etcd: list at one revision, then watch from there.

During an etcd outage the last table stays in use (R5). A gateway that starts meanwhile loads its snapshot from disk and
routes only to workers that answer a probe, until etcd responds.
After etcd has lost history, the launches that it lacks stay in the table for as long as they answer (ADR 32).
"""

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator, Callable, Mapping

import structlog

from infctl.domain.backoff import backoff
from infctl.domain.errors import Compacted, ConfigError, StoreError, StoreUnavailable
from infctl.domain.routing.spares import Spares
from infctl.ports.store import Alive, Events, Interrupted, KeyValue, Relist, Store, WatchItem
from infctl.store import stamp
from infctl.store.codec import BadRecord, decode
from infctl.store.keys import Keys
from infctl.store.lost_history import record_loss
from infctl.store.pool_revisions import stored_settings
from infctl.store.records.cluster import EndpointRecord, FaultNotice, Generation, PoolSpec, Secret
from infctl.store.records.controller import PoolStatus
from infctl_daemon.gateway.routing.daemon_probe import DaemonProbe
from infctl_daemon.gateway.routing.lease_grace import PROBE_INTERVAL, PROBE_TTL_SECONDS
from infctl_daemon.gateway.routing.served_names import PoolHistory
from infctl_daemon.gateway.routing.snapshot import Snapshot, SnapshotFile, SnapshotRejected
from infctl_daemon.gateway.routing.table import UNREGISTERED_GRACE, RoutingTable, notify
from infctl_daemon.gateway.tokenizer.cache import TokenizerCache
from infctl_daemon.runtime.log import error_fields, record_fields

log = structlog.get_logger()
FIRST_RETRY_SECONDS = 0.2  # another member usually answers at once
MAX_RETRY_SECONDS = 5.0  # bounds how stale the table stays after an outage
SNAPSHOT_AFTER = 0.5  # seconds that a start waits for etcd before it uses the snapshot


class RoutingWatcher(RoutingTable):
    """`source` is "store", "snapshot" (until etcd responds) or "" (nothing loaded yet)."""

    def __init__(
        self,
        store: Store,
        keys: Keys,
        tokenizers: TokenizerCache,
        grace: float = UNREGISTERED_GRACE,
        file: SnapshotFile | None = None,
        *,
        daemons: DaemonProbe | None = None,
        has_engine_ca: bool = False,
    ) -> None:
        super().__init__(tokenizers, grace, has_engine_ca=has_engine_ca)
        self._store = store
        self._keys = keys
        self._prefixes = (keys.endpoints, keys.secrets, keys.faults, keys.groups, keys.pools)
        self._file = file
        self._interrupted: set[str] = set()
        self._listed = False
        self._forgotten: set[str] = set()  # the groups whose running launch etcd has lost
        self._lost_after_ms: float | None = None  # when etcd was last intact, until it has a record of the loss
        self._probed_by = 0.0  # when each of those has had time to answer
        self._fetching: dict[str, asyncio.Task[None]] = {}  # by tokenizer digest
        self._daemons = daemons  # has tokenizers that this host lacks, and notices that etcd lacks
        self.source = ""
        self.cluster_id = 0
        self.peer_key = ""  # without it, other gateways would take one that started from its snapshot for dead
        self.revision = 0
        self.endpoints_revision = 0  # the table has every endpoint change up to it
        self.publish_requested = asyncio.Event()
        self.fresh_at = 0.0
        self.interrupted_at = -math.inf  # when a list or a watch last failed
        self.ready = asyncio.Event()
        self.on_replaced: Callable[[str], None] = lambda message: None
        self.on_gap: Callable[[], None] = lambda: None
        self.on_endpoint: Callable[[EndpointRecord], None] = lambda record: None

    def publish_soon(self) -> None:
        """Have this gateway's record written to etcd ahead of its schedule, because others act on it."""
        self.publish_requested.set()

    async def fetch_fault(self, launch: str, timeout: float) -> None:
        """Ask the launch's daemon whether and why it has ended, in case its notice cannot get through etcd."""
        record = self.record(launch)
        if self._daemons is None or record is None:
            return
        if (notice := await self._daemons.fault(record, self.api_key(launch), timeout)) is not None:
            self.put_fault(notice)

    @property
    def is_interrupted(self) -> bool:
        """Whether updates from etcd are interrupted."""
        return bool(self._interrupted)

    @property
    def replaced(self) -> str:
        """Why etcd appears to be a different database, or ""."""
        return self._store.replaced

    def serves(self, model: str) -> bool:
        """Assume that every model is served until the table is loaded."""
        return not self.source or super().serves(model)

    @property
    def _fresh_at_ms(self) -> float:
        return stamp.now_ms() - (asyncio.get_running_loop().time() - self.fresh_at) * 1000.0

    async def confirm_history(self) -> None:
        """Tell etcd of any history that we know it to have lost. Raises StoreError."""
        if self.source == "snapshot":
            raise StoreUnavailable("this gateway has not reached it since its start")
        if self._lost_after_ms is not None:
            await record_loss(self._store, self._keys, self._lost_after_ms)
            self._lost_after_ms = None

    def capture(self) -> Snapshot:
        """Return a snapshot of the table, dated when etcd last confirmed it."""
        taken_ms = self._fresh_at_ms
        return Snapshot(
            cluster=self._keys.cluster,
            cluster_id=self.cluster_id,
            revision=self.revision,
            taken_ms=taken_ms,
            taken_at=stamp.text_of(taken_ms),
            endpoints=list(self._records.values()),
            secrets=dict(self._secrets),
            generations=dict(self._generations),
            faults=self.faults(),
            pools=dict(self._pools),
            histories=dict(self._histories),
            spares=dict(self._spares),
            peer_key=self.peer_key,
        )

    async def run(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._keep_watching())
            while True:
                await self._store.wait_replaced()
                self._lost_after_ms = self._fresh_at_ms
                await asyncio.sleep(PROBE_INTERVAL)  # calls to the old database end meanwhile
                self._store.accept_replacement()

    async def _keep_watching(self) -> None:
        """List, then watch, and start over after an error or a gap."""
        delays = backoff(FIRST_RETRY_SECONDS, MAX_RETRY_SECONDS)
        logged_reason = ""
        while True:
            try:
                revision = await (self._list() if self.source else self._list_at_start())
            except StoreError as error:
                if error.reason != logged_reason:
                    log.warning("store.unavailable", **error_fields(error))
                    logged_reason = error.reason
                self._mark_interrupted("")
                await asyncio.sleep(next(delays))
                continue
            if logged_reason:
                log.info("store.available", revision=revision)
            delays = backoff(FIRST_RETRY_SECONDS, MAX_RETRY_SECONDS)
            logged_reason = ""
            self.source = "store"
            self.ready.set()
            with contextlib.suppress(StoreError):  # the next claim of a tool call tries again
                await self.confirm_history()
            if self._forgotten:
                self._mark_interrupted("")
                await asyncio.sleep(PROBE_INTERVAL)
                continue
            self._interrupted.clear()
            try:
                async with asyncio.TaskGroup() as tasks:
                    for prefix in self._prefixes:
                        watch = self._store.watch(prefix, start_revision=revision + 1)
                        tasks.create_task(self._follow(prefix, watch))
            except* StoreError as errors:
                log.warning("watch.ended", why=str(errors.exceptions[0]))
                notify(self.on_gap)

    # start-up
    async def _list_at_start(self) -> int:
        """List for the first time, serving from the snapshot meanwhile if etcd is slow."""
        snapshot = self._read_file()
        listing = asyncio.ensure_future(self._list(snapshot))
        try:
            await asyncio.wait({listing}, timeout=SNAPSHOT_AFTER)
            if snapshot is not None and not self._listed:
                await self._restore(snapshot)
            return await listing
        finally:
            listing.cancel()

    def _read_file(self) -> Snapshot | None:
        if self._file is None or self._file.max_age == 0:
            return None
        try:
            return self._file.read()
        except SnapshotRejected as error:
            self._reject_snapshot(str(error))
            return None

    def _reject_snapshot(self, why: str) -> None:
        assert self._file is not None
        log.warning("snapshot.refused", file=str(self._file.path), why=why)
        self._file = None  # log it only once

    async def _restore(self, snapshot: Snapshot, *, proven: bool = False) -> None:
        """Load a snapshot. Its endpoints are unverified; if `proven`, they get work before their first probe."""
        assert self._file is not None
        seconds_left = self._file.max_age - snapshot.age()
        if seconds_left <= 0:
            self._reject_snapshot(f"it is {snapshot.age():.0f} s old, more than {self._file.max_age:g} s")
            return
        now = asyncio.get_running_loop().time()
        # no await here: an update from etcd must see all of the snapshot or none of it
        for group, generation in snapshot.generations.items():
            self.put_generation(group, generation)
        for notice in snapshot.faults:
            self.put_fault(notice)
        for pool, spec in snapshot.pools.items():
            self.put_pool(pool, spec)
        for pool, history in snapshot.histories.items():
            self.put_history(pool, history)
        for pool, roles in snapshot.spares.items():
            self.put_spares(pool, roles)
        for group, secret in snapshot.secrets.items():
            self.put_secret(group, secret)
        for record in snapshot.endpoints:
            self.put_endpoint(record, proven=proven, until=now + seconds_left)
        self._mark_interrupted("")
        self.peer_key = self.peer_key or snapshot.peer_key
        self.cluster_id = snapshot.cluster_id
        self.revision = snapshot.revision
        self.fresh_at = now - snapshot.age()
        self.source = "snapshot"
        self.ready.set()
        log.warning(
            "snapshot.served",
            file=str(self._file.path),
            age_s=round(snapshot.age(), 1),
            revision=snapshot.revision,
            endpoints=len(snapshot.endpoints),
        )
        for record in snapshot.endpoints:
            await self._load_tokenizer(record)

    # watching
    async def _list(self, snapshot: Snapshot | None = None) -> int:
        keys = self._keys
        first = await self._store.range(keys.endpoints)
        listings = {prefix: await self._store.range(prefix, revision=first.revision) for prefix in self._prefixes[1:]}
        listings[keys.endpoints] = first  # last, when everything that could invalidate them is known
        self._listed = True
        generations = self._read_generations(listings[keys.groups].kvs)
        if snapshot is not None and self._file is not None and not self.source:
            is_other_database = snapshot.cluster_id != self._store.cluster_id or first.revision < snapshot.revision
            if is_other_database or _list_forgotten(snapshot.endpoints, snapshot.generations, generations):
                await self._restore(snapshot, proven=True)
        if self.source and (self.cluster_id != self._store.cluster_id or first.revision < self.revision):
            self.unverified.note_restore()
            self._lost_after_ms = self._fresh_at_ms
        self._follow_lost_history(generations)
        outdated = {key(group) for group in self._forgotten for key in (keys.endpoint, keys.secret)}
        for prefix, listing in listings.items():
            await self._replace(prefix, tuple(kv for kv in listing.kvs if kv.key not in outdated))
        self.cluster_id = self._store.cluster_id
        self.revision = self.endpoints_revision = 0
        self._advance_revision(first.revision)
        self._advance_endpoints_revision(first.revision)
        return first.revision

    def _read_generations(self, kvs: tuple[KeyValue, ...]) -> dict[str, Generation]:
        generations = {}
        for kv in kvs:
            if (parts := self._keys.parts(kv.key))[2:] == ("generation",):
                try:
                    generations[parts[1]] = decode(Generation, kv.value)
                except BadRecord:
                    if known := self._generations.get(parts[1]):
                        generations[parts[1]] = known
        return generations

    def _follow_lost_history(self, stored: Mapping[str, Generation]) -> None:
        """Keep the launches that etcd has lost and that may still answer. For all other groups, etcd is right."""
        lost = _list_forgotten(self.records(), self._generations, stored)
        if lost and not self._forgotten:
            message = f"etcd has lost history: it lacks {', '.join(record.launch for record in lost[:5])}"
            log.error("store.replaced", message=message, hint="see infctl doctor")
            self.on_replaced(message)
            self._lost_after_ms = self._fresh_at_ms
            self._probed_by = self.now() + PROBE_TTL_SECONDS
        self._forgotten.clear()
        for record in lost:
            if self.unverified.allows(record.launch) or self.now() < self._probed_by:
                self._forgotten.add(record.group)
            else:
                self.forget(record.launch)
        for group in self._generations.keys() - self._forgotten:
            if _is_ahead(self._generations[group], stored.get(group)):
                del self._generations[group]

    async def _replace(self, prefix: str, kvs: tuple[KeyValue, ...]) -> None:
        """Replace everything under the prefix."""
        listed_keys = {kv.key for kv in kvs}
        for key in self._list_known_keys(prefix) - listed_keys:
            self._delete(key)
        for kv in kvs:
            await self._put(kv.key, kv.value)

    async def _follow(self, prefix: str, watch: AsyncIterator[WatchItem]) -> None:
        async for update in watch:
            if not isinstance(update, Interrupted):
                self._interrupted.discard(prefix)
            match update:
                case Events(events, revision):
                    for event in events:
                        if event.value is None:
                            self._delete(event.key)
                        else:
                            await self._put(event.key, event.value)
                    self._advance_revision(revision)
                    if prefix == self._keys.endpoints:
                        self._advance_endpoints_revision(revision)
                case Relist():  # only all prefixes together show whether history was lost
                    raise Compacted(f"the watch of {prefix} has a gap")
                case Alive():
                    self.fresh_at = asyncio.get_running_loop().time()
                case Interrupted(reason):
                    self._mark_interrupted(prefix)
                    log.warning("watch.interrupted", prefix=prefix, why=reason)

    def _mark_interrupted(self, prefix: str) -> None:
        self._interrupted.add(prefix)
        self.interrupted_at = asyncio.get_running_loop().time()
        self.unverified.added.set()  # starts the probing of daemons during the outage

    def _advance_revision(self, revision: int) -> None:
        self.revision = max(self.revision, revision)
        self.fresh_at = asyncio.get_running_loop().time()

    def _advance_endpoints_revision(self, revision: int) -> None:
        """Advance the endpoints' revision, which only their own watch can establish."""
        self.endpoints_revision = max(self.endpoints_revision, revision)
        self.publish_soon()

    def _list_known_keys(self, prefix: str) -> set[str]:
        if prefix == self._keys.endpoints:
            return {self._keys.endpoint(group) for group in self._records}
        if prefix == self._keys.secrets:
            return {self._keys.secret(group) for group in self._secrets}
        if prefix == self._keys.groups:
            return {self._keys.group_spec(group) for group in self._groups}
        if prefix == self._keys.pools and not self._forgotten:
            statuses = {self._keys.pool_status(pool) for pool in (*self._spares, *self._histories)}
            return {self._keys.pool_spec(pool) for pool in self._pools} | statuses
        return set()  # faults and generations outlive their keys

    async def _put(self, key: str, value: bytes) -> None:
        try:
            match self._keys.parts(key):
                case ("endpoints", _):
                    record = decode(EndpointRecord, value)
                    self.put_endpoint(record)
                    await self._load_tokenizer(record)
                    notify(self.on_endpoint, record)
                case ("secrets", group):
                    self.put_secret(group, decode(Secret, value))
                case ("faults", _, _):
                    self.put_fault(decode(FaultNotice, value))
                case ("pools", pool, "spec"):
                    self.put_pool(pool, decode(PoolSpec, value))
                case ("pools", pool, "status"):
                    status = decode(PoolStatus, value)
                    self.put_trial(pool, status.target if status.on_trial else "")
                    self.put_history(pool, PoolHistory(status.stable, stored_settings(status)))
                    roles = status.roles.items()
                    self.put_spares(
                        pool,
                        {name: Spares(role.desired, frozenset(role.spares)) for name, role in roles if role.spares},
                    )
                case ("groups", group, "spec"):
                    self._groups.add(group)
                case ("groups", group, "generation"):
                    self.put_generation(group, decode(Generation, value))
        except BadRecord as error:
            log.warning("store.bad_record", key=key, why=error.message)

    def _delete(self, key: str) -> None:
        match self._keys.parts(key):
            case ("endpoints", group):
                self.delete_endpoint(group)
            case ("secrets", group):
                self.delete_secret(group)
            case ("groups", group, "spec"):
                self._groups.discard(group)
            case ("pools", pool, "spec"):
                self.delete_pool(pool)
            case ("pools", pool, "status"):
                self.put_history(pool, None)
                self.put_spares(pool, {})
                self.put_trial(pool, "")

    async def _load_tokenizer(self, record: EndpointRecord) -> None:
        """Load the endpoint's tokenizer from this host, or start fetching it from the endpoint's node."""
        digest = record.tokenizer_digest
        if self._tokenizers.get(digest) is not None or digest in self._fetching:
            return
        try:
            await self._tokenizers.load(record.tokenizer, digest)
        except ConfigError as error:
            if digest not in self._fetching:
                self._fetching[digest] = asyncio.create_task(self._fetch_tokenizer(digest, error))

    async def _fetch_tokenizer(self, digest: str, local_error: ConfigError) -> None:
        """Try the path and the node of each endpoint with this digest in turn, until one works or none is left."""
        delays = backoff(FIRST_RETRY_SECONDS, MAX_RETRY_SECONDS)
        tries = 0
        logged = False
        try:
            while records := [record for record in self.records() if record.tokenizer_digest == digest]:
                record = records[tries % len(records)]
                tries = tries + 1
                try:
                    await self._try_tokenizer(record)
                except ConfigError as error:
                    if not logged and tries > 1:  # the first try may come before the launch's key
                        logged = True
                        log.error(
                            "endpoint.unroutable",
                            **{**record_fields(record), **error_fields(local_error)},
                            fetch=error.message,
                        )
                    await asyncio.sleep(next(delays))
                    continue
                log.info("tokenizer.loaded", **record_fields(record), digest=digest)
                notify(self.on_capacity)
                return
        finally:
            del self._fetching[digest]

    async def _try_tokenizer(self, record: EndpointRecord) -> None:
        """Raises ConfigError."""
        try:
            await self._tokenizers.load(record.tokenizer, record.tokenizer_digest)
        except ConfigError:
            if self._daemons is None:
                raise
            data = await self._daemons.tokenizer(record, self.api_key(record.launch))
            await self._tokenizers.add(data, f"of node/{record.node}", record.tokenizer_digest)


def _is_ahead(known: Generation, stored: Generation | None) -> bool:
    """A generation is never deleted, lowered or given to another launch (R1)."""
    if stored is None or stored.generation < known.generation:
        return True
    return stored.generation == known.generation and stored.launch != known.launch


def _list_forgotten(
    records: list[EndpointRecord], known: Mapping[str, Generation], stored: Mapping[str, Generation]
) -> list[EndpointRecord]:
    ahead = {group for group, generation in known.items() if _is_ahead(generation, stored.get(group))}
    return [record for record in records if record.group in ahead]
