"""Changes the cluster's settings host by host (ADR 41).

Invariant: `access/settings` changes only after every live host has taken the change. Until then the change is on this
command's lease, so the hosts go back by themselves if it dies.
"""

import asyncio
import contextlib
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from infctl.client.hosts.settings_edit import describe_changes, edit
from infctl.client.ops.audited_write import audited_write, operator_event
from infctl.client.ops.identities import list_identities, require_controls
from infctl.domain.errors import ConfigError, Conflict, DeadlineExceeded, InfctlError, StoreError, StoreUnavailable
from infctl.ports.store import Compare, Delete, Op, Put, Store
from infctl.store.codec import Stored, decode, decode_stored, encode
from infctl.store.keys import Keys
from infctl.store.records.access import CONTROL, HostReport, Identity
from infctl.store.records.settings import NODE, Settings, SettingsChange

LEASE_SECONDS = 30.0  # longer than an election of etcd's leader
HOST_SECONDS = 240.0  # systemd gives each of two daemons 60 s to start, and as long again to go back
_POLL_SECONDS = 0.5
_UPGRADE_HINT = "run infctl cluster upgrade there first"


async def read_settings(store: Store, keys: Keys) -> Stored[Settings]:
    """Raises InfctlError."""
    if kv := await store.get(keys.settings):
        return decode_stored(Settings, kv.value, kv.mod_revision)
    await require_controls(store, keys)
    raise Conflict("the control hosts have stored no settings yet", hint=_UPGRADE_HINT)


async def change_settings(
    store: Store, keys: Keys, changes: Mapping[str, Any], on_progress: Callable[[str], None], *, dry_run: bool = False
) -> None:
    """`changes` is as for `edit`. Raises InfctlError, and the settings stay as they were."""
    stored = await read_settings(store, keys)
    old = stored.record
    new = edit(old, changes)
    lines = describe_changes(old, new)
    for line in lines or ["nothing changes"]:
        on_progress(line)
    if not lines:
        return
    hosts = await _choose_hosts(store, keys, on_progress, with_workers=old.of(NODE) != new.of(NODE))
    if dry_run:
        return on_progress(f"would change {len(hosts)} hosts, one at a time")
    rollout = _Rollout(store, keys, (await store.grant(LEASE_SECONDS)).id, new, on_progress)
    try:
        await rollout.begin(stored.mod_revision)
        await rollout.change_or_go_back(hosts, old)
        event = operator_event("settings.changed", "cluster", "", "; ".join(lines))
        writes: list[Op] = [Put(keys.settings, stored.encode(new)), Delete(keys.settings_change)]
        if not await audited_write(store, keys, [Compare.held_by(keys.settings_change, rollout.lease)], writes, event):
            raise Conflict("the change has expired, and the hosts go back", hint="run the command again")
    finally:
        with contextlib.suppress(StoreError):
            await store.revoke(rollout.lease)


async def _choose_hosts(
    store: Store, keys: Keys, on_progress: Callable[[str], None], *, with_workers: bool
) -> list[Identity]:
    """Return the live hosts that the change concerns, control hosts first. Raises Conflict."""
    hosts = []
    for host in sorted(await list_identities(store, keys), key=lambda host: (host.kind != CONTROL, host.name)):
        if host.report is None or host.is_removed or not (with_workers or host.kind == CONTROL):
            continue
        if await store.get(keys.node_lease(host.name)):
            hosts.append(host)
        else:
            on_progress(f"{host.subject} is down, and gets the settings when it returns")
    if not hosts:
        raise Conflict("no host is up that could validate the settings", hint="see infctl cluster status")
    return hosts


@dataclass(slots=True)
class _Rollout:
    store: Store
    keys: Keys
    lease: int
    settings: Settings
    on_progress: Callable[[str], None]

    def _put(self, hosts: list[Identity]) -> Put:
        change = SettingsChange(settings=self.settings, hosts=[host.name for host in hosts])
        return Put(self.keys.settings_change, encode(change), self.lease)

    async def begin(self, old_revision: int) -> None:
        compares = [Compare.absent(self.keys.settings_change), Compare.unchanged(self.keys.settings, old_revision)]
        if not (await self.store.txn(compares, [self._put([])])).succeeded:
            hint = f"wait for it; one that was killed ends within {LEASE_SECONDS:.0f} s"
            raise Conflict("another command is changing the settings", hint=hint)

    async def change_or_go_back(self, hosts: list[Identity], old: Settings) -> None:
        for count, host in enumerate(hosts, 1):
            try:
                await self._wait_for(host, self.settings, hosts[:count])
            except InfctlError:
                await self._go_back(hosts[:count], old)
                raise
            self.on_progress(f"{host.subject} has the new settings ({count} of {len(hosts)})")

    async def _go_back(self, hosts: list[Identity], old: Settings) -> None:
        for count, host in reversed(list(enumerate(hosts))):
            try:
                await self._wait_for(host, old, hosts[:count])
                self.on_progress(f"{host.subject} has the old settings")
            except InfctlError as error:
                self.on_progress(f"warning: not gone back yet: {error.message}")

    async def _wait_for(self, host: Identity, wanted: Settings, changed: list[Identity]) -> None:
        """Give the new settings to the `changed` hosts alone, and wait for one's report. Raises InfctlError."""
        await self.store.txn([], [self._put(changed)])
        deadline = time.monotonic() + HOST_SECONDS
        while (report := await self._read_report(host)).settings_id != wanted.id:
            if time.monotonic() > deadline:
                raise DeadlineExceeded(f"{host.subject} does not answer", hint="see journalctl -u infctl-cluster there")
            await asyncio.sleep(_POLL_SECONDS)
        if report.settings_problem:
            raise ConfigError(f"{host.subject}: {report.settings_problem}", hint="the cluster keeps its settings")

    async def _read_report(self, host: Identity) -> HostReport:
        with contextlib.suppress(StoreUnavailable):
            await self.store.keep_alive(self.lease)
            if kv := await self.store.get(self.keys.identities + host.subject):
                return decode(Identity, kv.value).report or HostReport()
        return HostReport()
