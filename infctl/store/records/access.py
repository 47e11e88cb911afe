"""Who may use a cluster that `infctl cluster init` has made. Secrets are stored only as their SHA-256."""

import msgspec

from infctl.store.codec import Record
from infctl.store.roles import Role

CONTROL = "control"
WORKER = "worker"
HOST_KINDS = (WORKER, CONTROL)
USER_KINDS = (Role.VIEWER.value, Role.OPERATOR.value, Role.ADMIN.value)


class TokenRecord(Record, frozen=True, kw_only=True):
    """`access/tokens/<id>`. `expires` is in epoch seconds. With a `name`, the token is only for that one."""

    digest: str
    kind: str
    expires: float
    name: str = ""


class HostReport(msgspec.Struct, frozen=True, kw_only=True):
    """What a host's agent last said. Times are epoch seconds.

    `settings` has the values that hosts should have in common, and is None if 0.4.0 stored it. `settings_id`
    names the cluster's settings that the host has last tried. `overridden` are the keys of its own files that those
    override.
    """

    version: str = ""
    certificates: dict[str, float] = {}  # when each expires
    snapshot_at: float = 0.0
    snapshot_problem: str = ""
    snapshot_seconds: float = 0.0  # the interval
    settings: dict[str, str] | None = None
    settings_id: str = ""
    settings_problem: str = ""
    overridden: list[str] = []


class Identity(Record, frozen=True, kw_only=True):
    """`identities/node/<name>` or `identities/user/<name>`. A host has a `report` once its join is complete.

    Control hosts delete one that `is_removed`, after its etcd users and its membership. `incarnation` is new with
    each join, also if the name and the secret are the same.
    """

    name: str
    kind: str
    digest: str
    address: str = ""
    report: HostReport | None = None
    is_removed: bool = False
    incarnation: str = ""

    @property
    def subject(self) -> str:
        return f"{'node' if self.kind in HOST_KINDS else 'user'}/{self.name}"

    def common_name(self, certificate: str) -> str:
        """The suffix keeps a removed host's certificate useless after its name was given to another."""
        return f"{certificate}@{self.name[:38]}+{self.digest[:16]}"  # a CN has at most 64 characters

    @property
    def etcd_users(self) -> dict[str, Role]:
        if self.kind in USER_KINDS:
            return {self.common_name("user"): Role(self.kind)}
        roles = (Role.DAEMON, Role.GATEWAY, Role.ADMIN) if self.kind == CONTROL else (Role.DAEMON,)
        return {self.common_name(role): role for role in roles}
