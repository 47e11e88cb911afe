"""Wires up the node daemon and runs it until shutdown.

Invariants: each group has one loop for the rest of the daemon's run; an unreachable store starts and stops nothing
(R5); on shutdown, groups are stopped before the lease is revoked.
"""

import asyncio
import os
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

import aiohttp
import msgspec
import psutil

from infctl.adapters.etcd import EtcdStore
from infctl.adapters.request_store_finder import RequestStoreFinder
from infctl.config.node_defaults import GpuSettings
from infctl.config.security.read_api import ReadApi
from infctl.config.security.request_store import load_environment_credentials
from infctl.domain.causes import Cause
from infctl.domain.engine.env import inherit
from infctl.domain.errors import ConfigError
from infctl.domain.group import events as ev
from infctl.domain.group.restart import RestartPolicy
from infctl.domain.model import Limits
from infctl.ports.request_store import RequestStoreCredentials
from infctl.ports.store import Store
from infctl.ports.tls import TlsFiles
from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import (
    GroupSpec,
    NodeStatus,
)
from infctl.store.stamp import now_text
from infctl_daemon.controller.election import first_of
from infctl_daemon.controller.service import Controller
from infctl_daemon.engine.tls import EngineTls
from infctl_daemon.node.api.metrics_collector import node_metrics
from infctl_daemon.node.api.node_status import NodeReporter
from infctl_daemon.node.api.server import ReadApiServer
from infctl_daemon.node.api.targets import ScrapeTargets
from infctl_daemon.node.cluster.events import EventWriter
from infctl_daemon.node.cluster.gateways import GatewayPoller, poll_interval
from infctl_daemon.node.cluster.leases import SpareLease
from infctl_daemon.node.cluster.membership import Membership
from infctl_daemon.node.cluster.node_watcher import NodeWatcher
from infctl_daemon.node.cluster.rank_keys import RankKeys
from infctl_daemon.node.cluster.relay import NotificationRelay
from infctl_daemon.node.cluster.status import StatusWriter
from infctl_daemon.node.cluster.transactions import GroupTransactions
from infctl_daemon.node.context import HubSettings, NodeContext
from infctl_daemon.node.gpu import setup
from infctl_daemon.node.groups.cleanup import Cleanup
from infctl_daemon.node.groups.group_loop import GroupLoop, recorded_policy, restart_policy
from infctl_daemon.node.groups.members import MemberRegistry
from infctl_daemon.node.history import History
from infctl_daemon.node.host_conditions import HostConditions, list_probes
from infctl_daemon.node.images import Images, ImageSettings
from infctl_daemon.node.intents.reconciler import Reconciler
from infctl_daemon.node.launch import hosts, kv_folders
from infctl_daemon.node.launch.prepare import why_unsupported
from infctl_daemon.node.launch.pulls import Pulls
from infctl_daemon.node.launch.registrar import withdraw_ended
from infctl_daemon.node.launch.state import digest
from infctl_daemon.node.model_report import ModelReporter
from infctl_daemon.node.model_tasks import ModelTasks
from infctl_daemon.node.watch_handler import WatchHandler
from infctl_daemon.proc import drivers
from infctl_daemon.proc.container import Kind
from infctl_daemon.proc.engine_user import EngineUser
from infctl_daemon.proc.state_file import GroupState, StateFile
from infctl_daemon.runtime.etcd_options import EtcdTarget
from infctl_daemon.runtime.log import Logger
from infctl_daemon.runtime.recorder import Recorder
from infctl_daemon.runtime.tasks import cancel_and_wait

IDLE_TIMEOUT = 3.0  # SGLang closes an idle connection after 5 s, which must not coincide with a poll
STOP_DEADLINE = 40.0
STORE_GRACE = 3.0  # how long shutdown waits for an unreachable store


@dataclass(frozen=True, slots=True)
class NodeSettings:
    """Everything a daemon is started with."""

    etcd: EtcdTarget
    cluster: str
    node: str
    state_dir: Path
    run_dir: Path
    address: str  # where engines listen
    stop_groups: bool  # on shutdown; otherwise the next daemon adopts them
    log_level: str
    advertise: str = ""  # the engines' address for gateways, if different
    engine_tls: TlsFiles | None = None  # None: engines use plain HTTP
    limits: Limits = Limits()
    container: Kind | None = None  # None: the best kind that works on this host
    engine_user: EngineUser | None = None  # None: the daemon's own
    cleanup: Cleanup = Cleanup()
    read_api: ReadApi = ReadApi()
    gpu: GpuSettings = GpuSettings()
    hub: HubSettings = HubSettings()
    request_store: RequestStoreCredentials | None = None  # None: from the environment
    inherit_env: bool = False
    other_certificates: tuple[TlsFiles, ...] = ()  # only for their expiry metric
    images: ImageSettings = ImageSettings()
    labels: dict[str, str] = field(default_factory=dict)


class Agent:
    """Runs until `stop` is set. Setting `hurry` cuts a graceful shutdown short."""

    def __init__(self, settings: NodeSettings, log: Logger, store: Store | None = None) -> None:
        self._settings = settings
        self._log = log
        self._store = store or EtcdStore(settings.etcd.endpoints, tls=settings.etcd.tls)
        self._keys = Keys(settings.cluster)
        self._loops: dict[str, GroupLoop] = {}
        self._tasks: list[asyncio.Task[Any]] = []
        self._limits = settings.limits
        self._memory_bytes = psutil.virtual_memory().total  # the status must also go out when no file can be opened
        self._controller = Controller(
            self._store, self._keys, settings.node, settings.limits.lease_ttl, log, self._run_leader_tasks
        )
        self._targets = ScrapeTargets(self._store, self._keys, settings.node)
        self.stop = asyncio.Event()
        self.hurry = asyncio.Event()
        self.synced = asyncio.Event()
        self._history_checked = asyncio.Event()
        self.must_start_over = False  # the store was replaced, and the groups were left running

    async def run(self) -> None:
        settings = self._settings
        keys = self._keys
        store = self._store
        for folder in (settings.state_dir, settings.run_dir):
            folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        group_files = StateFile(settings.state_dir)
        member_files = StateFile(settings.state_dir / "parts")
        containers = await drivers.choose(
            settings.state_dir, settings.run_dir, [settings.container] if settings.container else drivers.KINDS
        )
        self._log.info("process container selected", container=containers.text)
        states = [file.read(group) for file in (group_files, member_files) for group in file.groups()]
        driver = containers.driver
        in_use = {group.container for group in states}
        in_use |= {driver.name_of(group.launch) for group in states if group.launch}
        await drivers.sweep(driver, in_use)
        self._membership = Membership(
            store, keys, settings.node, settings.limits.lease_ttl, self._log, self._on_lease_held, self._on_lease_ended,
            previous_lease=group_files.node.lease, save_lease=group_files.save_lease, engines_at=settings.address,
        )  # fmt: skip
        spare_lease = SpareLease(store)
        events = EventWriter(store, keys, settings.node)
        containers = replace(containers, user=settings.engine_user)
        images = Images(settings.images, settings.state_dir, containers, store, keys, events)
        standbys = StateFile(settings.state_dir / "standby")
        recorded = [*states, *map(standbys.read, standbys.groups())]
        images.runtime.abandon_all_but([group.launch for group in recorded if group.unfinished])
        share = partial(settings.engine_user.share, within=settings.run_dir) if settings.engine_user else None
        engine_tls = (
            EngineTls(settings.engine_tls, settings.address, settings.run_dir / "tls", self._log, share)
            if settings.engine_tls
            else None
        )
        async with (
            aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0, force_close=True)) as http,
            aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0, keepalive_timeout=IDLE_TIMEOUT)) as http_pool,
        ):
            self._context = NodeContext(
                node=settings.node,
                address=settings.address,
                store=store,
                valkey=RequestStoreFinder(
                    store,
                    root=keys.root,
                    key=keys.request_store,
                    read_credentials=lambda: settings.request_store or load_environment_credentials(),
                ),
                keys=keys,
                limits=self._limits,
                transactions=GroupTransactions(store, keys, settings.node, spare_lease),
                events=events,
                status=StatusWriter(store),
                rank_keys=RankKeys(store, keys, lambda: self._membership.lease),
                state=group_files,
                state_dir=settings.state_dir,
                run_dir=settings.run_dir,
                http=http,
                http_pool=http_pool,
                engine_tls=engine_tls,
                recorder=Recorder(f"noded-{settings.node}"),
                log=self._log,
                containers=containers,
                images=images,
                advertise=settings.advertise,
                hub=settings.hub,
                inherited_env=inherit(os.environ, settings.address) if settings.inherit_env else {},
                lease=lambda: self._membership.lease,
            )
            self._context.counters.drilled_at = group_files.node.drilled
            for group_state in states:
                if group_state.unfinished:
                    self._context.launch_lock.register(group_state.group, group_state.launch)
            self._pulls = Pulls(self._context, settings.labels, self._publish_node_status)
            self._models = ModelReporter(self._context, self._publish_model_report)
            self._model_tasks = ModelTasks(self._context, settings.labels, self._models.refresh)
            self._host = HostConditions(lambda: list_probes(self._context), self._publish_node_status)
            self._members = MemberRegistry(replace(self._context, state=member_files))
            self._history = History(self._context, member_files)
            self._gpus = setup.create_watch(
                settings.gpu, self._context, self._loops, self._members, self._publish_node_status
            )
            self._api = self._build_read_api()
            self._watch_handler = WatchHandler(
                self._context,
                self._loops,
                self._members,
                self._apply_spec,
                self._publish_node_status,
                self._on_policy_changed,
            )
            try:
                await self._api.open()
                await self._run_until_stopped(spare_lease)
            finally:
                await self._api.close()
                await cancel_and_wait(*self._tasks)
                await self._model_tasks.close()
                for loop in self._loops.values():
                    await loop.close()
                await self._members.close()
                self._context.recorder.close()
                self._context.port_reservations.close()
                await self._context.valkey.close()
                await store.close()

    async def _run_until_stopped(self, spare_lease: SpareLease) -> None:
        context = self._context
        standbys = StateFile(context.state_dir / "standby")
        ended = []
        for group in context.state.groups():
            recorded = context.state.read(group)
            if not recorded.unfinished:
                ended.append(recorded)
            if recorded.unfinished or standbys.read(group).unfinished:
                self._ensure_loop(group, recorded_policy(recorded.spec))  # adopt or kill it, even without the store
        self._members.adopt_previous()
        store = self._store
        keys = self._keys
        watcher = NodeWatcher(store, keys, context.node, self._log, self._on_change, self._running_groups)
        context.cluster.watched = watcher.groups
        self._start_tasks(spare_lease.maintain(), context.events.run(), context.status.run(), self._hold_lease())
        self._start_tasks(self._history.run(), store.wait_replaced())
        self._start_tasks(
            context.rank_keys.run(),
            kv_folders.keep_tidy(context, self.synced),
            self._settings.cleanup.run(context.state_dir, self.synced, store, keys, context.launch_lock),
        )
        if context.engine_tls is not None:
            self._start_tasks(context.engine_tls.run())
        if self._gpus is not None:
            self._start_tasks(self._gpus.run())
        self._start_tasks(self._watch_store(watcher, ended), self._api.run(), self._pulls.run(), self._host.run())
        self._start_tasks(self._models.run(), self._targets.run())
        self._start_tasks(self._controller.run())
        controller_task = self._tasks[-1]
        stopping = asyncio.ensure_future(self.stop.wait())
        try:
            await asyncio.wait([stopping, *self._tasks], return_when=asyncio.FIRST_COMPLETED)
        finally:
            stopping.cancel()
        for task in self._tasks:
            if task.done() and not task.cancelled() and (error := task.exception()) is not None:
                self._log.error("a daemon task failed; shutting down", part=task.get_name(), exc_info=error)
        self.must_start_over = bool(store.replaced) and not self.stop.is_set()
        controller_task.cancel()  # first, so that another daemon leads while this one stops
        await self._shut_down()
        await asyncio.wait([controller_task])

    @property
    def stop_groups(self) -> bool:
        """Whether groups are stopped on shutdown."""
        return self._settings.stop_groups

    @stop_groups.setter
    def stop_groups(self, wanted: bool) -> None:
        self._settings = replace(self._settings, stop_groups=wanted)

    def adopt_limits(self, limits: Limits) -> None:
        """Apply new timers to future work. The lease TTL does not change. Raises ConfigError."""
        new_limits = replace(limits, lease_ttl=self._settings.limits.lease_ttl)
        if problems := new_limits.problems():
            raise ConfigError("; ".join(sentence for _, sentence in problems))
        self._limits = new_limits
        if hasattr(self, "_context"):  # otherwise the context gets them when it is created
            self._context.limits = new_limits
        if hasattr(self, "_members"):
            self._members.adopt_limits(new_limits)

    def _start_tasks(self, *coroutines: Any) -> None:
        for coroutine in coroutines:
            self._tasks.append(asyncio.get_running_loop().create_task(coroutine, name=coroutine.__qualname__))

    def _build_read_api(self) -> ReadApiServer:
        membership = self._membership

        def on_listening(url: str, for_gateways: str) -> None:
            self._context.read_api = for_gateways
            membership.publish_address(url)

        reporter = NodeReporter(
            self._context,
            self._loops,
            self._members.loops,
            record=lambda: membership.record,
            lease_state=lambda: membership.holding,
            listed=self.synced.is_set,
        )
        reporter.gpus = self._gpus
        reporter.list_targets = self._targets.build_groups
        reporter.collect_metrics = lambda: chain(
            node_metrics(self._context, self._loops, membership, self._targets), self._controller.metrics()
        )
        settings = self._settings
        return ReadApiServer(
            settings.read_api, reporter, self._log, on_listening, settings.address, settings.engine_tls
        )

    def _on_change(self, key: str, value: bytes | None, revision: int) -> None:
        self._history.note_change(key)
        self._model_tasks.changed(key, value, revision)
        self._watch_handler.changed(key, value, revision)

    async def _hold_lease(self) -> None:
        await self._history_checked.wait()
        await self._membership.run()

    async def _watch_store(self, watcher: NodeWatcher, ended: list[GroupState]) -> None:
        await watcher.read_with_retries(self._history.check)
        self._history_checked.set()
        for state in ended:
            await watcher.read_with_retries(partial(withdraw_ended, self._context, state))
        revision = await watcher.list()
        self._context.cluster.listed = True
        self.synced.set()
        for loop in self._loops.values():
            loop.executor.hosts_changed(loop.state.launch)
            loop.publish_status()
        self._end_unwanted()
        self._members.begin()
        self._publish_node_status()
        self._watch_handler.intents.begin()
        interval = poll_interval(self._settings.limits)
        gateways = GatewayPoller(self._store, self._keys.gateways, self._log, self._watch_handler.changed, interval)
        await asyncio.gather(watcher.follow(revision), gateways.run(self._watch_handler.orphans.begin))

    async def _run_leader_tasks(self) -> None:
        relay = NotificationRelay(self._store, self._keys, self._log)
        reconciler = Reconciler(self._store, self._keys, relay.assignments, self._log)
        await first_of(relay.run(), reconciler.run())

    def _running_groups(self) -> set[str]:
        """Return the groups that have a launch or a member on this node."""
        if not self._context.cluster.listed:  # one that has ended since we started still needs its last status
            return self._loops.keys() | self._members.running
        return {name for name, loop in self._loops.items() if loop.begun or loop.processes_left} | self._members.running

    def _end_unwanted(self) -> None:
        """Stop adopted groups that the store no longer assigns to this node."""
        keys = self._keys
        specs = self._context.cluster.specs
        for group, loop in self._loops.items():
            if group not in specs and keys.group_spec(group) not in self._watch_handler.unreadable:
                loop.post(ev.SpecDeleted(Cause.DELETED))

    def _ensure_loop(self, group: str, restart: RestartPolicy) -> GroupLoop:
        if group not in self._loops:
            loop = GroupLoop(self._context, group, restart)
            self._loops[group] = loop
            loop.begin()
            if self._membership.lease:
                loop.post(ev.LeaseHeld(self._membership.lease))
            self._publish_node_status()
        return self._loops[group]

    def _on_lease_held(self, lease: int) -> None:
        self._controller.registered.set()
        self._context.rank_keys.leased()
        for loop in self._loops.values():
            loop.post(ev.LeaseHeld(lease))

    def _on_lease_ended(self) -> None:
        self._controller.registered.clear()
        for loop in self._loops.values():
            loop.post(ev.LeaseEnded())

    def _apply_spec(self, spec: GroupSpec) -> None:
        if self.stop.is_set():
            return
        loop = self._ensure_loop(spec.name, restart_policy(spec))
        loop.adopt_policy(restart_policy(spec))
        if (hold := self._context.cluster.holds.get(spec.name)) is not None:
            loop.post(ev.GroupHeld(hold.state))
            reason = f": {hold.reason}" if hold.reason else ""
            loop.hold(f"{hold.state} by {hold.actor}{reason}")
            return
        cordoned = self._context.cluster.find_cordon(spec)
        if cordoned and not loop.begun:
            loop.hold(f"waiting: {cordoned} is cordoned")
            return
        if spec.pool not in self._context.cluster.pools:
            loop.hold(f"waiting for pool {spec.pool}, which does not exist")
            return
        if obstacle := why_unsupported(spec):
            loop.hold(obstacle)
            return
        if not loop.begun and (obstacle := hosts.find_obstacle(self._context, spec)):
            loop.hold(obstacle)  # released when that host registers
            return
        loop.hold_reason = ""
        loop.post(ev.SpecApplied(digest(spec)))

    def _on_policy_changed(self) -> None:
        if self._gpus is not None:
            self._gpus.policy_changed()

    def _publish_model_report(self) -> None:
        if self.synced.is_set():
            self._publish_node_status()

    def _publish_node_status(self) -> None:
        status = NodeStatus(
            node=self._settings.node,
            labels=self._settings.labels,
            cpus=os.cpu_count() or 0,
            memory_bytes=self._memory_bytes,
            groups=sorted(self._context.cluster.specs),
            pulls=self._pulls.statuses,
            models=self._models.report,
            conditions=[*setup.conditions(self._settings.gpu, self._gpus), *self._host.conditions],
        )
        if self._gpus is not None:
            gpus, findings = self._gpus.records()
            status = msgspec.structs.replace(status, gpus=gpus, gpu_findings=findings, gpu_driver=self._gpus.driver)
        stamped = msgspec.structs.replace(status, updated_at=now_text())
        key = self._keys.node_status(self._settings.node)
        self._context.status.set(key, encode(stamped), compare=encode(status))

    async def _shut_down(self) -> None:
        """Shut down: leave the groups and the lease for the next daemon, or stop them and revoke it."""
        self.stop.set()
        await self._watch_handler.orphans.close()
        await self._watch_handler.intents.close()  # the next daemon resumes open intents
        running_groups = [loop.name for loop in self._loops.values() if loop.processes_left]
        running_groups += [member.name for member in self._members.loops.values() if member.processes_left]
        if self.must_start_over:
            return
        if self._settings.stop_groups:
            await self._stop_groups()
            await kv_folders.free_memory(self._context)
        elif running_groups:
            self._log.info("leaving groups running", groups=running_groups, lease_s=self._settings.limits.lease_ttl)
        await asyncio.gather(self._context.events.flush(1.0), self._context.status.flush(1.0))
        await self._membership.stop(revoke=self._settings.stop_groups)

    async def _stop_groups(self) -> None:
        """Stop all groups within a deadline. A second signal kills them immediately."""
        for loop in self._loops.values():
            loop.post(ev.SpecDeleted(Cause.DAEMON_STOPPED))
        hurrying = asyncio.get_running_loop().create_task(self._kill_when_hurried())
        loops = list(self._loops.values())
        try:
            stopping = asyncio.ensure_future(self._members.stop(STOP_DEADLINE))
            gone = await asyncio.gather(*(loop.wait_idle(STOP_DEADLINE, gone_is_enough=True) for loop in loops))
            members_left = await stopping
            await asyncio.gather(*(loop.executor.standby.stop() for loop in loops))
            await asyncio.gather(*(loop.wait_idle(STORE_GRACE) for loop in loops))
        finally:
            hurrying.cancel()
        groups_left = [loop.name for loop, is_gone in zip(loops, gone, strict=True) if not is_gone] + members_left
        if groups_left:
            self._log.error("groups could not be stopped in time", groups=groups_left)

    async def _kill_when_hurried(self) -> None:
        await self.hurry.wait()
        for loop in self._loops.values():
            loop.executor.hurry()
