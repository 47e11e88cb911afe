"""A control host's work in etcd: it admits hosts and users, and keeps etcd's users and members in line with them."""

import hmac
import re
import secrets
import time
from collections.abc import Mapping

from msgspec.structs import replace

from infctl.adapters.etcd import EtcdStore
from infctl.adapters.etcd.admin import EtcdAdmin
from infctl.adapters.etcd.auth import EtcdAuth
from infctl.client.hosts.certificates import tls_files
from infctl.client.hosts.state import ETCD_PEER_PORT, ETCD_PORT, ClusterInfo, Request, digest_of
from infctl.client.hosts.tokens import DEFAULT_TTL, token_key
from infctl.client.ops.audited_write import audited_write, operator_event
from infctl.client.ops.auth_init import grant_access
from infctl.client.ops.identities import list_identities
from infctl.client.ops.revocation import put_revocation
from infctl.config.host_address import in_url
from infctl.config.security.people import People, Person
from infctl.domain.errors import Conflict, PermissionDenied, StoreError
from infctl.domain.ids import check_name
from infctl.ports.store import Compare, Delete, Op, Put
from infctl.store.codec import decode, decode_stored, encode
from infctl.store.keys import Keys
from infctl.store.records.access import CONTROL, HOST_KINDS, USER_KINDS, Identity, TokenRecord
from infctl.store.records.settings import NODE, Settings, SettingsChange
from infctl.store.roles import Role

Access = dict[str, str]  # all identities, tokens, API keys and settings, by key

_OUR_USER = re.compile(r"[a-z]+@.+\+[0-9a-f]{16}")  # an operator may have added others
_TOKEN_HINT = "make a new one with infctl cluster token new"


def peer_url(address: str) -> str:
    return f"https://{in_url(address)}:{ETCD_PEER_PORT}"


class Registry:
    """Connects to the members at `addresses` as etcd's root. Every method raises StoreError."""

    def __init__(self, cluster: str, addresses: list[str]) -> None:
        self.store = EtcdStore([f"{in_url(address)}:{ETCD_PORT}" for address in addresses], tls=tls_files("control"))
        self.keys = Keys(cluster)
        self.admin = EtcdAdmin(self.store)
        self.auth = EtcdAuth(self.store)

    async def aclose(self) -> None:
        await self.store.close()

    async def check_newcomer(self, request: Request) -> Identity:
        """Return the identity that the request may have. Raises PermissionDenied, Conflict or UsageError."""
        wanted = _identity_of(request)
        identities = await list_identities(self.store, self.keys)
        if known := next((identity for identity in identities if _is_same(identity, wanted)), None):
            return known  # an interrupted join needs no valid token
        await self._check_token(request)
        for other in identities:
            if other.subject == wanted.subject or (other.address and other.address == wanted.address):
                what = "name" if other.subject == wanted.subject else "address"
                hint = f"choose another, or remove the old one with infctl delete {other.subject}"
                raise Conflict(f"{other.subject} already has this {what}", hint=hint)
        if wanted.kind in HOST_KINDS and await self.store.get(self.keys.node_lease(wanted.name)):
            raise Conflict(f"{wanted.subject} is running", hint="choose another --name")
        return wanted

    async def _check_token(self, request: Request) -> None:
        kv = await self.store.get(token_key(self.keys, request.token))
        token = decode(TokenRecord, kv.value) if kv else None
        if token is None or not hmac.compare_digest(token.digest, digest_of(request.token)):
            raise PermissionDenied("the token is unknown, used up or revoked", hint=_TOKEN_HINT)
        if time.time() >= token.expires:
            raise PermissionDenied("the token has expired", hint=_TOKEN_HINT)
        if token.kind != request.kind or token.name not in ("", request.name):
            raise PermissionDenied(f"the token is only for the {token.kind} {token.name or 'role'}", hint=_TOKEN_HINT)

    async def register(self, identity: Identity, token: str = "") -> None:
        """Store it and create its etcd users. A token that was made for its name is used up. Raises Conflict."""
        key = self.keys.identities + identity.subject
        stored_token = await self.store.get(token_key(self.keys, token))
        writes: list[Op] = [Put(key, encode(replace(identity, incarnation=secrets.token_hex(8))))]
        if stored_token and decode(TokenRecord, stored_token.value).name:
            writes += [Delete(stored_token.key), put_revocation(self.keys, stored_token.key, stored_token.value)]
        event = operator_event("cluster.joined", identity.subject, "", message=f"as {identity.kind}")
        await audited_write(self.store, self.keys, [Compare.absent(key)], writes, event)
        kv = await self.store.get(key)
        if kv is None or not _is_same(decode(Identity, kv.value), identity):
            raise Conflict(f"another machine has just become {identity.subject}", hint="choose another --name")
        await self.grant(identity.etcd_users)

    async def grant(self, users: Mapping[str, Role]) -> None:
        """Also bring the roles up to date."""
        async for _ in grant_access(self.auth, self.keys, users, dry_run=False):
            pass

    async def check_in(self, request: Request) -> Identity:
        """Store the caller's report, and return who it is. Raises PermissionDenied or Conflict."""
        caller = _identity_of(request)
        kv = await self.store.get(self.keys.identities + caller.subject)
        if kv is not None and decode(Identity, kv.value).is_removed:
            raise Conflict(
                f"{caller.subject} is being removed, and etcd may still need it", hint="infctl cluster status"
            )
        if kv is None or not _is_same((stored := decode_stored(Identity, kv.value)).record, caller):
            raise PermissionDenied(
                f"{caller.subject} is not in the cluster", hint="on a host, run infctl cluster leave"
            )
        if request.report not in (None, stored.record.report):
            value = stored.encode(replace(stored.record, report=request.report))
            await self.store.txn([Compare.unchanged(kv.key, kv.mod_revision)], [Put(kv.key, value)])
        return stored.record

    async def list_people(self) -> People | None:
        """Return who may use the read APIs, or None if etcd has been emptied."""
        if not (identities := await list_identities(self.store, self.keys)):
            return None
        return {
            user: Person(subject=identity.subject, is_viewer=role is Role.VIEWER)
            for identity in identities
            for user, role in identity.etcd_users.items()
            if role in USER_KINDS and not identity.is_removed
        }

    async def create_settings(self, cluster: ClusterInfo) -> None:
        """Store the first settings, unless there are some."""
        settings = Settings(
            id="first",
            gateway_names=cluster.gateway_names,
            certificate_seconds=cluster.certificate_seconds,
            snapshot_seconds=cluster.snapshot_seconds,
        )
        await self.store.txn([Compare.absent(self.keys.settings)], [Put(self.keys.settings, encode(settings))])

    async def read_settings(self, host: Identity) -> tuple[Settings | None, bool]:
        """Return those for this host, and whether they are part of an unfinished change. None: it keeps its own."""
        values = {kv.key: kv.value for kv in (await self.store.range(self.keys.settings)).kvs}  # at one revision
        if self.keys.settings not in values:
            return None, False
        settings = decode(Settings, values[self.keys.settings])
        is_new = False
        if self.keys.settings_change in values:
            change = decode(SettingsChange, values[self.keys.settings_change])
            if is_new := host.name in change.hosts:
                settings = change.settings
        if host.kind != CONTROL:
            settings = replace(settings, daemons={NODE: settings.of(NODE)})
        return settings, is_new

    async def reconcile(self) -> None:
        existing = await self.auth.users()  # first, because an identity is stored before its users
        identities = await list_identities(self.store, self.keys)
        wanted = list_users(identities)
        for user in filter(_OUR_USER.fullmatch, existing - wanted.keys()):
            await self.auth.delete_user(user)
        for kv in (await self.store.range(self.keys.join_tokens)).kvs:
            if decode(TokenRecord, kv.value).expires + DEFAULT_TTL < time.time():  # until then, the refusal says why
                await self.store.txn([], [Delete(kv.key)])
        failure = None
        for identity in identities:
            if identity.is_removed:
                try:
                    await self._finish_removal(identity)
                except StoreError as error:  # the next removal may be what this one waits for
                    failure = error
        if failure:
            raise failure

    async def _finish_removal(self, identity: Identity) -> None:
        if identity.kind == CONTROL:
            for member in await self.admin.members():
                if peer_url(identity.address) in member.peer_urls:
                    await self.admin.remove_member(member.id)  # etcd refuses if that would cost its quorum
        kv = await self.store.get(self.keys.identities + identity.subject)
        if kv and decode(Identity, kv.value).is_removed:
            await self.store.txn([Compare.unchanged(kv.key, kv.mod_revision)], [Delete(kv.key)])

    async def export_access(self) -> Access:
        listings = [await self.store.range(prefix) for prefix in (self.keys.identities, self.keys.access)]
        return {kv.key: kv.value.decode() for listing in listings for kv in listing.kvs if not kv.lease}

    async def import_access(self, records: Access) -> None:
        """Replace the stored ones, so that a restore neither locks a new host out nor revives a revoked key."""
        for key in (await self.export_access()).keys() - records.keys():
            await self.store.txn([], [Delete(key)])
        for key, value in records.items():
            await self.store.put(key, value.encode())
        await self.grant(list_users(await list_identities(self.store, self.keys)))
        await self.reconcile()


def list_users(identities: list[Identity]) -> dict[str, Role]:
    remaining = [identity for identity in identities if not identity.is_removed]
    return {user: role for identity in remaining for user, role in identity.etcd_users.items()}


def _identity_of(request: Request) -> Identity:
    address = request.address if request.kind in HOST_KINDS else ""
    # with the name, or two callers with one secret could share a CN
    digest = digest_of(f"{request.name} {request.secret}")
    return Identity(name=check_name(request.name), kind=request.kind, digest=digest, address=address)


def _is_same(stored: Identity, caller: Identity) -> bool:
    return not stored.is_removed and stored.kind == caller.kind and hmac.compare_digest(stored.digest, caller.digest)
