"""Keeps a group's next launch waiting at SGLang's launch gate, or loads it while the store is away (ADR 22).

Invariants: a standby has no generation and no key in the store; it loads only once the group's last launch is gone; it
is used only if a cold start would run the same; its failure never touches the group.
"""

import asyncio
import contextlib
import hashlib
import os
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace

from infctl import __version__
from infctl.domain.engine.flags import TOKENIZER_PATH, values_of
from infctl.domain.errors import StartFailed, StoreError
from infctl.domain.group.restart import RestartPolicy
from infctl.domain.group.standby import awaits_store, expects_launch, find_conflict, may_start
from infctl.domain.group.state import Group
from infctl.domain.ids import launch_id
from infctl.store.records.cluster import GroupSpec, PoolSpec, StandbyStatus
from infctl.store.spec_hash import launch_hash
from infctl_daemon.engine import plugin
from infctl_daemon.node.context import NodeContext
from infctl_daemon.node.launch import download, gate, lifecycle
from infctl_daemon.node.launch.adopt import AdoptionFailed, adopt
from infctl_daemon.node.launch.engine_info import adapters_of
from infctl_daemon.node.launch.prepare import attach_engine, check_engine, engine_env
from infctl_daemon.node.launch.state import Launch
from infctl_daemon.node.launch_lock import LaunchLock
from infctl_daemon.proc import exit_records, log_limit, stuck
from infctl_daemon.proc.state_file import StateFile
from infctl_daemon.proc.tree import WatchedProcess

SPEC_DELAY_SECONDS = 5.0  # after a daemon has listed the store, until its groups have seen their specs
POLL_SECONDS = 0.25
INPUTS_POLL_SECONDS = 30.0
LOADING_EARLY = "it loads while etcd does not answer, and serves once it is registered"
PLUGIN_NOT_LOADED = f"{gate.EXPOSED}, but the plugin did not load"
STOP_DEADLINE = 10.0
RETRY_POLICY = RestartPolicy(first_delay=2.0, max_delay=600.0)


class Standby:
    """One group's standby. `resolve_pool` returns the pool as a launch of that spec would get it."""

    def __init__(
        self,
        context: NodeContext,
        group: str,
        resolve_pool: Callable[[GroupSpec], Awaitable[PoolSpec | None]],
        on_change: Callable[[], None],
    ) -> None:
        self._context = context
        self._standby_context = replace(
            context, state=StateFile(context.state_dir / "standby"), launch_lock=LaunchLock(), is_standby=True
        )
        self._state = self._standby_context.state
        self._group = group
        self._resolve_pool = resolve_pool
        self._on_change = on_change
        self._group_state = Group(group)
        self._phase_began = time.monotonic()
        self._has_store_failed = False  # in the group's present phase
        self._active_launch: Launch | None = None
        self._lock = asyncio.Lock()  # the standby is either supervised or taken
        self._supervisor: asyncio.Task[None] | None = None
        self._watch: asyncio.Task[None] | None = None
        self._is_stopped = False
        self._failure = ""  # of the current standby
        self._failure_count = 0
        self._spec_due_at = 0.0
        self._retry_at = 0.0
        self._gate_deadline = 0.0
        self._checked_settings: tuple[GroupSpec, PoolSpec | None] | None = None
        self._next_inputs_check = 0.0
        self.seconds_to_gate = 0.0  # what a waiting standby saves
        self.launch: Launch | None = None
        self.status: StandbyStatus | None = None

    @property
    def is_waiting(self) -> bool:
        return self.status is not None and self.status.phase == "waiting" and not self._failure

    @property
    def is_loading(self) -> bool:
        return self.launch is not None and self.launch.loads_early

    @property
    def _awaits_store(self) -> bool:
        return self._has_store_failed and awaits_store(self._group_state, time.monotonic() - self._phase_began)

    @property
    def is_coming(self) -> bool:
        return self._spec is not None and (self.status is None or self.status.phase in ("pending", "starting"))

    @property
    def _spec(self) -> GroupSpec | None:
        """The group's latest spec, if it asks for a standby or needs one to load without the store."""
        entry = self._context.cluster.specs.get(self._group)
        if entry is None or self._is_stopped:
            return None
        spec, _ = entry
        may_load_early = len(spec.placement) == 1 and (self.is_loading or self._awaits_store)
        return spec if spec.standby or may_load_early else None

    def follow(self, group: Group, active_launch: Launch | None) -> None:
        """Note the group's state after a step, and supervise a standby if one is wanted."""
        if group.phase is not self._group_state.phase:
            self._phase_began = time.monotonic()
            self._has_store_failed = False
        self._group_state = group
        self._active_launch = active_launch
        if self._spec is not None:
            self._ensure_supervisor()

    def note_store_failure(self) -> None:
        self._has_store_failed = True

    def _ensure_supervisor(self) -> None:
        if self._supervisor is None or self._supervisor.done():
            self._supervisor = asyncio.create_task(self._supervise(), name=f"standby:{self._group}")

    async def adopt(self) -> None:
        """Take over the previous run's standby. What is left of a broken one is ended in the background."""
        recorded = self._state.read(self._group)
        if not recorded.unfinished:
            return
        if recorded.launch == self._context.state.read(self._group).launch:
            self._state.remove(self._group)  # that daemon died while it promoted the standby
            return
        with contextlib.suppress(AdoptionFailed):
            if launch := await adopt(self._standby_context, self._group, self._note_exit):
                launch.loads_early = not launch.gate_port
                self._begin(launch)
                self._spec_due_at = time.monotonic() + SPEC_DELAY_SECONDS
        self._ensure_supervisor()

    async def _supervise(self) -> None:
        if self.launch is None and self._state.read(self._group).unfinished:
            await lifecycle.end_recorded(self._standby_context, self._group, self._report_stuck)
        while self.launch is not None or self._spec is not None:
            try:
                await self._reconcile()
            except StoreError, TimeoutError:
                pass  # nothing changes on an inconclusive response (R5)
            except Exception as error:
                self._context.log_of(self._group).exception("cannot supervise the standby")
                self._set_status("failed", str(error))
                await asyncio.sleep(INPUTS_POLL_SECONDS)
            await asyncio.sleep(POLL_SECONDS)
        self.status = None
        self._on_change()

    async def _reconcile(self) -> None:
        if not self._context.cluster.listed and not self._is_stopped:
            self._spec_due_at = time.monotonic() + SPEC_DELAY_SECONDS
            return
        async with self._lock:
            spec = self._spec
            if spec is None:
                await self._end("it is no longer wanted")
            elif obstacle := self._find_obstacle(spec):
                await self._end(obstacle)
                self._set_status("blocked", obstacle)
            elif self._awaits_store and not self.is_loading:
                await self._load_early(spec)
            elif self.launch is not None:
                await self._check(self.launch, spec)
            elif self._is_due():
                if (pool := await self._resolve_pool(spec)) is not None:
                    await self._start(spec, pool, loads_early=False)
            elif not self._failure_count:
                self._set_status("pending", "it starts once the group is ready")

    def _is_due(self) -> bool:
        now = time.monotonic()
        return now >= self._retry_at and may_start(self._group_state, now - self._phase_began)

    def _find_obstacle(self, spec: GroupSpec) -> str:
        """Return why the group must not have a standby now, or ""."""
        has_gate = not self.is_loading and (self.launch is not None or not self._awaits_store)
        if has_gate and (conflict := find_conflict(hosts=len(spec.placement), dp=spec.dp, port=spec.port)):
            return conflict
        if has_gate and (why_off := plugin.why_off(spec)):
            return f"{gate.EXPOSED}, but {why_off}"
        now = time.monotonic()
        if now >= self._spec_due_at and not expects_launch(self._group_state, now - self._phase_began):
            return "the group is stopped"
        if self._active_launch is not None and self._active_launch.spec.placement != spec.placement:
            return "the next launch uses other GPUs"
        return self._context.gpus.refuse_standby(spec)

    async def _load_early(self, spec: GroupSpec) -> None:
        """Open the standby's gate, or start one without a gate. The claim takes it over once the store answers."""
        launch = self.launch
        if await self._context.gpus.refuse(spec):
            return
        if launch is None:
            if self._active_launch is not None and time.monotonic() >= self._retry_at:
                await self._start(spec, self._active_launch.pool, loads_early=True)
        elif failure := self._find_failure(launch):
            await self._fail(failure)
        elif launch.tree is not None and await gate.release(self._context, launch):
            launch.gate_port = 0
            launch.loads_early = launch.tree.loading = True
            launch.stage_began = time.monotonic()
            await lifecycle.record(self._standby_context, launch)
            self._set_status("starting")
            self._emit("standby.loading", launch, LOADING_EARLY)

    async def _start(self, spec: GroupSpec, pool: PoolSpec, *, loads_early: bool) -> None:
        launch = Launch(launch_id(self._group, os.urandom(5)), spec, pool, generation=0, loads_early=loads_early)
        launch.standby_inputs = await digest_inputs(self._context, spec, pool)
        await asyncio.to_thread(self._state.write, self._state.read(self._group).begun(launch.name, lease=0))
        self._standby_context.cores = dict(self._context.cores)
        self._begin(launch)
        if loads_early:
            self._emit("standby.loading", launch, LOADING_EARLY)

    def _begin(self, launch: Launch) -> None:
        self.launch = launch
        self._failure = ""
        self._watch = asyncio.create_task(self._run(launch))
        self._extend_deadline(launch)
        self._set_status("starting")

    def _extend_deadline(self, launch: Launch) -> None:
        self._gate_deadline = time.monotonic() + launch.spec.restart.load_deadline

    async def _run(self, launch: Launch) -> None:
        """Spawn the standby unless it was adopted, and keep track of its processes."""
        try:
            if launch.tree is None:
                await download.start(
                    self._standby_context,
                    launch,
                    lambda process: self._note_exit(launch, process),
                    lambda: self._extend_deadline(launch),
                )
            assert launch.tree is not None
            if not launch.ending and not self.is_waiting:
                self._set_status("starting")  # now with its pid
            log = exit_records.log_path(self._context.state_dir, launch.name)
            await asyncio.gather(launch.tree.keep_scanning(), log_limit.keep_bounded(log))
        except Exception as error:
            self._failure = str(error) or type(error).__name__

    def _note_exit(self, launch: Launch, process: WatchedProcess) -> None:
        if not launch.ending and not self._failure and (exited := lifecycle.exit_event(launch, process)):
            title, status = exited
            log = exit_records.log_path(self._context.state_dir, launch.name)
            self._failure = f"{title} ended with {status or 'an unknown status'}; see {log}"

    async def _check(self, launch: Launch, spec: GroupSpec) -> None:
        if failure := self._find_failure(launch):
            await self._fail(failure)
        elif launch.loads_early:
            return  # the store cannot say whether it is outdated; `offer` will ask
        elif await self._is_outdated(launch, spec):
            await self._end("the spec, the model or the software has changed")
        elif launch.tree is not None and not self.is_waiting:
            await self._check_gate(launch)

    async def _check_gate(self, launch: Launch) -> None:
        assert launch.tree is not None
        found = await gate.probe(self._context, launch)
        if found is gate.Gate.UNLOCKED:
            await self._fail(PLUGIN_NOT_LOADED)
        elif found is gate.Gate.LOCKED:
            await launch.tree.scan(deep=True)
            launch.tree.loading = False
            self.seconds_to_gate = time.time() - launch.started
            self._set_status("waiting")
            self._emit("standby.waiting", launch, "at the launch gate")

    def _find_failure(self, launch: Launch) -> str:
        if self._failure:
            return self._failure
        if launch.tree is not None and launch.tree.stopped:
            return "one of its processes was stopped by a signal"
        if self.is_waiting or launch.loads_early:
            return ""
        if launch.tree is not None and gate.is_exposed(launch):
            return PLUGIN_NOT_LOADED
        if time.monotonic() > self._gate_deadline:
            return f"it did not reach its launch gate within {launch.spec.restart.load_deadline:g} s"
        return ""

    async def _is_outdated(self, launch: Launch, spec: GroupSpec) -> bool:
        settings = (spec, self._context.cluster.pools.get(spec.pool))
        if settings == self._checked_settings and time.monotonic() < self._next_inputs_check:
            return False
        self._checked_settings = settings
        self._next_inputs_check = time.monotonic() + INPUTS_POLL_SECONDS
        pool = await self._resolve_pool(spec)
        return pool is not None and launch.standby_inputs != await digest_inputs(self._context, spec, pool)

    async def offer(self) -> str:
        """Return the standby's launch id for the group to claim. End one that is of no use, and return ""."""
        async with self._lock:
            launch = self.launch
            spec = self._spec
            if launch is None:
                return ""
            self._checked_settings = None
            has_spawned = launch.starting.is_set()
            if spec is None or launch.tree is None or not has_spawned or await self._is_outdated(launch, spec):
                await self._end("it does not match the next launch")
                return ""
            await launch.tree.scan()
            failure = self._find_failure(launch)
            if not failure and self.is_waiting and await gate.probe(self._context, launch) is gate.Gate.SILENT:
                failure = "its launch gate does not respond"
            if failure:
                await self._fail(failure)
                return ""
            return launch.name

    async def promote(self, claim: Launch, take_over: Callable[[Launch], None]) -> bool:
        """Hand the standby to `take_over` in place of `claim`. Return False if the claim must be started cold."""
        async with self._lock:
            launch = self.launch
            if launch is None:
                return False
            matches = launch.name == claim.name and launch.settings_hash == claim.settings_hash
            if not matches or self._failure or claim.ending:
                with contextlib.suppress(OSError):  # a cold start reports a broken disk
                    await self._end("it does not match the next launch")
                return False
            # No await until `take_over`: an exit or a kill must find the launch with one of its two owners.
            assert launch.tree is not None and launch.model is not None
            context = self._context
            launch.spec = claim.spec
            launch.pool = claim.pool
            launch.generation = claim.generation
            launch.lease = claim.lease
            if not launch.loads_early:
                launch.stage_began = claim.stage_began
            attach_engine(context, launch, launch.model)
            launch.tree.loading = True
            launch.tree.on_change = lambda: context.record_soon(lifecycle.record(context, launch))
            self._standby_context.launch_lock.leave(self._group, launch.name)
            context.launch_lock.register(self._group, launch.name)
            context.ports[self._standby_context.port_owner(self._group)] = context.ports.get(self._group, 0)
            context.ports[self._group] = launch.port
            self._failure_count = 0
            take_over(launch)
            await self._forget()
            await lifecycle.record(context, launch)  # also waits for earlier writes to the standby's file
            self._state.remove(self._group)
            return True

    async def _fail(self, why: str) -> None:
        await self._end(why, "standby.failed")
        self._failure_count += 1
        self._retry_at = time.monotonic() + RETRY_POLICY.delay(self._failure_count)
        self._set_status("failed", why)

    async def _end(self, why: str, event: str = "standby.ended") -> None:
        if (launch := self.launch) is None:
            return
        self._set_status("ending", why)
        await lifecycle.end(self._standby_context, launch, self._report_stuck)
        await self._forget()
        self._state.remove(self._group)
        await asyncio.to_thread(exit_records.prune_logs, self._context.state_dir, self._group, self._group_state.launch)
        self._emit(event, launch, why)

    async def _forget(self) -> None:
        await _cancel(self._watch)
        self.launch = None
        self._set_status("pending", "it starts once the group is ready")

    def _report_stuck(self, survivors: Sequence[stuck.StuckProcess]) -> None:
        self._set_status("ending", f"processes survived SIGKILL: {stuck.text(survivors)}")

    def _set_status(self, phase: str, message: str = "") -> None:
        launch = self.launch
        pid = launch.tree.main.pid if launch and launch.tree else 0
        status = StandbyStatus(phase=phase, launch=launch.name if launch else "", pid=pid, message=message)
        if status != self.status:
            self.status = status
            self._on_change()

    def _emit(self, kind: str, launch: Launch, message: str) -> None:
        self._context.log_of(self._group, launch.name).info(kind, message=message)
        self._context.events.emit(kind, f"group/{self._group}", message=message, launch=launch.name)

    async def stop(self) -> None:
        """End the standby, and start no other."""
        self._is_stopped = True
        if self._supervisor is not None:
            await asyncio.wait([self._supervisor], timeout=STOP_DEADLINE)

    async def close(self) -> None:
        """Stop supervising. The standby keeps waiting for the next daemon."""
        await _cancel(self._supervisor)
        await _cancel(self._watch)


async def _cancel(task: asyncio.Task[None] | None) -> None:
    if task is not None:
        task.cancel()
        await asyncio.wait([task])


async def digest_inputs(context: NodeContext, spec: GroupSpec, pool: PoolSpec) -> str:
    """Digest what a launch's command and model revision are made from. A standby reads its weights long after that."""
    try:
        # an image is fixed by its digest, and asking it could mean a pull
        engine_version = () if spec.image else (await check_engine(context, spec, lambda _: None)).version
    except StartFailed:
        engine_version = ()  # the start itself reports why
    settings = launch_hash(spec, pool.model, pool.kv_store)
    paths = [spec.model_path, spec.tokenizer, *adapters_of(spec.engine_args).values()]
    paths += values_of(spec.engine_args, TOKENIZER_PATH)
    inputs = (
        (settings, pool.routing, pool.canary_revision),
        (__version__, engine_version, sorted(engine_env(context, spec).items())),
        (context.address, context.engine_tls is None, context.containers.user),
        (spec.name in context.kv_events_failed, context.kv_store_failures.get(settings, 0)),
        [await asyncio.to_thread(_stat_files, path) for path in paths if os.path.isabs(path)],
    )
    return hashlib.sha256(repr(inputs).encode()).hexdigest()


def _stat_files(path: str) -> list[tuple[str, int, int]]:
    """Return the name, size and change time of a file, or of each file in a folder. Blocking."""
    try:
        names = sorted(entry.path for entry in os.scandir(path) if entry.is_file()) if os.path.isdir(path) else [path]
        return [(name, stat.st_size, stat.st_ctime_ns) for name, stat in zip(names, map(os.stat, names), strict=True)]
    except OSError:
        return []
