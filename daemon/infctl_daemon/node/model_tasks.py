"""Carries out `infctl models fetch` and `prune` on this node. A restarted daemon continues what is not done.

Invariant: what a pool needs is never removed, as far as the store shows just before the removal.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Mapping

from msgspec.structs import replace

from infctl.domain.engine.hub import Repo, repo_of
from infctl.domain.errors import Conflict, InfctlError, StartFailed, StoreError, UsageError
from infctl.ports.store import Compare, Put
from infctl.store.codec import BadRecord, decode, encode
from infctl.store.model_use import find_users
from infctl.store.records.models import ModelCopy, ModelTask
from infctl_daemon.controller.snapshot import ClusterReader, Snapshot
from infctl_daemon.node.context import NodeContext
from infctl_daemon.node.launch import hub, pulls
from infctl_daemon.runtime.tasks import cancel_and_wait

RETRY_DELAYS = (2.0, 10.0, 30.0)  # a download of hours must outlast a hub's or a network's bad minute


class ModelTasks:
    """`refresh` brings the node's report on its models up to date."""

    def __init__(
        self, context: NodeContext, labels: Mapping[str, str], refresh: Callable[[], Awaitable[object]]
    ) -> None:
        self._context = context
        self._labels = labels
        self._refresh = refresh
        self._running: dict[str, asyncio.Task[None]] = {}  # by key

    def changed(self, key: str, value: bytes | None, revision: int) -> None:
        if not key.startswith(self._context.keys.model_task(self._context.node, "")):
            return
        if value is None and key in self._running:
            self._running.pop(key).cancel()
        elif value is not None and key not in self._running:
            with contextlib.suppress(BadRecord):
                if not (task := decode(ModelTask, value)).is_done:
                    self._running[key] = asyncio.create_task(self._run(key, task, revision))

    async def close(self) -> None:
        await cancel_and_wait(*self._running.values())

    async def _run(self, key: str, task: ModelTask, revision: int) -> None:
        errors = []
        freed = 0
        for name in task.remove:
            try:
                freed += await self._remove(_parse(name))
            except (InfctlError, OSError) as error:
                errors.append(str(error))
        if task.model or task.pool:
            try:
                await self._fetch_with_retries(task)
            except (InfctlError, OSError) as error:
                errors.append(str(error))
        await self._refresh()
        await self._context.status.flush(1.0)
        result = encode(replace(task, is_done=True, error="; ".join(errors), freed=freed))
        while True:  # until the key's lease ends
            with contextlib.suppress(StoreError):
                await self._context.store.txn([Compare.unchanged(key, revision)], [Put(key, result, keep_lease=True)])
                return
            await asyncio.sleep(hub.STORE_RETRY)

    async def _fetch_with_retries(self, task: ModelTask) -> None:
        """An attempt that gets further than all before it renews the retries."""
        delays = list(RETRY_DELAYS)
        most_bytes = 0
        while True:
            try:
                return await self._fetch(task)
            except (StartFailed, StoreError) as error:
                done = sum(download.done for download in self._context.downloads.by_receipt.values() if download.error)
                if done > most_bytes:
                    most_bytes = done
                    delays = list(RETRY_DELAYS)
                if error.reason in hub.REFUSALS or not delays:
                    raise
            await asyncio.sleep(delays.pop(0))

    async def _fetch(self, task: ModelTask) -> None:
        context = self._context
        if task.pool:
            for spec in pulls.list_templates(await context.read_pool(task.pool), self._labels):
                await pulls.pull(context, spec, lambda _: None)
        else:
            repo = _parse(task.model)
            await hub.snapshot_of(context, Repo(repo.id, await hub.resolve(context, repo)), "", lambda _: None)

    async def _remove(self, repo: Repo) -> int:
        context = self._context
        async with context.downloads.removals[repo.id]:
            kvs = await ClusterReader(context.store, context.keys).read(gateways=False)
            snapshot = await asyncio.to_thread(Snapshot.of, context.keys, kvs)
            if snapshot.unreadable:
                raise Conflict(f"{repo.id} may be needed by {min(snapshot.unreadable)}, which cannot be read")
            if users := find_users(snapshot, ModelCopy(model=repo.id, commit=repo.ref)):
                raise Conflict(f"pool/{users[0]} needs {repo.id} now")
            return await hub.remove(context, repo)


def _parse(name: str) -> Repo:
    if (repo := repo_of(name)) is None:
        raise UsageError(f"{name!r} is no Hugging Face id")
    return repo
