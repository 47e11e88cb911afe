"""`infctl auth init`: creates or updates the cluster's etcd roles and grants them to users.

Invariant: it is idempotent, never touches unrelated roles or users, and never revokes a user's role.
"""

from collections.abc import AsyncIterator, Iterable, Mapping

from infctl.adapters.etcd import EtcdStore
from infctl.adapters.etcd.auth import EtcdAuth, Permission
from infctl.client.connect import ClusterTarget
from infctl.config.security.tls_files import check_files
from infctl.domain.errors import UsageError
from infctl.ports.store import Delete, Put
from infctl.store.keys import ALL_CLUSTERS, Keys
from infctl.store.roles import Role, grants, role_name


def parse_user_roles(words: Iterable[str]) -> dict[str, Role]:
    """Parse arguments such as `amy=operator`. Raises UsageError."""
    roles: dict[str, Role] = {}
    for word in words:
        user, equals, role = word.rpartition("=")
        if not user or not equals or role not in set(Role):
            raise UsageError(f"--user: {word!r} is not CN=ROLE", hint=f"roles: {', '.join(Role)}")
        roles[user] = Role(role)
    return roles


async def init_access(
    cluster_target: ClusterTarget, users: Mapping[str, Role], *, dry_run: bool = False
) -> AsyncIterator[str]:
    """Make the missing changes, yielding a message after each. Raises StoreError."""
    async with EtcdStore(
        cluster_target.endpoints, tls=check_files(cluster_target.tls, cluster_target.origin), login=cluster_target.login
    ) as store:
        async for message in grant_access(EtcdAuth(store), Keys(cluster_target.cluster), users, dry_run):
            yield message
        if not dry_run:
            await _record_if_dedicated(store, Keys(cluster_target.cluster))


async def _record_if_dedicated(store: EtcdStore, keys: Keys) -> None:
    """Tell the gateways, whose role hides other programs' keys, whether they may compact this etcd."""
    is_dedicated = await store.holds_only(ALL_CLUSTERS)
    await store.txn([], [Put(keys.dedicated, b"{}") if is_dedicated else Delete(keys.dedicated)])


async def grant_access(auth: EtcdAuth, keys: Keys, users: Mapping[str, Role], dry_run: bool) -> AsyncIterator[str]:
    existing_roles = await auth.roles()
    for role in Role:
        name = role_name(keys, role)
        granted = await auth.permissions(name) if name in existing_roles else frozenset()
        required = frozenset(Permission.of(grant.prefix, write=grant.write) for grant in grants(keys, role))
        if name not in existing_roles and not dry_run:
            await auth.add_role(name)
        if not dry_run:
            # a grant replaces any other for the same range, so access is never interrupted
            for permission in sorted(required - granted, key=lambda p: p.key):
                await auth.grant(name, permission)
            ranges = {(p.key, p.end) for p in required}
            for permission in granted - required:
                if (permission.key, permission.end) not in ranges:
                    await auth.revoke(name, permission)
        if name not in existing_roles:
            yield f"role {name} created"
        elif granted != required:
            yield f"role {name} changed"
    existing_users = await auth.users() if users else frozenset()
    for user, role in users.items():
        name = role_name(keys, role)
        if user in existing_users and name in await auth.roles_of(user):
            continue
        if not dry_run:
            if user not in existing_users:
                await auth.add_user(user)
            await auth.grant_role(user, name)
        yield f"user {user} is {role}"
