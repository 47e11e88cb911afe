"""The `Store` port: the subset of etcd that infctl uses.

Every implementation guarantees (checked by the store contract tests):
* an unknown outcome raises `StoreUnavailable`; the write may or may not have been applied;
* `LeaseLost`, `Compacted` and `StoreFull` are raised only when the store confirms them;
* a watch delivers each event from its start revision once and in order; after a compaction it yields one `Relist` of
  the whole prefix and continues from there;
* a watch reconnects until it is closed, and yields `Interrupted` once per outage;
* every call ends within its `timeout` (seconds);
* a replaced database (restored, wiped, or another cluster) is never used: calls raise `StoreUnavailable` with the
  reason `StoreReplaced` until it is accepted, and it cannot cause a lost lease.

Keys are `str`, values `bytes`. Revisions increase strictly.
"""

from collections.abc import AsyncIterator, Awaitable, Sequence
from enum import StrEnum
from typing import Protocol

from msgspec import Struct  # every start of infctl makes these classes: a dataclass takes ten times as long


class KeyValue(Struct, frozen=True):
    """One key at one revision. `lease` is 0 where the key is durable."""

    key: str
    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int = 0


class RangeResult(Struct, frozen=True):
    """Keys in ascending order, as they were at `revision`; `more` when `limit` cut the list."""

    kvs: tuple[KeyValue, ...]
    revision: int
    more: bool = False


class Target(StrEnum):
    """The field that a comparison tests. An absent key counts as 0, but fails every VALUE comparison, even !=."""

    VALUE = "value"
    MOD = "mod_revision"
    CREATE = "create_revision"
    VERSION = "version"
    LEASE = "lease"


class Relation(StrEnum):
    EQUAL = "="
    NOT_EQUAL = "!="
    GREATER = ">"
    LESS = "<"


class Compare(Struct, frozen=True):
    """One condition of a transaction. With `prefix` it must hold for all keys under `key`, or for an absent one."""

    key: str
    target: Target
    relation: Relation
    operand: int | bytes
    prefix: bool = False

    @staticmethod
    def absent(key: str) -> Compare:
        return Compare(key, Target.CREATE, Relation.EQUAL, 0)

    @staticmethod
    def present(key: str) -> Compare:
        return Compare(key, Target.CREATE, Relation.GREATER, 0)

    @staticmethod
    def unchanged(key: str, mod_revision: int) -> Compare:
        """Require that the key was last modified at `mod_revision` (0: is absent)."""
        return Compare(key, Target.MOD, Relation.EQUAL, mod_revision)

    @staticmethod
    def held_by(key: str, lease: int) -> Compare:
        """Require that the key is attached to this lease."""
        return Compare(key, Target.LEASE, Relation.EQUAL, lease)


class Put(Struct, frozen=True):
    """Write a key. `keep_lease` leaves the key on the lease it has (the key must exist)."""

    key: str
    value: bytes
    lease: int = 0
    keep_lease: bool = False


class Delete(Struct, frozen=True):
    key: str
    prefix: bool = False


class Get(Struct, frozen=True):
    key: str
    prefix: bool = False
    limit: int = 0


Op = Put | Delete | Get


class TxnResult(Struct, frozen=True):
    """`gets` has one tuple of keys for each `Get` of the branch that ran, in their order; `deleted` counts keys."""

    succeeded: bool
    revision: int
    gets: tuple[tuple[KeyValue, ...], ...] = ()
    deleted: int = 0
    revisions: dict[str, int] | None = None  # of the keys that were put, from a store without a global revision

    def revision_of(self, key: str) -> int:
        """Return the revision of a key that the transaction has put."""
        return self.revision if self.revisions is None else self.revisions[key]


class Lease(Struct, frozen=True):
    """`ttl_s` is what the store granted (at least its own minimum)."""

    id: int
    ttl_s: float


class WatchEvent(Struct, frozen=True):
    """A put (`value` set) or a delete (`value` None) of one key."""

    key: str
    value: bytes | None
    mod_revision: int
    create_revision: int = 0
    lease: int = 0

    @property
    def is_delete(self) -> bool:
        return self.value is None


class Events(Struct, frozen=True):
    """The events of one response, in order; `revision` is the last event's."""

    events: tuple[WatchEvent, ...]
    revision: int


class Relist(Struct, frozen=True):
    """The history was compacted: replace the local view with this listing of the prefix."""

    kvs: tuple[KeyValue, ...]
    revision: int


class Interrupted(Struct, frozen=True):
    """The watch is reconnecting; the local view is going stale."""

    reason: str
    is_request_store: bool = False  # Valkey is unavailable, and not etcd


class Alive(Struct, frozen=True):
    """The member responded without changes, so the view is current. Never a resume point."""

    revision: int


WatchItem = Events | Relist | Interrupted | Alive


class Watch(Protocol):
    def __aiter__(self) -> AsyncIterator[WatchItem]: ...
    def __anext__(self) -> Awaitable[WatchItem]: ...
    def aclose(self) -> Awaitable[None]: ...


SOME_LEADER = -1


class StoreStatus(Struct, frozen=True):
    """`leader` is 0 without a quorum, and SOME_LEADER if its id is unknown. Sizes are bytes; 0 if not reported."""

    version: str
    cluster_id: int
    member_id: int
    leader: int
    revision: int
    db_size: int
    db_size_in_use: int
    quota: int = 0


class Store(Protocol):
    """See the module docstring for the guarantees. Timeouts are seconds."""

    async def get(self, key: str, *, timeout: float = 5.0) -> KeyValue | None: ...

    async def range(
        self,
        prefix: str,
        *,
        limit: int = 0,
        revision: int = 0,
        keys_only: bool = False,
        timeout: float = 10.0,
    ) -> RangeResult: ...

    def scan(self, prefix: str, *, timeout: float = 10.0) -> AsyncIterator[KeyValue]:
        """Yield the keys under `prefix` in any order, with one page of values in memory. `timeout` is per page.

        This is no snapshot: a key that is created or deleted meanwhile may or may not appear.
        """
        ...

    async def put(self, key: str, value: bytes, *, lease: int = 0, timeout: float = 5.0) -> int:
        """Write one key; returns the revision. Raises LeaseLost when the lease is gone."""
        ...

    async def txn(
        self,
        compares: Sequence[Compare],
        then: Sequence[Op],
        orelse: Sequence[Op] = (),
        *,
        timeout: float = 5.0,
    ) -> TxnResult:
        """Apply a transaction atomically. Raises LeaseLost if a put names a lease that is gone."""
        ...

    async def grant(self, ttl_s: float, *, timeout: float = 5.0) -> Lease: ...

    async def keep_alive(self, lease_id: int, *, timeout: float = 1.5) -> float:
        """Renew once; return the new TTL in seconds. Raises LeaseLost."""
        ...

    async def time_to_live(self, lease_id: int, *, timeout: float = 5.0) -> float:
        """Return the lease's remaining seconds. Raises LeaseLost."""
        ...

    async def revoke(self, lease_id: int, *, timeout: float = 5.0) -> None:
        """Revoke a lease and delete its keys; succeeds if it is already gone."""
        ...

    def watch(self, prefix: str, *, start_revision: int, quiet: bool = False) -> Watch:
        """Watch `prefix` from `start_revision`, inclusive. Close the watch with `aclose()`.

        A `quiet` watch sends no pings, and so may yield no `Alive`, while its member responds to other watches.
        """
        ...

    @property
    def replaced(self) -> str:
        """Why the database is considered replaced, which fails all calls; empty if it is not."""
        ...

    @property
    def cluster_id(self) -> int:
        """The id in the responses so far; 0 before the first."""
        ...

    def require(self, key: str, version: int) -> None:
        """Take the database for replaced if the key ever has a lower version."""
        ...

    async def wait_replaced(self) -> None: ...

    def accept_replacement(self) -> None:
        """Use the database that is there now. Every watch lists again."""
        ...

    async def compact(self, revision: int, *, timeout: float = 5.0) -> None: ...

    async def status(self, *, timeout: float = 5.0) -> StoreStatus: ...

    async def holds_only(self, prefix: str, *, timeout: float = 5.0) -> bool:
        """Check that no key lies outside `prefix`. Raises StoreDenied if the caller may not read all keys."""
        ...

    async def close(self) -> None: ...
