"""Asks nodes to fetch or remove weights, and follows their work."""

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping, Sequence

from msgspec.structs import replace

from infctl.client.ops.audited_write import audited_write, operator_event
from infctl.client.state.watch import following
from infctl.domain.engine.hub import describe_download, repo_of
from infctl.domain.errors import NotFound, UsageError
from infctl.domain.operations.planner.spec import needs_pull
from infctl.ports.store import Store
from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.model_use import find_users
from infctl.store.records.models import ModelCopy, ModelTask
from infctl.store.stamp import intent_id
from infctl.view.state.labels import carries
from infctl.view.state.rollout import templated
from infctl.view.state.snapshot import Snapshot

PREFIXES = ("nodes", "pools", "groups", "endpoints")
TASK_SECONDS = 24 * 3600.0  # the longest download of a launch, too


def choose_nodes(snapshot: Snapshot, names: Sequence[str], selector: Mapping[str, str]) -> list[str]:
    """Return the named nodes, or all that run and match. Raises NotFound."""
    able = sorted(snapshot.node_leases.keys() & snapshot.node_status.keys())
    names = [name.removeprefix("node/") for name in names]
    if unable := [name for name in names if name not in able]:
        raise NotFound(f"node/{unable[0]} has no running daemon", hint="infctl get nodes")
    nodes = [node for node in names or able if carries(snapshot.node_status[node].labels, selector)]
    if not nodes:
        raise NotFound("no running node matches", hint="infctl get nodes")
    return nodes


def plan_fetch(snapshot: Snapshot, target: str, nodes: Sequence[str]) -> dict[str, ModelTask]:
    """Raises UsageError or NotFound."""
    if not target.startswith("pool/"):
        if repo_of(target) is None:
            raise UsageError(f"{target!r} is neither pool/NAME nor a Hugging Face id", hint="for example Qwen/Qwen3-8B")
        return dict.fromkeys(nodes, ModelTask(model=target))
    pool = templated(snapshot, target.removeprefix("pool/"))
    selectors = [role.placement.selector for role in pool.roles.values() if needs_pull(role.template)]
    if not selectors:
        raise UsageError(f"{target} uses a local folder", hint="copy or mount it; infctl get models shows where it is")
    labels = {node: snapshot.node_status[node].labels for node in nodes}
    nodes = [node for node in nodes if any(carries(labels[node], selector) for selector in selectors)]
    if not nodes:
        raise NotFound(f"none of these nodes matches the nodeSelector of {target}", hint="infctl get nodes -o wide")
    return dict.fromkeys(nodes, ModelTask(pool=pool.name))


def list_unused(snapshot: Snapshot, node: str) -> list[ModelCopy]:
    report = snapshot.node_status[node].models
    own_copies = (copy for copy in (report.copies if report else ()) if copy.is_ours and not copy.is_downloading)
    return [copy for copy in own_copies if not find_users(snapshot, copy)]


class TaskRun:
    """One task for each node. Methods raise StoreError."""

    def __init__(self, store: Store, keys: Keys, tasks: Mapping[str, ModelTask]) -> None:
        self._store = store
        self._keys = keys
        self._tasks = tasks
        self._id = intent_id()
        self._lease = 0

    async def start(self, kind: str, message: str) -> None:
        await audited_write(self._store, self._keys, [], [], operator_event(kind, "models", "", message))
        self._lease = (await self._store.grant(TASK_SECONDS)).id
        for node, task in self._tasks.items():
            await self._store.put(self._keys.model_task(node, self._id), encode(task), lease=self._lease)

    async def follow(self, on_progress: Callable[[str], None]) -> AsyncIterator[tuple[str, ModelTask]]:
        """Yield each node's finished task. The lease bounds the wait."""
        pending = dict(self._tasks)
        shown: set[str] = set()
        async with following(self._store, self._keys, ("nodes",)) as live:
            while True:
                snapshot = live.snapshot
                for node in list(pending):
                    task = snapshot.model_tasks.get((node, self._id))
                    if task is None or not (task.is_done or node in snapshot.node_leases):
                        task = replace(pending[node], is_done=True, error="its daemon is down, or the task has expired")
                    if task.is_done:
                        del pending[node]
                        yield node, task
                if not pending:
                    return
                lines = {line for node in pending for line in _describe_downloads(snapshot, node)}
                for line in sorted(lines - shown):
                    on_progress(line)
                shown = lines
                await live.next_changes()

    async def end(self) -> None:
        """Delete the tasks, which cancels those that are not done."""
        await asyncio.shield(self._store.revoke(self._lease))


def _describe_downloads(snapshot: Snapshot, node: str) -> list[str]:
    status = snapshot.node_status.get(node)
    copies = status.models.copies if status and status.models else ()
    running = (copy for copy in copies if copy.is_downloading)
    return [f"node/{node}: {describe_download(copy.model, copy.commit, copy.size, copy.full_size)}" for copy in running]
