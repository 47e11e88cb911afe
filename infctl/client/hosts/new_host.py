"""Restores a backup on a host that is in no cluster. It takes the place of all control hosts.

Invariants: nothing changes before the checks have passed, and every step can be repeated; the cluster keeps its CA, so
the certificates of workers and people stay valid.
"""

from contextlib import aclosing
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from infctl.client.hosts import api, certificates, etcd_member, preflight, setup, snapshots
from infctl.client.hosts.registry import Registry
from infctl.client.hosts.setup import HostOptions
from infctl.client.hosts.state import FOLDER, ClusterInfo, HostState, read_state, require_root
from infctl.client.ops import auth_certs, identities
from infctl.domain.errors import ConfigError, Conflict, NodeUnreachable
from infctl.ports.store import Delete
from infctl.store.records.access import CONTROL, HOST_KINDS, Identity

_COMMAND = "restore on a new host"


@dataclass(frozen=True, slots=True)
class Backup:
    """`files` are the CA and the tokens, by name."""

    snapshot: Path
    cluster: ClusterInfo
    files: dict[str, str] = field(repr=False)


def is_new() -> bool:
    """Return whether this host is in no cluster, or `restore` has not finished. Raises PermissionDenied."""
    require_root()
    state = read_state()
    return state is None or state.unfinished == _COMMAND


def check_same_host(options: HostOptions, state: HostState) -> None:
    """Raises Conflict."""
    if options.name not in ("", state.name) or options.address not in ("", state.address):
        hint = "leave out --name and --address, or run infctl cluster leave first"
        raise Conflict(f"this is already the {state.kind} host {state.name} at {state.address}", hint=hint)


def read_backup(snapshot: Path) -> Backup:
    """Raises ConfigError."""
    folder = snapshot.with_name(snapshots.SECRETS.name)
    hint = f"bring the whole of {snapshots.SNAPSHOTS}; for a snapshot of 0.4.0, put the copy of {FOLDER} beside it"
    try:
        snapshots.verify(snapshot)
        if (old := read_state(folder)) is None:
            raise ConfigError(f"a new host needs the cluster's CA and tokens, and {folder} lacks them", hint=hint)
        auth_certs.load_ca(folder, datetime.now(UTC))
        snapshots.check_cluster(snapshot, folder)
        optional = [snapshots.FIRST_KEY] if (folder / snapshots.FIRST_KEY).exists() else []
        files = {name: (folder / name).read_text() for name in (*snapshots.SHARED_FILES, *optional)}
    except OSError as error:
        raise ConfigError(str(error), hint=hint) from None
    return Backup(snapshot, old.cluster, files)


def describe_restore(backup: Backup) -> list[str]:
    """Return what `restore` would destroy."""
    return [
        f"This host restores {backup.snapshot}, and becomes the only control host.",
        f"Removed from the cluster: the control hosts ({', '.join(backup.cluster.controls)}), and any worker with this "
        "host's name or address.",
        *snapshots.list_losses(keeps_access=False),
    ]


async def restore(options: HostOptions, backup: Backup) -> None:
    """Raises InfctlError or OSError."""
    if not is_new():
        raise Conflict("this host has just joined a cluster", hint="run the command again")
    state = read_state() or setup.new_state(options, CONTROL, replace(backup.cluster, controls=[]), _COMMAND)
    check_same_host(options, state)
    state.cluster = replace(backup.cluster, controls=[state.address])
    await preflight.check_host(state, options.on_progress)
    await _check_gone([address for address in backup.cluster.controls if address != state.address], backup)
    setup.begin(state, options)
    certificates.save_files(backup.files)
    restored = await snapshots.prepare_data(state, backup.snapshot)
    state.save()
    await etcd_member.stop()
    async with aclosing(Registry(state.cluster.name, [state.address])) as registry:
        await snapshots.start_restored(registry, state, restored, backup.snapshot)
        replaced = await etcd_member.retry("read the hosts", lambda: _list_replaced(registry, state))
        await etcd_member.retry("replace the control hosts", lambda: _replace(registry, state, replaced))
    await setup.finish(state, options)
    check_in = partial(api.call, [state.address], backup.files["ca.pem"], "sync", api.build_request(state))
    await etcd_member.retry("start the agent", check_in, "see journalctl -u infctl-cluster")
    options.on_progress(f"restored {backup.snapshot}; removed {', '.join(host.subject for host in replaced)}")
    options.on_progress("workers and logins must now find this host: see docs/operate/runbooks/etcd-member.md")


async def _check_gone(controls: list[str], backup: Backup) -> None:
    """Otherwise two clusters would have the same CA and claim the same workers."""
    for address in controls:
        try:
            await api.call([address], backup.files["ca.pem"], "info")
        except NodeUnreachable:
            continue
        raise Conflict(f"the control host at {address} still runs", hint="restore there, or switch it off first")


async def _list_replaced(registry: Registry, state: HostState) -> list[Identity]:
    """Return the control hosts, and any worker that had this host's name or address."""
    return [
        host
        for host in await identities.list_identities(registry.store, registry.keys)
        if host.kind in HOST_KINDS
        and (host.kind == CONTROL or host.name == state.name or host.address == state.address)
    ]


async def _replace(registry: Registry, state: HostState, hosts: list[Identity]) -> None:
    """The identities go at once: no agent runs yet, and these hosts have no etcd member to wait for."""
    for host in hosts:
        await registry.store.txn([], [Delete(registry.keys.identities + host.subject)])
        await identities.remove(registry.store, registry.keys, host.subject, reason="restored on a new host")
    await registry.register(state.identity)
    await registry.reconcile()
