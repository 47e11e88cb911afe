"""The etcd roles that `infctl auth init` creates, and the keys that each may read and write.

Prompts, output (`tokens/`, `responses/`, `tool-data/`) and credentials (`secrets/`, `peer-key`) are readable only by
roles that need them. etcd grants whole key ranges, so whoever writes a group's status could also write its spec; that
is accepted for daemons, but not for gateways.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from enum import StrEnum

from infctl.store.keys import Keys


class Role(StrEnum):
    VIEWER = "viewer"
    OPERATOR = "operator"
    ADMIN = "admin"
    DAEMON = "daemon"
    GATEWAY = "gateway"


LIMITED_ROLES = (Role.VIEWER, Role.OPERATOR)  # of people who may not read the prompts in etcd


@dataclass(frozen=True, slots=True)
class Grant:
    """Access to all keys under `prefix`, which is also how single keys are watched; `write` includes reading."""

    prefix: str
    write: bool = False


_READ_BY_ALL = (
    *("nodes/", "pools/", "groups/", "endpoints/", "faults/", "suspicions/", "gateways/", "streams/", "intents/"),
    *("disruptions/", "events/", "policy", "format", "dedicated", "tools/", "identities/"),
)
_WRITES = {
    Role.VIEWER: (),
    # a cordon is stored in the node's spec
    Role.OPERATOR: ("intents/", "events/", "nodes/", "tools/", "tool-data/"),
    Role.DAEMON: (
        *("nodes/", "pools/", "groups/", "endpoints/", "secrets/", "faults/", "streams/", "intents/"),
        *("disruptions/", "events/", "format"),
    ),
    Role.GATEWAY: (
        *("suspicions/", "gateways/", "streams/", "prompts/", "tokens/", "idem/", "intents/", "events/"),
        *("responses/", "tools/", "tool-data/", "peer-key", "format"),
    ),
}
_READS = {Role.GATEWAY: ("secrets/",)}


def role_name(keys: Keys, role: Role) -> str:
    """Return the role's name in etcd, which several clusters may share."""
    return f"infctl-{keys.cluster}-{role}"


def grants(keys: Keys, role: Role) -> Iterator[Grant]:
    """Yield the role's grants, which never overlap."""
    if role is Role.ADMIN:
        yield Grant(keys.root, write=True)
        return
    writes = _WRITES[role]
    for name in dict.fromkeys((*_READ_BY_ALL, *_READS.get(role, ()), *writes)):
        yield Grant(keys.root + name, write=name in writes)
