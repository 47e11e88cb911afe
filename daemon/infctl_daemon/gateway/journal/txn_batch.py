"""Merges concurrent etcd transactions, so that a hundred simultaneous reconnects need only a few.

Each caller gets the result that its own transaction would have had: if a merged comparison fails, each is retried
alone. Only transactions from one loop iteration are merged, so none is delayed.
"""

import asyncio
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass

from infctl.ports.request_store import RequestStore
from infctl.ports.store import Compare, Get, Put, TxnResult
from infctl_daemon.runtime.tasks import TaskSet

MAX_OPS = 100  # etcd's limit is 128
MAX_BYTES = 1_000_000  # of values; etcd's limit is 1.5 MiB including overhead


def batches(puts: Sequence[Put], last: Sequence[Put]) -> list[list[Put]]:
    """Split `puts` into as few transactions as possible, with `last` in the final one."""
    transactions = [list(last)]
    size = sum(len(put.value) for put in last)
    for put in puts:
        size += len(put.value)
        if len(transactions[-1]) >= MAX_OPS or size > MAX_BYTES:
            transactions.append([])
            size = len(put.value)
        transactions[-1].append(put)
    return transactions[::-1]


@dataclass(slots=True, eq=False)
class _Pending:
    compares: Sequence[Compare]
    then: Sequence[Get | Put]
    result: asyncio.Future[TxnResult]

    @property
    def ops(self) -> int:
        return max(len(self.compares), len(self.then))

    @property
    def size(self) -> int:
        return sum(len(op.value) for op in self.then if isinstance(op, Put))

    def resolve(self, result: TxnResult | Exception) -> None:
        if self.result.done():  # the caller was cancelled
            return
        if isinstance(result, Exception):
            self.result.set_exception(result)
        else:
            self.result.set_result(result)


class TxnBatcher:
    """Callers must not put the same key concurrently."""

    def __init__(self, store: RequestStore) -> None:
        self._store = store
        self._waiting: deque[_Pending] = deque()
        self._tasks = TaskSet()

    async def txn(self, compares: Sequence[Compare], then: Sequence[Get | Put]) -> TxnResult:
        """Run a transaction, like `Store.txn`. Raises StoreError."""
        loop = asyncio.get_running_loop()
        pending = _Pending(compares, then, loop.create_future())
        if not self._waiting:
            loop.call_soon(self._send_all)
        self._waiting.append(pending)
        return await pending.result

    def _send_all(self) -> None:
        while self._waiting:
            self._tasks.start(self._send(self._take_batch()), name="txn batch")

    def _take_batch(self) -> list[_Pending]:
        batch = [self._waiting.popleft()]
        ops = batch[0].ops
        size = batch[0].size
        while self._waiting:
            ops = ops + self._waiting[0].ops
            size = size + self._waiting[0].size
            if ops > MAX_OPS or size > MAX_BYTES:
                break
            batch.append(self._waiting.popleft())
        return batch

    async def _send(self, batch: list[_Pending]) -> None:
        compares = [compare for pending in batch for compare in pending.compares]
        try:
            reply = await self._store.txn(compares, [op for pending in batch for op in pending.then])
        except Exception as error:  # every error must reach the callers
            for pending in batch:
                pending.resolve(error)
            return
        if not reply.succeeded and len(batch) > 1:
            await asyncio.gather(*(self._send([pending]) for pending in batch))
            return
        gets = iter(reply.gets)
        for pending in batch:
            own_gets = tuple(next(gets) for op in pending.then if isinstance(op, Get)) if reply.succeeded else ()
            pending.resolve(TxnResult(reply.succeeded, reply.revision, own_gets, revisions=reply.revisions))
