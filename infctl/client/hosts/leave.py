"""`infctl cluster leave`: stops and removes what `init` or `join` has set up.

Invariants: nothing changes before `plan_leave` has passed; the state file is removed last, and every step can be
repeated; the snapshots' folder stays whole, so that it restores.
"""

import asyncio
import contextlib
import shutil
import signal
import time
from collections.abc import Callable
from pathlib import Path

from infctl.adapters.etcd import EtcdStore
from infctl.client.hosts import api, etcd_member, preflight, settings_files, snapshots, units
from infctl.client.hosts.certificates import tls_files
from infctl.client.hosts.state import FOLDER, STATE_FILE, HostState
from infctl.client.hosts.upgrade import OLD_UNITS
from infctl.client.local.containers import remove_containers
from infctl.client.local.processes import read_engine_processes, send, wait_gone
from infctl.client.ops.identities import list_identities
from infctl.client.state.read import read_prefixes
from infctl.config.context import remove_context
from infctl.config.daemons.load import load_config
from infctl.config.daemons.node import NodeConfig
from infctl.config.node_defaults import NodeDefaults
from infctl.domain.errors import ConfigError, Conflict, InfctlError, NodeUnreachable, PermissionDenied
from infctl.store.keys import Keys
from infctl.store.records.access import CONTROL, HOST_KINDS, Identity
from infctl.view.humanize import some_of
from infctl.view.state import downtime
from infctl.view.state.nodes import groups_on
from infctl.view.state.snapshot import Snapshot

_READ_SECONDS = 10.0  # longer than an election of etcd's leader
_FORCE_HINT = "add --force to leave anyway"
GATEWAY_STATE = Path("/var/lib/infctl/gateway")


async def plan_leave(state: HostState, *, force: bool) -> list[str]:
    """Return what the cluster loses, a sentence each. Raises InfctlError if it needs this host, unless forced."""
    if state.unfinished == "leave" or not (FOLDER / "ca.pem").exists():
        return []
    if state.unfinished == "init" and not state.other_controls:
        return []
    try:
        if state.other_controls and await _is_removed(state):
            return []
        if state.other_controls and not force:  # `delete node` keeps etcd's quorum, and wants a drain first
            raise Conflict("this host is still in the cluster", hint=f"run infctl delete node/{state.name} first")
        others, snapshot = await _read_cluster(state)
    except InfctlError as error:
        if force:
            return [f"it is unknown which models will not answer: {error.message}"]
        if isinstance(error, Conflict):
            raise
        raise type(error)(error.message, hint="add --force if the cluster is gone") from None
    if others and not force:
        names = some_of([host.subject for host in others])
        hint = f"drain and delete the other hosts first, or {_FORCE_HINT}"
        raise Conflict(f"this is the only control host, and the cluster still has {names}", hint=hint)
    return _list_losses(state, others, snapshot)


async def _is_removed(state: HostState) -> bool:
    """Raises InfctlError."""
    try:
        await api.call(state.other_controls, (FOLDER / "ca.pem").read_text(), "sync", api.build_request(state))
    except PermissionDenied:
        return True
    return False


async def _read_cluster(state: HostState) -> tuple[list[Identity], Snapshot]:
    """Return the other hosts, if this one may list them, and what runs. Raises InfctlError."""
    store = EtcdStore(state.cluster.endpoints, tls=tls_files("control" if state.is_control else "daemon"))
    keys = Keys(state.cluster.name)
    try:
        async with store, asyncio.timeout(_READ_SECONDS):
            identities = await list_identities(store, keys)
            snapshot = await read_prefixes(store, keys, ("nodes", *downtime.PREFIXES))
    except TimeoutError:
        raise NodeUnreachable("etcd does not answer") from None
    return [host for host in identities if host.kind in HOST_KINDS and host.name != state.name], snapshot


def _list_losses(state: HostState, others: list[Identity], snapshot: Snapshot) -> list[str]:
    if not state.other_controls:  # the only gateway goes too
        return downtime.forecast_lost_names(snapshot, dict.fromkeys(snapshot.pools, frozenset()), "any more")
    losses = downtime.forecast_downtime(snapshot, dict.fromkeys(groups_on(snapshot, state.name), downtime.FOR_GOOD))
    controls = [host.name for host in others if host.kind == CONTROL]
    members = len(controls) + 1
    remaining = sum(name in snapshot.node_leases for name in controls)
    if state.is_control and remaining <= members // 2:
        losses.append(f"etcd loses its quorum, since {remaining} of {members} members remain; nothing can be changed")
    return losses


async def leave(state: HostState, on_progress: Callable[[str], None], *, force: bool) -> None:
    """Snapshots are set aside; models, caches and the request history stay. Raises InfctlError or OSError."""
    if state.is_control and not state.other_controls and not state.unfinished:
        await _take_last_snapshot(state, on_progress, force=force)
    state.unfinished = "leave"
    state.save()
    for unit in (units.AGENT, *units.list_daemons(state), *([etcd_member.UNIT] if state.is_control else [])):
        if (path := units.path_of(unit)).exists():
            await units.run("systemctl", "disable", "--now", unit)
            path.unlink()
    await units.run("systemctl", "daemon-reload")
    node_state = Path(NodeDefaults.state_dir)
    with contextlib.suppress(ConfigError):
        node_state = Path(load_config(NodeConfig, FOLDER / "node.yaml").state_dir)
    engines = read_engine_processes(node_state)
    for engine in engines:
        send(engine, signal.SIGKILL)
    await wait_gone(engines, 30.0)
    await remove_containers(node_state)
    folders = [Path(NodeDefaults.state_dir), Path(NodeDefaults.run_dir), settings_files.FILES]
    if state.is_control:
        data = etcd_member.DATA
        folders += [GATEWAY_STATE / "tokenizers", etcd_member.PROGRAMS, data, *data.parent.glob("infctl.old-*")]
        for path in GATEWAY_STATE.glob("*"):
            if not path.is_dir() and not path.name.startswith("history-"):
                path.unlink()
        _set_snapshots_aside(on_progress)
        remove_context(state.cluster.name, Path(state.contexts_file))
    for folder in folders:
        shutil.rmtree(folder, ignore_errors=True)
    for path in (*preflight.list_files(state), *FOLDER.glob("*.cluster.yaml"), OLD_UNITS, FOLDER / STATE_FILE):
        path.unlink(missing_ok=True)


async def _take_last_snapshot(state: HostState, on_progress: Callable[[str], None], *, force: bool) -> None:
    """No other host has etcd's data, and the scheduled snapshots may be hours old."""
    try:
        await snapshots.take(state, "leave")
    except (InfctlError, OSError) as error:
        problem = f"no last snapshot could be taken: {error}"
        if not force:
            raise Conflict(problem, hint=f"fix that, or {_FORCE_HINT}") from None
        on_progress(f"warning: {problem}")


def _set_snapshots_aside(on_progress: Callable[[str], None]) -> None:
    """Otherwise the next cluster would prune them as its own, and replace their CA."""
    folder = snapshots.SNAPSHOTS
    if not folder.exists():
        return
    try:
        folder = folder.rename(f"{folder}.old-{time.time_ns()}")
    except OSError as error:  # such as a mount point
        on_progress(f"warning: move the files out of {folder} before you set up another cluster here: {error}")
    on_progress(f"the backup is in {folder}; it holds the CA's key, so delete it before you give this host away")
