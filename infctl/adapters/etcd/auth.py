"""The etcd user and role calls (RBAC) that `infctl auth init` and `infctl cluster` need."""

from dataclasses import dataclass

from infctl.adapters.etcd.client import EtcdStore
from infctl.adapters.etcd.convert import key_range
from infctl.adapters.etcd.messages import message

READ = 0
READ_WRITE = 2


@dataclass(frozen=True, slots=True)
class Permission:
    """`kind` is READ or READ_WRITE (or 1: to write only); `end` as in etcd's ranges."""

    kind: int
    key: bytes
    end: bytes = b""

    @staticmethod
    def of(prefix: str, *, write: bool) -> Permission:
        return Permission(READ_WRITE if write else READ, *key_range(prefix, True))


class EtcdAuth:
    """Raises the errors of `EtcdStore`. With authentication enabled, all calls need the role `root`."""

    def __init__(self, store: EtcdStore) -> None:
        self._store = store

    async def roles(self) -> frozenset[str]:
        response = await self._store.call("RoleList", message("AuthRoleListRequest")(), 5.0, read=True)
        return frozenset(response.roles)

    async def permissions(self, role: str) -> frozenset[Permission]:
        response = await self._store.call("RoleGet", message("AuthRoleGetRequest")(role=role), 5.0, read=True)
        return frozenset(
            Permission(permission.perm_type, permission.key, permission.range_end) for permission in response.perm
        )

    async def add_role(self, role: str) -> None:
        await self._store.call("RoleAdd", message("AuthRoleAddRequest")(name=role), 5.0)

    async def grant(self, role: str, permission: Permission) -> None:
        """Grant a permission, replacing the role's existing one for this exact range."""
        permission_message = message("Permission")(
            perm_type=permission.kind, key=permission.key, range_end=permission.end
        )
        request = message("AuthRoleGrantPermissionRequest")(name=role, perm=permission_message)
        await self._store.call("RoleGrantPermission", request, 5.0)

    async def revoke(self, role: str, permission: Permission) -> None:
        request = message("AuthRoleRevokePermissionRequest")(role=role, key=permission.key, range_end=permission.end)
        await self._store.call("RoleRevokePermission", request, 5.0)

    async def users(self) -> frozenset[str]:
        response = await self._store.call("UserList", message("AuthUserListRequest")(), 5.0, read=True)
        return frozenset(response.users)

    async def roles_of(self, user: str) -> frozenset[str]:
        response = await self._store.call("UserGet", message("AuthUserGetRequest")(name=user), 5.0, read=True)
        return frozenset(response.roles)

    async def add_user(self, user: str) -> None:
        """Add a user without a password, authenticated only by its certificate's CN."""
        options = message("UserAddOptions")(no_password=True)
        await self._store.call("UserAdd", message("AuthUserAddRequest")(name=user, options=options), 5.0)

    async def grant_role(self, user: str, role: str) -> None:
        await self._store.call("UserGrantRole", message("AuthUserGrantRoleRequest")(user=user, role=role), 5.0)

    async def delete_user(self, user: str) -> None:
        await self._store.call("UserDelete", message("AuthUserGetRequest")(name=user), 5.0)

    async def enable(self) -> None:
        await self._store.call("AuthEnable", message("AuthEnableRequest")(), 5.0)
