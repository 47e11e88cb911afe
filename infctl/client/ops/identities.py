"""Lists hosts and users, and removes them for good."""

import asyncio
import time

from msgspec.structs import replace
lazy from cryptography import x509

from infctl.client.ops.audited_write import audited_write, operator_event
from infctl.client.ops.revocation import put_revocation
from infctl.client.state.read import read_prefixes
from infctl.domain.errors import Conflict, DeadlineExceeded, NotFound, StoreDenied
from infctl.ports.store import Compare, Delete, Put, Store
from infctl.ports.tls import TlsFiles
from infctl.store.codec import decode, decode_stored
from infctl.store.keys import Keys
from infctl.store.records.access import CONTROL, Identity

_REMOVAL_SECONDS = 60.0  # many rounds of the agents, and an election if the leader is removed


async def list_identities(store: Store, keys: Keys) -> list[Identity]:
    """A cluster that was set up by hand has none, and its roles may not cover them."""
    try:
        return [decode(Identity, kv.value) for kv in (await store.range(keys.identities)).kvs]
    except StoreDenied:
        await store.get(keys.format)
        return []


def list_controls(identities: list[Identity]) -> list[str]:
    return sorted(host.address for host in identities if host.kind == CONTROL and host.report and not host.is_removed)


async def require_controls(store: Store, keys: Keys) -> list[str]:
    if controls := list_controls(await list_identities(store, keys)):
        return controls
    raise NotFound("infctl cluster init has not set up this cluster", hint="see docs/operate/manual-setup.md")


async def check_removal(store: Store, keys: Keys, subject: str, *, force: bool) -> Identity | None:
    """Return the identity of `node/NAME` or `user/NAME`, if it has one. Raises NotFound or Conflict."""
    kind, _, name = subject.partition("/")
    identities = await list_identities(store, keys)
    identity = next((identity for identity in identities if identity.subject == subject), None)
    snapshot = await read_prefixes(store, keys, ("nodes", "groups", "endpoints"))
    is_known_node = kind == "node" and name in {*snapshot.node_status, *snapshot.node_specs, *snapshot.node_leases}
    if identity is None and not is_known_node:
        raise NotFound(f"{subject} not found", hint="infctl cluster status")
    if identity and list_controls(identities) == [identity.address]:
        raise Conflict(f"{subject} is the last control host", hint="to end the cluster, run infctl cluster leave there")
    if identity and identity.kind == CONTROL and not force:
        others = [host.name for host in identities if host.address in list_controls(identities) and host != identity]
        down = [host for host in others if host not in snapshot.node_leases]
        if down and name in snapshot.node_leases:
            raise Conflict(f"the control host {down[0]} is down", hint="start or delete it first, or add --force")
    if kind == "user":
        return identity
    if identity is None and name in snapshot.node_leases:
        raise Conflict(f"{subject} would register again", hint="run systemctl disable --now infctl-noded there first")
    for group, spec in sorted(snapshot.groups.items()):
        if name not in {host.node for host in spec.placement}:
            continue
        if not spec.template_hash:
            raise Conflict(f"group/{group} names {subject}", hint="delete it first, or apply it with another node")
        if group in snapshot.endpoints and not force:
            hint = f"run infctl drain {subject} first, or add --force"
            raise Conflict(f"{subject} is still serving", reason="StillServes", hint=hint)
    return identity


def check_not_own(identity: Identity, tls: TlsFiles | None) -> None:
    """Raise Conflict if the command would lose its own access halfway."""
    if tls and tls.cert:
        subject = x509.load_pem_x509_certificate(tls.cert.read_bytes()).subject
        if any(part.value in identity.etcd_users for part in subject):
            raise Conflict(f"this context belongs to {identity.subject}", hint="run this on another control host")


async def remove(store: Store, keys: Keys, subject: str, *, reason: str) -> None:
    """Its access goes first, or its daemon would write its records again. Raises InfctlError."""
    key = keys.identities + subject
    deadline = time.monotonic() + _REMOVAL_SECONDS
    while kv := await store.get(key, timeout=_REMOVAL_SECONDS):
        stored = decode_stored(Identity, kv.value)
        if not stored.record.is_removed:
            writes = [
                Put(key, stored.encode(replace(stored.record, is_removed=True))),
                put_revocation(keys, key, kv.value),
            ]
            event = operator_event("access.revoked", subject, reason)
            await audited_write(store, keys, [Compare.unchanged(key, kv.mod_revision)], writes, event)
        if time.monotonic() > deadline:
            hint = "see infctl cluster status, then repeat this; etcd keeps a member that its quorum needs"
            raise DeadlineExceeded(f"the control hosts have not removed {subject} yet", hint=hint)
        await asyncio.sleep(0.5)
    kind, _, name = subject.partition("/")
    if kind == "node":
        if (registered := await store.get(keys.node_lease(name))) and registered.lease:
            await store.revoke(registered.lease)
        deletes = [Delete(key(name)) for key in (keys.node_spec, keys.node_status, keys.node_notification)]
        await audited_write(store, keys, [], [*deletes], operator_event("node.deleted", subject, reason))
