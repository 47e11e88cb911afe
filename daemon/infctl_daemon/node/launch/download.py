"""Starts a launch, after pulling its image, and downloading its model where `modelPath` is a Hugging Face id.

A download counts against the load deadline only while it makes no progress. The hosts of a group start their engines
when all of them have the model, so that no rank times out waiting for a host that is still downloading.
"""

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass, replace

from infctl.domain.engine.flags import value_of
from infctl.domain.engine.hub import Repo, repo_of, tokenizer_repo_of
from infctl.domain.errors import StartFailed
from infctl_daemon.node.context import NodeContext
from infctl_daemon.node.launch import hosts, hub, lifecycle
from infctl_daemon.node.launch.prepare import check_engine
from infctl_daemon.node.launch.state import Launch
from infctl_daemon.proc.tree import WatchedProcess
from infctl_daemon.runtime.tasks import cancel_and_wait

POLL_SECONDS = 0.2
MAX_DOWNLOAD_SECONDS = 24 * 3600.0  # seconds, after which progress no longer counts


async def start(
    context: NodeContext,
    launch: Launch,
    on_exit: Callable[[WatchedProcess], None],
    extend_deadline: Callable[[], None],
    show: Callable[[str], None] = lambda _: None,
) -> int:
    """Start the launch and return its main pid. `extend_deadline` restarts the load timer; `show` sets the status
    message. Raises StartFailed, also when the launch was ended meanwhile."""
    repo = repo_of(launch.spec.model_path, launch.spec.engine_args)
    if repo is None and launch.spec.image is None and tokenizer_repo_of(launch.spec.engine_args) is None:
        return await lifecycle.start(context, launch, on_exit)
    final_deadline = time.monotonic() + MAX_DOWNLOAD_SECONDS

    def extend_within_limit() -> None:
        if time.monotonic() < final_deadline:
            extend_deadline()

    download = _Download(context, launch, extend_within_limit, show)
    try:
        await download.run(repo)
    except BaseException:
        launch.starting.set()
        raise
    return await lifecycle.start(context, launch, on_exit, download.await_hosts)


@dataclass(slots=True)
class _Download:
    context: NodeContext
    launch: Launch
    extend_deadline: Callable[[], None]
    show: Callable[[str], None]

    async def run(self, repo: Repo | None) -> None:
        """Fetch the image and the model, or stop as soon as the launch is ended."""
        task = asyncio.ensure_future(self._fetch(repo))
        try:
            while not (await asyncio.wait([task], timeout=POLL_SECONDS))[0]:
                if self.launch.ending:
                    raise StartFailed(lifecycle.TOO_LATE)
                if self.launch.spec.image and (progress := self.context.images.describe_pull(self.launch.spec)):
                    self.extend_deadline()  # a pull has its own
                    self._report(progress)
            task.result()
        finally:
            await cancel_and_wait(task)

    async def _fetch(self, repo: Repo | None) -> None:
        context = self.context
        launch = self.launch
        if launch.spec.image:
            await context.images.fetch(launch.spec)
            self._report("")
        if tokenizer := tokenizer_repo_of(launch.spec.engine_args):
            self._report(f"downloading the tokenizer of {tokenizer}")
            pinned = replace(tokenizer, ref=await hub.commit_of(context, launch.spec.pool, tokenizer))
            launch.tokenizer_snapshot = await hub.snapshot_of(context, pinned, "", lambda *_: None)
            self._report("")
        if repo is None:
            return
        await check_engine(context, launch.spec, lambda _: None)  # before a long download; `prepare` warns
        self._report(f"resolving {repo}")
        launch.commit = launch.plan.commit if launch.plan else await hub.commit_of(context, launch.spec.pool, repo)

        def progress(message: str) -> None:
            self.extend_deadline()
            self._report(message)

        load_format = value_of(launch.spec.engine_args, "--load-format") or ""
        launch.snapshot = await hub.snapshot_of(context, Repo(repo.id, launch.commit), load_format, progress)
        self.show("")

    def _report(self, message: str) -> None:
        self.show(message)
        hosts.publish_state(self.context, self.launch, "waiting", message)

    async def await_hosts(self) -> None:
        """Wait until every host of the launch has the model. The owner first writes the plan that they start from."""
        context = self.context
        launch = self.launch
        if launch.plan is None:
            return
        hosts.publish_state(context, launch, "loading")
        if launch.node_rank == 0 and (rejection := await hosts.publish_plan(context, launch)):
            raise StartFailed(rejection)
        last_shown = ""
        while not launch.ending and (others := hosts.describe_pending(context, launch, ("loading", hosts.LOADED))):
            if others != last_shown:
                last_shown = others
                self.show(f"waiting for other hosts: {others}")
                self.extend_deadline()
            await asyncio.sleep(POLL_SECONDS)
