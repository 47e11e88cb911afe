"""Adopts a launch from the daemon's previous run, using only the state file and the running processes.

A launch is adopted only if its key file exists and its main and serving processes are the recorded ones (pid, start
time, boot). Its registration in the store is checked later, when the launch is published.
"""

import asyncio
from collections.abc import Callable
from typing import Any

import msgspec
import yaml

from infctl.domain.causes import Cause
from infctl.domain.errors import StartFailed
from infctl.store.records.cluster import GroupSpec, LaunchPlan, PoolSpec
from infctl_daemon.engine import roles
from infctl_daemon.engine.identity import ModelIdentity
from infctl_daemon.engine.kv_events import count_caches
from infctl_daemon.node.context import NodeContext
from infctl_daemon.node.launch.kv_feed import KvFeed
from infctl_daemon.node.launch.lifecycle import create_tree, find_container, record
from infctl_daemon.node.launch.prepare import attach_engine, key_path
from infctl_daemon.node.launch.state import Launch
from infctl_daemon.proc import ports, procfs
from infctl_daemon.proc.container import Container
from infctl_daemon.proc.state_file import GroupState
from infctl_daemon.proc.tree import ProcessTree, WatchedProcess

MAX_TRIES = 3
RETRY_SECONDS = 0.5
WHILE_DOWN = "while the daemon was down"


class AdoptionFailed(Exception):
    """The launch cannot be adopted."""

    def __init__(self, reason: str, evidence: str) -> None:
        super().__init__(evidence)
        self.reason = reason
        self.evidence = evidence


async def adopt(context: NodeContext, group: str, on_exit: Callable[[Launch, WatchedProcess], None]) -> Launch | None:
    """Return the adopted launch, now watched, or None if the last one has ended. Raises only AdoptionFailed."""
    for _ in range(MAX_TRIES):
        try:
            return await _adopt(context, group, on_exit)
        except AdoptionFailed:
            raise
        except Exception:
            context.log_of(group).exception("could not adopt a launch")
            await asyncio.sleep(RETRY_SECONDS)
    raise AdoptionFailed(Cause.DAEMON_RESTARTED, "the launch could not be adopted; see the daemon's log")


async def _adopt(context: NodeContext, group: str, on_exit: Callable[[Launch, WatchedProcess], None]) -> Launch | None:
    state = context.state.read(group)
    if not state.unfinished:
        return None
    container = await find_container(context, state) if state.container else None
    check_living(state, await _read_exit_text(container, state))
    if state.address != context.address and not ports.is_local_address(state.address):
        evidence = f"it listens on {state.address}, but the host's address is now {context.address}"
        raise AdoptionFailed(Cause.DAEMON_RESTARTED, evidence)
    launch = _rebuild_launch(context, state)
    launch.container = container
    tree = await _watch_processes(context, launch, state, on_exit)
    launch.tree = tree
    launch.starting.set()
    if state.port:
        context.ports[context.port_owner(group)] = state.port
        context.port_reservations.take(state.port, state.address)
    await record(context, launch)
    return launch


def check_living(state: GroupState, exit_text: str = "") -> None:
    """Raise AdoptionFailed unless all of the launch's processes are alive. `exit_text` is about the main one."""
    if state.boot_id and state.boot_id != procfs.boot_id():
        raise AdoptionFailed(Cause.HOST_REBOOTED, "the host was rebooted")
    if not state.processes:
        raise AdoptionFailed(Cause.DAEMON_RESTARTED, "the launch had been claimed, but no process was recorded")
    _check_serving_processes(state, exit_text)


async def _read_exit_text(container: Container | None, state: GroupState) -> str:
    """Return the main process's exit status if it is still known; systemd retains it."""
    if container is None or not state.processes or procfs.is_alive(state.processes[0].ident):
        return ""
    try:
        return (await container.status()).text
    except StartFailed:
        return ""


def _check_serving_processes(state: GroupState, exit_text: str = "") -> None:
    """Raise AdoptionFailed, naming every serving process that has exited."""
    serving = (
        process
        for process in state.processes
        if process is state.processes[0] or roles.is_serving_process(process.title, process.parent)
    )
    ended = [
        f"{process.title or 'main process'} (pid {process.pid})"
        for process in serving
        if not procfs.is_alive(process.ident)
    ]
    if ended:
        evidence = f"{', '.join(ended)} exited {WHILE_DOWN}"
        raise AdoptionFailed(Cause.CRASH, f"{evidence}: {exit_text}" if exit_text else evidence)


def _rebuild_launch(context: NodeContext, state: GroupState) -> Launch:
    spec = _try_convert(state.spec, GroupSpec)
    pool = _try_convert(state.pool, PoolSpec)
    model = _try_convert(state.model or state.embedding_model, ModelIdentity)
    path = key_path(context, state.launch)
    try:
        keys = yaml.safe_load(path.read_text(encoding="utf-8"))
        key = keys["api-key"]
    except OSError, ValueError, KeyError, TypeError, yaml.YAMLError:
        key = None
    if spec is None or pool is None or model is None or not isinstance(key, str):
        raise AdoptionFailed(Cause.DAEMON_RESTARTED, f"{path} or the launch's state record is missing")
    launch = Launch(
        state.launch, spec, pool, state.generation, lease=state.lease, api_key=key, model=model, **state.facts()
    )
    launch.admin_key = str(keys.get("admin-api-key", key))
    launch.node_rank = state.node_rank
    launch.plan = _try_convert(state.plan, LaunchPlan)
    launch.address = state.address
    launch.port = state.port
    launch.encrypted = state.encrypted
    launch.bootstrap_port = state.bootstrap_port
    launch.started = state.started
    launch.key_path = path
    launch.kv_feed = KvFeed(launch.name, count_caches(spec)) if state.kv_events else None
    launch.gate_port = state.gate_port
    launch.standby_inputs = state.standby_inputs
    launch.start_seconds = state.start_seconds
    launch.checked = state.stage == "checked"
    canary = attach_engine(context, launch, model)
    canary.engine.task = state.task
    canary.resume(tuple(state.answer), context.store, context.keys)
    canary.engine.cache_salt = state.cache_salt
    return launch


def _try_convert[T](value: dict[str, Any] | None, kind: type[T]) -> T | None:
    try:
        return msgspec.convert(value, kind) if value is not None else None
    except msgspec.ValidationError:
        return None


async def _watch_processes(
    context: NodeContext, launch: Launch, state: GroupState, on_exit: Callable[[Launch, WatchedProcess], None]
) -> ProcessTree:
    tree = create_tree(context, launch, state.processes[0].ident, lambda process: on_exit(launch, process))
    tree.loading = not launch.checked
    tree.shm |= set(state.shm)
    for process in state.processes:
        tree.add(process.ident, process.title, process.parent)
    await tree.scan(deep=True)
    _check_serving_processes(state)  # catches a process that died between the first check and the watch
    return tree
