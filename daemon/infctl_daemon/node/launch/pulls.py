"""Fetches the images and weights that this node's next launches will need, while the current ones serve.

The controller reads the result in the node's status, and stops no group for a revision that its hosts cannot run yet.
"""

import asyncio
import contextlib
from collections.abc import Callable, Mapping
from functools import partial

from msgspec.structs import replace

from infctl.domain.backoff import backoff
from infctl.domain.errors import NotFound, StoreError
from infctl.domain.operations.planner.spec import needs_pull
from infctl.store.codec import BadRecord
from infctl.store.records.cluster import GroupSpec, PoolSpec
from infctl.store.records.images import PullStatus
from infctl.store.spec_hash import launch_hash, template_hash
from infctl_daemon.node.context import NodeContext
from infctl_daemon.node.launch import hub
from infctl_daemon.node.launch.prepare import check_engine
from infctl_daemon.runtime.ticker import next_tick

POLL_SECONDS = 1.0  # each change of the progress is a write to etcd
FIRST_RETRY_SECONDS = 2.0  # as for a group's first restart
MAX_RETRY_SECONDS = 120.0  # ten tries fit into a rollout's default progress deadline
SWEEP_SECONDS = 60.0  # only for what a launch's own clean-up has missed

PullKey = tuple[str, str, str]  # "pool" or "group", its name, and the hash of its spec


async def pull(context: NodeContext, spec: GroupSpec, show: Callable[[str], None]) -> None:
    """Return once this node has what a launch of `spec` needs. Raises StartFailed."""
    if spec.image:
        await context.images.fetch(spec)
    await check_engine(context, spec, lambda _: None)
    await hub.fetch_ahead(context, spec, show)


def list_templates(pool: PoolSpec, labels: Mapping[str, str]) -> list[GroupSpec]:
    """Return the pool's templates that may run on a node with these labels, and need something fetched."""
    return [
        replace(role.template, pool=pool.name, template_hash=template_hash(pool))
        for role in pool.roles.values()
        if needs_pull(role.template) and role.placement.selector.items() <= labels.items()
    ]


class Pulls:
    """`on_change` is called when `statuses`, which are by pool, have changed."""

    def __init__(self, context: NodeContext, labels: Mapping[str, str], on_change: Callable[[], None]) -> None:
        self._context = context
        self._labels = labels
        self._on_change = on_change
        self._tasks: dict[PullKey, asyncio.Task[None]] = {}
        self._failures: dict[PullKey, PullStatus] = {}
        self._progress: dict[PullKey, str] = {}
        self._requested_pools: dict[str, PoolSpec] = {}  # by the controller, since none of their groups runs here
        self.statuses: dict[str, PullStatus] = {}

    async def run(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._keep_sweeping())
            while True:
                await next_tick(POLL_SECONDS)
                await self._read_requested_pools()
                wanted = self._find_wanted()
                for key in self._tasks.keys() - wanted.keys():
                    self._tasks.pop(key).cancel()
                    self._failures.pop(key, None)
                    self._progress.pop(key, None)
                for key in wanted.keys() - self._tasks.keys():
                    self._tasks[key] = tasks.create_task(self._pull(key, wanted[key]))
                statuses = {key[1]: self._describe(key, specs) for key, specs in wanted.items() if key[0] == "pool"}
                if statuses != self.statuses:
                    self.statuses = statuses
                    self._on_change()

    async def _keep_sweeping(self) -> None:
        while True:
            try:
                await self._context.images.runtime.sweep()
            except OSError as error:
                self._context.log.warning("cannot remove old containers", why=str(error))
            await next_tick(SWEEP_SECONDS)

    async def _read_requested_pools(self) -> None:
        revisions = self._context.cluster.wanted_models.pulls.get(self._context.node, {})
        known = self._requested_pools.items()
        self._requested_pools = {name: pool for name, pool in known if template_hash(pool) == revisions.get(name)}
        for name in revisions.keys() - self._requested_pools.keys():
            with contextlib.suppress(NotFound, BadRecord, StoreError):
                self._requested_pools[name] = await self._context.read_pool(name)

    def _find_wanted(self) -> dict[PullKey, list[GroupSpec]]:
        wanted = {}
        for pool in (self._requested_pools | self._context.cluster.pools).values():
            if any(needs_pull(role.template) for role in pool.roles.values()):
                wanted["pool", pool.name, template_hash(pool)] = list_templates(pool, self._labels)
        for spec, _ in self._context.cluster.specs.values():
            if spec.image and not spec.template_hash:
                wanted["group", spec.name, launch_hash(spec, "")] = [spec]
        return wanted

    async def _pull(self, key: PullKey, specs: list[GroupSpec]) -> None:
        """Return once this node can run all of `specs`."""
        context = self._context
        kind, name, revision = key
        delays = backoff(FIRST_RETRY_SECONDS, MAX_RETRY_SECONDS)
        while True:
            try:
                for spec in specs:
                    await pull(context, spec, partial(self._note_download, key))
                return
            except Exception as error:  # none may end the daemon
                if key not in self._failures:
                    event = "image.unavailable" if spec.image else "model.unavailable"
                    context.events.emit(event, f"{kind}/{name}", message=f"node/{context.node}: {error}")
                self._progress.pop(key, None)
                self._failures[key] = PullStatus(
                    template_hash=revision,
                    message=str(error) or type(error).__name__,
                    has_failed=True,
                    is_refused=getattr(error, "reason", "") in hub.REFUSALS,
                )
            await asyncio.sleep(next(delays))

    def _note_download(self, key: PullKey, message: str) -> None:
        if key in self._progress:  # it has advanced since its last failure, and may take hours
            self._failures.pop(key, None)
        self._progress[key] = message

    def _describe(self, key: PullKey, specs: list[GroupSpec]) -> PullStatus:
        _, _, revision = key
        if self._tasks[key].done():
            return PullStatus(template_hash=revision)
        images = [spec for spec in specs if spec.image]
        progress = "".join(set(map(self._context.images.describe_pull, images)))
        if failure := self._failures.get(key):  # also during a retry, or the rollout's deadline would never pass
            return replace(failure, message=progress or failure.message)
        checking = "checking the image" if images else "checking the weights"
        return PullStatus(template_hash=revision, message=progress or self._progress.get(key, checking))
