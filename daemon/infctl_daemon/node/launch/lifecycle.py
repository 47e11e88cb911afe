"""Starts, records and ends one launch on this host.

Invariants: nothing starts after the launch was told to end, or while another launch of the group is here; its processes
are recorded on disk before anyone else learns of them; it is gone only when no process can run any more and its files
in /dev/shm are removed.
"""

import asyncio
import contextlib
import re
import signal
import time
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import Any

import msgspec

from infctl.domain.errors import ConfigError, StartFailed
from infctl_daemon.engine import argv as command_line
from infctl_daemon.engine import kv_events, roles
from infctl_daemon.node.context import NodeContext
from infctl_daemon.node.launch import features, kv_store
from infctl_daemon.node.launch.prepare import key_path, prepare
from infctl_daemon.node.launch.spawn_request import container_request, remove_temporary, spawn_request
from infctl_daemon.node.launch.state import ExitInfo, Launch
from infctl_daemon.proc import drivers, exec_request, kill, log_limit, log_tail, procfs
from infctl_daemon.proc.container import Container
from infctl_daemon.proc.exit_records import log_path
from infctl_daemon.proc.oci import OciContainer
from infctl_daemon.proc.procfs import ProcessId
from infctl_daemon.proc.state_file import GroupState, RecordedProcess, remove_with_temporaries
from infctl_daemon.proc.tree import ProcessTree, WatchedProcess
from infctl_daemon.runtime import crash
from infctl_daemon.runtime.tasks import cancel_and_wait

TOO_LATE = "ended before it was started"
REMOVAL_TRIES = 17  # with doubling delays, that is a day and a half
# After a fatal signal, faulthandler lists the stacks of all threads. Its frames lack a traceback's comma before "in".
_OTHER_THREADS = re.compile(rb'(?P<own>^Current thread .*\n(?:  .*\n)*)|^  File ".*", line \d+ in .*', re.MULTILINE)


def create_tree(
    context: NodeContext, launch: Launch, main: ProcessId, on_exit: Callable[[WatchedProcess], None]
) -> ProcessTree:
    """Create the launch's process tree, which records each new process in the state file."""
    tree = ProcessTree(main, on_exit, lambda: context.record_soon(record(context, launch)), roles.is_serving_process)
    tree.container = launch.container
    return tree


async def start(
    context: NodeContext,
    launch: Launch,
    on_exit: Callable[[WatchedProcess], None],
    before_spawn: Callable[[], Awaitable[None]] | None = None,
) -> int:
    """Start the launch and return its main pid. Raises StartFailed, also if the launch was ended meanwhile."""
    try:
        if not await context.launch_lock.enter(launch.spec.name, launch.name, lambda: launch.ending):
            raise StartFailed(TOO_LATE)
        command = await prepare(context, launch)
        spawn = await _prepare_spawn(context, launch, command)
        if before_spawn is not None:
            await before_spawn()
        if launch.ending:
            raise StartFailed(TOO_LATE)
        launch.started = time.time()
        crash.point("spawn")
        launch.container = await spawn()
        crash.point("spawned")
        main = launch.container.main
        launch.tree = create_tree(context, launch, main, on_exit)
        launch.tree.begin(procfs.title(main.pid) or command.argv[2])
        await _write_state(context, launch)
        crash.point("recorded")
        return main.pid
    except ConfigError as error:
        raise StartFailed(error.message, reason=error.reason) from None
    except (OSError, ValueError) as error:
        raise StartFailed(f"cannot be started: {error}") from None
    finally:
        launch.starting.set()


async def _prepare_spawn(
    context: NodeContext, launch: Launch, command: command_line.EngineCommand
) -> Callable[[], Awaitable[Container]]:
    if launch.spec.image is None:
        return partial(
            context.containers.driver.start, await asyncio.to_thread(spawn_request, context, launch, command)
        )
    image = await context.images.get(launch.spec)
    request = await asyncio.to_thread(container_request, context, launch, command, image)
    return partial(context.images.runtime.start, launch.name, request, log_path(context.state_dir, launch.name))


async def record(context: NodeContext, launch: Launch) -> None:
    """Update the state file of a started launch. A full disk must not cost an engine that runs.

    The file already names the main process, from which the next daemon finds the others, and it checks them again.
    """
    try:
        await _write_state(context, launch)
    except OSError as error:
        context.log_of(launch.spec.name, launch.name).error("cannot update the state file", why=str(error))


async def _write_state(context: NodeContext, launch: Launch) -> None:
    """Write the launch and its live processes, main first, to the state file."""
    async with launch.recording:  # serialized, so that the last write has the newest state
        await asyncio.to_thread(context.state.write, _build_state(context, launch))


def _build_state(context: NodeContext, launch: Launch) -> GroupState:
    tree = launch.tree
    living = tree.living if tree else []
    main = [process for process in living if tree and process.ident == tree.main]
    rest = [process for process in living if tree and process.ident != tree.main]
    model = msgspec.to_builtins(launch.model)
    stage = "checked" if launch.checked else "started"
    return GroupState(
        group=launch.spec.name,
        generation=launch.generation,
        launch=launch.name,
        boot_id=procfs.boot_id(),
        port=launch.port,
        bootstrap_port=launch.bootstrap_port,
        address=launch.address,
        encrypted=launch.encrypted,
        count=context.state.read(launch.spec.name).count,
        processes=[
            RecordedProcess(process.ident.pid, process.ident.start, process.title, process.parent)
            for process in (*main, *rest)
        ],
        stage=stage if living else "",
        lease=launch.lease,
        started=launch.started,
        spec=msgspec.to_builtins(launch.spec),
        pool=msgspec.to_builtins(launch.pool),
        model=model,
        task=launch.task,
        plan=msgspec.to_builtins(launch.plan) if launch.plan else None,
        node_rank=launch.node_rank,
        answer=list(launch.canary.expected) if launch.canary else [],
        cache_salt=launch.engine.cache_salt if launch.engine else "",
        kv_events=launch.kv_feed is not None,
        gate_port=launch.gate_port,
        standby_inputs=launch.standby_inputs,
        start_seconds=launch.start_seconds,
        served=launch.settings_hash if launch.checked else "",
        container=launch.container.name if living and launch.container else "",
        shm=sorted(tree.shm) if tree and living else [],
        **launch.facts(),
    )


def watches(
    context: NodeContext, launch: Launch, publish_status: Callable[[], None] = lambda: None
) -> tuple[Coroutine[Any, Any, None], ...]:
    """Return the background tasks that run as long as the launch does."""
    assert launch.tree is not None
    log_limiter = log_limit.keep_bounded(log_path(context.state_dir, launch.name))
    coroutines = [
        launch.tree.keep_scanning(),
        launch.tree.poll_exits(),
        log_limiter,
        features.keep_reporting(context, launch),
    ]
    if launch.kv_identity:
        coroutines += kv_store.keep_swept(context, launch), kv_store.keep_counting(context, launch, publish_status)
    if launch.kv_feed is None:
        return tuple(coroutines)
    sockets = kv_events.sockets(context.run_dir, launch.name, kv_events.count_caches(launch.spec))
    log = context.log_of(launch.spec.name, launch.name)
    return *coroutines, launch.kv_feed.listen(sockets, log, context.containers.user)


def exit_event(launch: Launch, process: WatchedProcess) -> tuple[str, str] | None:
    """Return (title, status) if this process's exit ends the launch, else None."""
    if launch.tree is not None and process.ident == launch.tree.main:
        return process.title or "main process", launch.status_of(process)
    title = process.title
    if not roles.is_serving_process(title, process.parent):
        # it may have set its title after the last scan; the kernel keeps the short name until it is reaped
        stat = procfs.stat(process.ident.pid)
        title = stat.name if stat is not None and stat.ident == process.ident else title
    return (title, launch.status_of(process)) if roles.is_serving_process(title, process.parent) else None


async def end(context: NodeContext, launch: Launch, on_stuck: kill.OnStuck, grace_seconds: float = 0.0) -> None:
    """End every process and return when all are gone, or when `on_stuck` gives up those that survive SIGKILL.

    The main process gets SIGTERM and `grace_seconds`; 0 means SIGKILL at once.
    """
    launch.ending = True
    context.launch_lock.wake(launch.spec.name)
    tree = launch.tree
    crash.point("kill")
    if tree is not None and not grace_seconds:
        tree.kill()  # before the first await, for the lowest latency
    await launch.starting.wait()
    tree = launch.tree
    if tree is not None:
        if grace_seconds:
            await _terminate(launch, tree, grace_seconds)
        await kill.kill_until_gone(tree, on_stuck)
        may_have_escaped = not launch.checked and not launch.spec.image
        if may_have_escaped and (escaped := await _find_escaped(context, launch.name)):
            await kill.end_recorded(ProcessId(-1, 0), frozenset(escaped), None, on_stuck)
        if launch.container is not None:
            launch.exit_info = await _remove_container(context, launch.container)
        crash.point("killed")
        await asyncio.to_thread(_sweep_shm, launch, tree)  # while the state file still lists the names
        features.report(context, launch)
        if not context.is_standby and (launch.kv_feed is not None or launch.pool.kv_store):
            log = await asyncio.to_thread(_read_log_tail, context, launch)
            if launch.kv_feed is not None and kv_events.is_in_traceback(log):
                context.kv_events_failed.add(launch.spec.name)
            if not grace_seconds:
                kv_store.note_failure(context, launch, log)
    if launch.key_path is not None:
        await asyncio.to_thread(remove_temporary, context, launch.name)
        launch.key_path.unlink(missing_ok=True)  # likewise: no daemon cleans up a launch without processes
    if tree is not None:
        await record(context, launch)
        crash.point("swept")
        tree.close()
    context.launch_lock.leave(launch.spec.name, launch.name)


async def _find_escaped(context: NodeContext, launch: str) -> list[ProcessId]:
    """Find an engine that a wrapper has started outside the launch, by the key file in its arguments."""
    return await asyncio.to_thread(procfs.started_with, "--config", str(key_path(context, launch)))


def _read_log_tail(context: NodeContext, launch: Launch) -> bytes:
    """Leave out the stacks of threads that had no part in a crash."""
    try:
        log = log_tail.tail(log_path(context.state_dir, launch.name), 500).text
    except OSError:
        return b""
    return _OTHER_THREADS.sub(rb"\g<own>", log)


async def _remove_container(context: NodeContext, container: Container) -> ExitInfo:
    """Read the exit information from an empty container, then remove it."""
    try:
        exit_info = ExitInfo(await container.status(), container.oom_kills(), container.name)
        if not await container.remove():
            context.log.warning("cannot remove the launch's container", container=container.name)
            context.record_soon(_remove_later(container))
        return exit_info
    except StartFailed as error:
        context.log.warning("cannot query the launch's container", why=error.message)
        return ExitInfo()


async def _remove_later(container: Container) -> None:
    """Try until its last process has exited. What is left after that, the next daemon removes."""
    for doublings in range(REMOVAL_TRIES):
        await asyncio.sleep(2**doublings)
        with contextlib.suppress(StartFailed, OSError):
            if await container.remove():
                return


async def _terminate(launch: Launch, tree: ProcessTree, seconds: float) -> None:
    if tree.loading:
        await tree.scan(deep=True)  # it has no handler for SIGTERM yet, and so leaves its files in /dev/shm
    main = tree.watched.get(tree.main)
    if main is None or not main.alive:
        return
    tree.send_signal(main, signal.SIGTERM)
    hurry = asyncio.ensure_future(launch.hurry.wait())
    gone = asyncio.ensure_future(tree.wait_empty(seconds))
    try:
        while not hurry.done() and not gone.done() and main.alive:
            await asyncio.wait({hurry, gone}, timeout=0.2, return_when=asyncio.FIRST_COMPLETED)
    finally:
        await cancel_and_wait(hurry, gone)


def _sweep_shm(launch: Launch, tree: ProcessTree) -> None:
    kill.remove_from_shm(kill.left_in_shm(tree.shm, tree.pids(), launch.started))


async def find_container(context: NodeContext, state: GroupState) -> Container | None:
    """Find the container of a launch that a previous run recorded, if it exists."""
    name = state.container or (context.containers.driver.name_of(state.launch) if state.launch else "")
    # without a recorded process, only the container knows its members
    main = state.processes[0].ident if state.processes else ProcessId(-1, 0)
    if container := context.images.runtime.find(state.launch, main):
        return container
    try:
        return await drivers.find(name, main, context.state_dir, context.run_dir)
    except StartFailed as error:
        context.log.warning("cannot query the launch's container", why=error.message)
        return None


def _list_shm_names(state: GroupState, recorded: list[ProcessId]) -> set[str]:
    """Return a recorded launch's names in /dev/shm: those on record and those mapped now."""
    names = set(state.shm) if state.boot_id == procfs.boot_id() else set()
    return names.union(*(procfs.shared_memory(ident.pid) for ident in recorded if procfs.is_alive(ident)))


async def end_recorded(context: NodeContext, group: str, on_stuck: kill.OnStuck) -> ExitInfo:
    """Kill and clean up a launch from a previous run, and return its exit information."""
    state = context.state.read(group)
    recorded = [process.ident for process in context.state.leftovers(group)]
    if state.launch:
        # that daemon may have died between starting a process and recording it
        recorded += await asyncio.to_thread(procfs.find_by_env, command_line.MARK, state.launch)
    container = await find_container(context, state)
    if state.launch and not isinstance(container, OciContainer):
        recorded += await _find_escaped(context, state.launch)
    main = recorded[0] if recorded else ProcessId(-1, 0)
    mapped = await asyncio.to_thread(_list_shm_names, state, recorded)
    pids = await kill.end_recorded(main, frozenset(recorded), container, on_stuck)
    exit_info = await _remove_container(context, container) if container is not None else ExitInfo()
    await asyncio.to_thread(lambda: kill.remove_from_shm(kill.left_in_shm(mapped, pids, state.started)))
    if state.launch:
        await asyncio.to_thread(remove_temporary, context, state.launch)
        remove_with_temporaries(key_path(context, state.launch))
        kv_events.remove_sockets(context.run_dir, state.launch)
        exec_request.remove_files(context.run_dir, state.launch)
    await asyncio.to_thread(
        context.state.write,
        GroupState(
            group=group,
            generation=state.generation,
            launch=state.launch,
            port=state.port,
            count=state.count,
            node_rank=state.node_rank,
        ),
    )
    context.launch_lock.leave(group, state.launch)
    return exit_info
