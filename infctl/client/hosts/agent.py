"""`infctl cluster agent`: keeps a host's certificates, etcd endpoints, settings, revocations and API keys current.

On a control host it also serves joins, completes removals, takes snapshots and follows a restore. Invariants: requests
never depend on it; a job that fails is logged once, tried again, and holds up no other.
"""

import asyncio
import contextlib
import json
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

from msgspec.structs import replace

from infctl import __version__
from infctl.adapters.sdnotify import Notifier
from infctl.client.hosts import api, certificates, etcd_member, people, revocations, settings_files, snapshots, units
from infctl.client.hosts.registry import Registry
from infctl.client.hosts.server import JoinServer
from infctl.client.hosts.state import FOLDER, ClusterInfo, HostState, Reply, lock_host, require_state
from infctl.client.ops.identities import list_controls, list_identities
from infctl.config.replace_file import replace_file
from infctl.domain.errors import InfctlError, NodeUnreachable, StoreUnavailable
from infctl.store.records.access import HostReport
from infctl.store.records.settings import Settings

CONTROL_SECONDS = 2.0  # until a revoked key is refused
WORKER_SECONDS = 5.0  # well below a gateway's grace for a lost lease, which a restore must not outlast
SNAPSHOT_RETRY_SECONDS = 15.0  # a new member has a quorum by then
CLEANUP_SECONDS = 30.0  # well within the shortest retention of request data, which is two minutes
BOOT_WAIT_SECONDS = 15.0  # enough for the network and an election; then the daemons start with the settings they have
SETTINGS_RETRY_SECONDS = 300.0  # each try may restart a daemon twice
LEARNER_SECONDS = etcd_member.STEP_SECONDS + 30.0  # its join has given up or was killed


class Agent:
    def __init__(self, log: Callable[[str], None]) -> None:
        self._log = log
        self._server = JoinServer(self._get_registry)
        self._registry: Registry | None = None
        self._connected_to: ClusterInfo | None = None
        self._learners: dict[int, float] = {}  # when each was first seen
        self._problems: dict[str, str] = {}
        self._last_snapshot_at: float | None = None  # on the monotonic clock, since the wall clock can jump
        self._settings_id = ""  # of the last try
        self._settings_problem = ""
        self._settings_retry_at = 0.0
        self._is_current = asyncio.Event()

    async def run(self) -> None:
        state = require_state()
        if state.unfinished:  # the command that starts us sees to the settings
            self._is_current.set()
        if not state.is_control:
            await asyncio.gather(self._let_daemons_start(), self._repeat("sync", self._sync_worker, WORKER_SECONDS))
            return
        await self._renew_control(state)
        await self._server.open(state.address)
        await asyncio.gather(
            self._let_daemons_start(),
            self._repeat("settings", self._sync_settings, CONTROL_SECONDS),
            self._repeat("renewal", self._renew_control, CONTROL_SECONDS),
            self._repeat("restore", self._follow_restore, CONTROL_SECONDS),
            self._repeat("sync", self._sync_control, CONTROL_SECONDS),
            self._repeat("people", lambda state: people.sync_control(self._get_registry(), state), CONTROL_SECONDS),
            self._repeat("snapshot", self._take_snapshot, SNAPSHOT_RETRY_SECONDS),
            self._repeat("revocations", self._enforce_revocations, CONTROL_SECONDS),
            self._repeat("cleanup", _remove_request_data, CLEANUP_SECONDS),
        )

    async def _let_daemons_start(self) -> None:
        """systemd starts them once we are ready."""
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._is_current.wait(), BOOT_WAIT_SECONDS)
        Notifier.from_environment().ready("running")

    async def _repeat(self, name: str, job: Callable[[HostState], Awaitable[None]], interval: float) -> None:
        while True:
            problem = ""
            try:
                state = require_state()
                if not state.unfinished or job == self._renew_control:
                    await job(state)
            except (InfctlError, OSError) as error:
                problem = "; ".join(filter(None, (str(error), getattr(error, "hint", ""))))
            if problem != self._problems.get(name, ""):
                self._log(f"{name}: {problem or 'works again'}")
            self._problems[name] = problem
            await asyncio.sleep(interval)

    def _build_report(self, state: HostState) -> HostReport:
        values, overridden = settings_files.read_values(state)
        return HostReport(
            version=__version__,
            certificates=certificates.read_expiries(state.kind),
            snapshot_at=snapshots.last_taken_at() if state.is_control else 0.0,
            snapshot_problem=self._problems.get("snapshot") or self._problems.get("cleanup", ""),
            snapshot_seconds=state.cluster.snapshot_seconds,
            settings=values,
            settings_id=self._settings_id,
            settings_problem=self._settings_problem,
            overridden=overridden,
        )

    async def _sync_worker(self, state: HostState) -> None:
        requests = certificates.make_signing_requests(state.kind) if _is_renewal_due(state) else {}
        ca = (FOLDER / "ca.pem").read_text()

        def sync(**fields: object) -> Awaitable[Reply]:
            return api.call(api.list_servers(state.cluster), ca, "sync", api.build_request(state, **fields))

        report = self._build_report(state)
        reply = await sync(signing_requests=requests, report=report, revocations_digest=revocations.read_digest())
        people.save_people(reply.people)
        if reply.files:
            await self._save_certificates(state, reply.files)
        await self._adopt(state, reply.cluster)
        await self._take_settings(state, reply.settings)
        if reply.revocations is not None:
            await revocations.exchange(reply.revocations, lambda entries: sync(revocations=entries))

    async def _enforce_revocations(self, state: HostState) -> None:
        if not state.must_rejoin:
            await revocations.enforce(self._get_registry(), snapshots.SECRETS)

    async def _sync_settings(self, state: HostState) -> None:
        settings, is_new = await self._get_registry().read_settings(state.identity)
        await self._take_settings(state, settings, is_new=is_new)

    async def _take_settings(self, state: HostState, settings: Settings | None, *, is_new: bool = False) -> None:
        """A failure is kept for the report."""
        if settings is not None and (settings.id != self._settings_id or time.monotonic() >= self._settings_retry_at):
            problem = ""
            try:
                await self._apply_settings(state, settings, is_new=is_new)
            except (InfctlError, OSError) as error:
                problem = str(error)
                self._log(f"settings: {problem}")
            self._settings_id = settings.id
            self._settings_problem = problem
            self._settings_retry_at = time.monotonic() + SETTINGS_RETRY_SECONDS if problem else 0.0
        self._is_current.set()

    async def _apply_settings(self, state: HostState, settings: Settings, *, is_new: bool) -> None:
        if state.is_control and state.cluster.with_settings(settings) != state.cluster:
            async with lock_host():
                state = require_state()
                state.cluster = state.cluster.with_settings(settings)
                certificates.sign_own(state)  # the gateway loads its new names by itself
                state.save()
        if outdated := settings_files.list_outdated(state, settings):
            self._log(f"applying the settings {settings.id} for {' and '.join(outdated)}")
            async with lock_host():
                await settings_files.apply(state, settings, is_new=is_new)
        settings_files.prune(state, settings)

    async def _renew_control(self, state: HostState) -> None:
        if _is_renewal_due(state):
            requests = certificates.make_signing_requests(state.kind)
            await self._save_certificates(state, certificates.sign(state.identity, state.cluster, requests))
        self._server.load_certificate()  # a command may have renewed it too

    async def _save_certificates(self, state: HostState, files: dict[str, str]) -> None:
        had_expired = certificates.seconds_left(state) <= 0
        certificates.save_files(files)
        self._log("renewed the certificates")
        if had_expired:  # they may have refused to start
            await units.restart_daemons(state)

    async def _adopt(self, state: HostState, cluster: ClusterInfo) -> None:
        old = state.cluster
        if cluster == old or cluster.restored_at < old.restored_at:
            return
        async with lock_host():
            if require_state() != state:
                return
            state.cluster = cluster
            units.write_endpoints(state)
            if set(cluster.controls) - set(old.controls) or cluster.restored_at != old.restored_at:
                self._log(f"restarting the daemons for etcd at {', '.join(cluster.controls)}")
                await units.restart_daemons(state)
            state.save()
            if state.is_control:
                units.write_context(state, make_current=False)

    def _get_registry(self) -> Registry:
        if self._registry is None:
            raise StoreUnavailable("it is not connected to etcd yet")
        return self._registry

    async def _connect(self, state: HostState) -> Registry:
        if self._registry is None or self._connected_to != state.cluster or self._registry.store.is_replaced:
            old = self._registry
            self._registry = Registry(state.cluster.name, [state.address, *state.other_controls])
            if old:
                await old.aclose()
            await self._registry.grant({})  # an upgrade may have changed the roles
            self._connected_to = state.cluster
        return self._registry

    async def _sync_control(self, state: HostState) -> None:
        if state.must_rejoin:
            return
        registry = await self._connect(state)
        records = await registry.export_access()
        if require_state() != state:  # a restore has begun, and these may be the snapshot's
            return
        save_access(registry, records)  # also on a removed host, whose gateway serves until it leaves
        await registry.check_in(api.build_request(state, report=self._build_report(state)))
        if registry.keys.settings not in records:  # 0.4.0 has made the cluster
            await registry.create_settings(state.cluster)
        controls = list_controls(await list_identities(registry.store, registry.keys))
        await self._adopt(state, replace(state.cluster, controls=controls or state.cluster.controls))
        await self._remove_stale_learners(registry)
        await registry.reconcile()

    async def _remove_stale_learners(self, registry: Registry) -> None:
        """One would block every other join."""
        now = time.monotonic()
        members = await registry.admin.members()
        self._learners = {member.id: self._learners.get(member.id, now) for member in members if member.learner}
        for member_id, seen_at in self._learners.items():
            if now - seen_at > LEARNER_SECONDS:
                await registry.admin.remove_member(member_id)

    async def _follow_restore(self, state: HostState) -> None:
        ca = (FOLDER / "ca.pem").read_text()
        current_peers = []
        for address in state.other_controls:
            try:
                cluster = (await api.call([address], ca, "info")).cluster
            except NodeUnreachable:
                continue
            if cluster.restored_at > state.cluster.restored_at:
                await self._leave_old_etcd(state, address, ca)
            if cluster.restored_at == state.cluster.restored_at:
                current_peers.append(address)
        if state.must_rejoin:
            await api.call(current_peers, ca, "sync", api.build_request(state))  # it may have been removed
            async with lock_host():
                if require_state() == state:
                    await etcd_member.join(state, current_peers)
                    state.must_rejoin = False
                    state.save()

    async def _leave_old_etcd(self, state: HostState, address: str, ca: str) -> None:
        self._log(f"{address} has a restored etcd; joining it")
        async with lock_host():
            if require_state() != state:
                return
            await etcd_member.stop()
            state.must_rejoin = True
            state.save()
        reply = await etcd_member.retry("check in", lambda: api.call([address], ca, "sync", api.build_request(state)))
        await self._adopt(state, reply.cluster)

    async def _take_snapshot(self, state: HostState) -> None:
        if self._last_snapshot_at is None:
            age = time.time() - snapshots.last_taken_at()
            self._last_snapshot_at = time.monotonic() - age
        if time.monotonic() - self._last_snapshot_at >= state.cluster.snapshot_seconds:
            self._log(f"saved {await snapshots.take(state, snapshots.SCHEDULED)}")
            self._last_snapshot_at = time.monotonic()
            snapshots.prune()


async def _remove_request_data(state: HostState) -> None:
    if not state.must_rejoin and snapshots.list_request_data():
        async with lock_host():
            if require_state() == state:
                await snapshots.remove_request_data(state)


def save_access(registry: Registry, records: dict[str, str]) -> None:
    """The gateway reads its keys from a file, so it has them also if it starts during an outage."""
    if registry.keys.ca_digest not in records:  # copying its lack of keys would lock every client out
        raise StoreUnavailable("etcd has been emptied; the API keys stay", hint="run infctl cluster restore FILE")
    records = revocations.drop_revoked(registry.keys, records)  # etcd may just have gone back
    entries = [json.loads(value) for key, value in records.items() if key.startswith(registry.keys.api_keys)]
    _write_if_changed(FOLDER / "keys.yaml", units.KEYS_HEADER + json.dumps({"keys": entries}, indent=1))
    _write_if_changed(snapshots.ACCESS_FILE, json.dumps(records))


def _write_if_changed(path: Path, text: str) -> None:
    if not path.exists() or path.read_bytes() != text.encode():
        replace_file(path, text, mode=0o600)


def _is_renewal_due(state: HostState) -> bool:
    """Half of the lifetime is left to repair whatever blocks a renewal."""
    return certificates.seconds_left(state) < state.cluster.certificate_seconds / 2
