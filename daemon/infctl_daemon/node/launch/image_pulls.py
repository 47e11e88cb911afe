"""Pulls and checks the images that this node's next launches will need, while the current ones serve.

The controller reads the result in the node's status, and stops no group for a revision that its hosts cannot run yet.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping

from msgspec.structs import replace

from infctl.store.image_records import PullStatus
from infctl.store.records import GroupSpec
from infctl.store.spec_hash import launch_hash, template_hash
from infctl_daemon.node.context import NodeContext
from infctl_daemon.node.launch.prepare import check_engine
from infctl_daemon.runtime.ticker import next_tick

POLL_SECONDS = 1.0
FIRST_RETRY_SECONDS = 2.0
MAX_RETRY_SECONDS = 120.0
SWEEP_SECONDS = 60.0

PullKey = tuple[str, str, str]  # "pool" or "group", its name, and the hash of its spec


class ImagePulls:
    """`on_change` is called when `statuses`, which are by pool, have changed."""

    def __init__(self, context: NodeContext, labels: Mapping[str, str], on_change: Callable[[], None]) -> None:
        self._context = context
        self._labels = labels
        self._on_change = on_change
        self._tasks: dict[PullKey, asyncio.Task[None]] = {}
        self._failures: dict[PullKey, str] = {}
        self.statuses: dict[str, PullStatus] = {}

    async def run(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._keep_sweeping())
            while True:
                await next_tick(POLL_SECONDS)
                wanted = self._find_wanted()
                for key in self._tasks.keys() - wanted.keys():
                    self._tasks.pop(key).cancel()
                    self._failures.pop(key, None)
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

    def _find_wanted(self) -> dict[PullKey, list[GroupSpec]]:
        wanted = {}
        for pool in self._context.cluster.pools.values():
            if roles := [role for role in pool.roles.values() if role.template.image]:
                revision = template_hash(pool)
                wanted["pool", pool.name, revision] = [
                    replace(role.template, pool=pool.name, template_hash=revision)
                    for role in roles
                    if role.placement.selector.items() <= self._labels.items()
                ]
        for spec, _ in self._context.cluster.specs.values():
            if spec.image and not spec.template_hash:
                wanted["group", spec.name, launch_hash(spec, "")] = [spec]
        return wanted

    async def _pull(self, key: PullKey, specs: list[GroupSpec]) -> None:
        """Return once this node can run all of `specs`."""
        context = self._context
        kind, name, _ = key
        delay = FIRST_RETRY_SECONDS
        while True:
            try:
                for spec in specs:
                    await context.images.fetch(spec)
                    await check_engine(context, spec, lambda _: None)
                return
            except Exception as error:  # none may end the daemon
                if key not in self._failures:
                    context.events.emit("image.unavailable", f"{kind}/{name}", message=f"node/{context.node}: {error}")
                self._failures[key] = str(error) or type(error).__name__
            await asyncio.sleep(delay)
            delay = min(2 * delay, MAX_RETRY_SECONDS)

    def _describe(self, key: PullKey, specs: list[GroupSpec]) -> PullStatus:
        _, _, revision = key
        if self._tasks[key].done():
            return PullStatus(template_hash=revision)
        progress = "".join(set(map(self._context.images.describe_pull, specs)))
        if failure := self._failures.get(key):  # also during a retry, or the rollout's deadline would never pass
            return PullStatus(template_hash=revision, message=progress or failure, has_failed=True)
        return PullStatus(template_hash=revision, message=progress or "checking the image")
