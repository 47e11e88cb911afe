"""The `RequestStore` port: what gateways need of the store for request data, which is etcd or Valkey (ADR 20).

Every `Store` is one. It promises less than a `Store` (checked by the request store's contract tests):
* A transaction is atomic only within a partition. The keys of one request under `streams/`, `prompts/`, `tokens/` and
  `responses/` form one; any other key is its own. Comparisons are certain to guard only the operations of their own
  partition, so a transaction over several may be applied in part although it did not succeed.
* A prefix in a transaction lies within one partition, and comparisons name single keys. `range` and `watch` take any
  prefix, but a wider one may scan the whole store.
* Revisions are comparable only for one key, and only for equality. `TxnResult.revision_of` gives that of a put.
* Every key has a lease, and expires between the end of that lease and one TTL after its own write or renewal. A put
  on a lease that is gone may succeed.
* A watch may skip intermediate values, and may begin with a `Relist`.
* A failover may lose the latest acknowledged writes of any partition.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from typing import Protocol

from infctl.ports.store import Compare, KeyValue, Lease, Op, RangeResult, StoreStatus, TxnResult, WatchItem


class RequestStore(Protocol):
    """The methods mean what those of `Store` do. Of the status, only the version and the sizes are meaningful."""

    async def get(self, key: str, *, timeout: float = 5.0) -> KeyValue | None: ...

    async def range(self, prefix: str, *, timeout: float = 10.0) -> RangeResult: ...

    async def txn(
        self, compares: Sequence[Compare], then: Sequence[Op], orelse: Sequence[Op] = (), *, timeout: float = 5.0
    ) -> TxnResult: ...

    def watch(self, prefix: str, *, start_revision: int) -> AsyncIterator[WatchItem]: ...

    async def grant(self, ttl_s: float, *, timeout: float = 5.0) -> Lease: ...

    async def keep_alive(self, lease_id: int, *, timeout: float = 1.5) -> float: ...

    async def revoke(self, lease_id: int, *, timeout: float = 5.0) -> None: ...

    async def status(self, *, timeout: float = 5.0) -> StoreStatus: ...
