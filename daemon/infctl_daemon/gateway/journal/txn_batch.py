"""Merges concurrent etcd transactions, so that a hundred simultaneous reconnects need only a few.

Each caller gets the result that its own transaction would have had: if a merged comparison fails, each is retried
alone. Only transactions from one loop iteration are merged, so none is delayed.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass

from infctl.ports.request_store import RequestStore
from infctl.ports.store import Compare, Get, Put, TxnResult

MAX_OPS = 100  # etcd's limit is 128
MAX_BYTES = 1_000_000  # of values; etcd's limit is 1.5 MiB including overhead


def batches(puts: Sequence[Put], last: Sequence[Put]) -> list[list[Put]]:
    """Split `puts` into as few transactions as possible, with `last` in the final one."""
    made = [list(last)]
    size = sum(len(put.value) for put in last)
    for put in puts:
        size += len(put.value)
        if len(made[-1]) >= MAX_OPS or size > MAX_BYTES:
            made.append([])
            size = len(put.value)
        made[-1].append(put)
    return made[::-1]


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
        self._sent: set[asyncio.Task[None]] = set()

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
            task = asyncio.get_running_loop().create_task(self._send(self._next()), name="txn batch")
            self._sent.add(task)
            task.add_done_callback(self._sent.discard)

    def _next(self) -> list[_Pending]:
        some = [self._waiting.popleft()]
        ops = some[0].ops
        size = some[0].size
        while self._waiting:
            ops = ops + self._waiting[0].ops
            size = size + self._waiting[0].size
            if ops > MAX_OPS or size > MAX_BYTES:
                break
            some.append(self._waiting.popleft())
        return some

    async def _send(self, some: list[_Pending]) -> None:
        compares = [compare for one in some for compare in one.compares]
        try:
            done = await self._store.txn(compares, [op for one in some for op in one.then])
        except Exception as error:  # every error must reach the callers
            for one in some:
                one.resolve(error)
            return
        if not done.succeeded and len(some) > 1:
            await asyncio.gather(*(self._send([one]) for one in some))
            return
        gets = iter(done.gets)
        for one in some:
            own = tuple(next(gets) for op in one.then if isinstance(op, Get)) if done.succeeded else ()
            one.resolve(TxnResult(done.succeeded, done.revision, own, revisions=done.revisions))
