"""Tells a daemon which groups and intents to start watching, since their keys do not name a node.

Whoever writes a group's spec, a launch plan or an intent for daemons adds `notify` to the same transaction. The
controller's leader repeats it for writers that do not, such as etcdctl. A notification carries no state, so one
too many does no harm.
"""

from collections.abc import Iterable, Sequence

import msgspec

from infctl.ports.store import Put, Store
from infctl.store.codec import Record, encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import GroupSpec
from infctl.store.records.intents import Intent

MAX_OPERATIONS = 128  # in a transaction, by etcd's default
MAX_NODES = 100  # leaves room for the writes themselves; the leader notifies any further nodes


class Notification(Record, frozen=True, kw_only=True):
    """`nodes/<node>/notification`. Each write replaces the last; a daemon that may have missed one lists everything."""

    groups: list[str] = msgspec.field(default_factory=list)
    intents: list[str] = msgspec.field(default_factory=list)


def notify(keys: Keys, nodes: Iterable[str], *, groups: Iterable[str] = (), intents: Iterable[str] = ()) -> list[Put]:
    """Return the puts that notify the nodes. A transaction can notify each node only once."""
    value = encode(Notification(groups=sorted(groups), intents=sorted(intents)))
    return [Put(keys.node_notification(node), value) for node in list(dict.fromkeys(nodes))[:MAX_NODES]]


def notify_hosts(keys: Keys, spec: GroupSpec) -> list[Put]:
    """Return the puts that notify every host of a group."""
    return notify(keys, (host.node for host in spec.placement), groups=[spec.name])


async def put_intents(store: Store, keys: Keys, intents: Sequence[Intent], executors: Iterable[str]) -> int:
    """Write up to `MAX_OPERATIONS` intents at once, and notify their nodes. Return the revision. Raises StoreError."""
    puts = [Put(keys.intent(intent.intent), encode(intent)) for intent in intents]
    notifications = notify(keys, executors, intents=[intent.intent for intent in intents])
    return (await store.txn([], [*puts, *notifications][:MAX_OPERATIONS])).revision
