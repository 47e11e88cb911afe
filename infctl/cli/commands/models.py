"""`infctl models`: fetch weights ahead, and remove those that nothing needs."""

from typing import Annotated, Any

import typer

from infctl.cli import io
from infctl.cli.confirmation import ConfirmFlags, Risk, confirm_change
from infctl.cli.options import ClusterFlags, Confirm, DryRun, Labels, Wait, Yes
from infctl.cli.progress import print_progress
from infctl.cli.runner import run_async
from infctl.cli.tree import LazyGroup, leaf
from infctl.client.connect import open_cluster
from infctl.client.ops.model_tasks import PREFIXES, TaskRun, choose_nodes, list_unused, plan_fetch
from infctl.client.state.read import read_prefixes
from infctl.store.records.models import ModelTask
from infctl.view.humanize import size, some_of
from infctl.view.state.labels import labels_of

HELP = """Fetch and remove the weights on the nodes' disks. `infctl get models` shows what is where."""
FETCH = """Download a Hugging Face model, or a pool's weights and image, to all running nodes or to the chosen ones.

Ctrl-C stops it, and finished files stay. Exits with 1 if a node fails.

\b
Examples:
  infctl models fetch Qwen/Qwen3-8B -l rack=r07
  infctl models fetch pool/qwen3-8b --node gpu-03 --detach
"""
PRUNE = """Delete the weights that infctl has downloaded, and that no pool needs now or for `rollout undo`.

Files that anyone else has put into the cache stay. Exits with 1 if a node fails.

\b
Examples:
  infctl models prune --dry-run
  infctl models prune --node gpu-03 --yes
"""

Nodes = Annotated[list[str] | None, typer.Option("--node", metavar="NAME", help="Only this node. Repeatable.")]


def command() -> Any:
    return LazyGroup(
        "models",
        help=HELP,
        synonyms={"pull": "fetch", "download": "fetch", "gc": "prune", "rm": "prune"},
        sections={
            "Commands": {
                "fetch": ("Download weights before they are needed.", lambda: leaf("fetch", fetch, FETCH)),
                "prune": ("Delete downloads that no pool needs.", lambda: leaf("prune", prune, PRUNE)),
            }
        },
    )


def fetch(
    cluster_flags: ClusterFlags,
    target: Annotated[str, typer.Argument(metavar="MODEL[@REF] | pool/NAME", show_default=False)],
    nodes: Nodes = None,
    labels: Labels = "",
    wait: Wait = True,
) -> None:
    selector = labels_of(labels) if labels else {}

    async def run() -> bool:
        async with open_cluster(cluster_flags.resolve()) as (store, keys):
            snapshot = await read_prefixes(store, keys, PREFIXES)
            tasks = plan_fetch(snapshot, target, choose_nodes(snapshot, nodes or (), selector))
            task_run = TaskRun(store, keys, tasks)
            message = f"fetching {target} to {some_of(list(tasks))}"
            await task_run.start("models.fetch", message)
            io.err(message)
            return not wait or await _follow(task_run)

    if not run_async(run()):
        raise typer.Exit(1)


def prune(
    cluster_flags: ClusterFlags,
    nodes: Nodes = None,
    labels: Labels = "",
    dry_run: DryRun = False,
    yes: Yes = False,
    confirm: Confirm = "",
) -> None:
    selector = labels_of(labels) if labels else {}
    cluster_target = cluster_flags.resolve()

    async def run() -> bool:
        async with open_cluster(cluster_target) as (store, keys):
            snapshot = await read_prefixes(store, keys, PREFIXES)
            tasks = {}
            for node in choose_nodes(snapshot, nodes or (), selector):
                if copies := list_unused(snapshot, node):
                    tasks[node] = ModelTask(remove=[copy.name for copy in copies])
                for copy in copies:
                    io.out(io.printable(f"node/{node}: {copy.model}@{copy.commit[:12]} ({size(copy.size)}) is unused"))
            if not tasks:
                io.out("nothing to remove")
            if dry_run or not tasks:
                return True
            io.flush()
            flags = ConfirmFlags(yes=yes, confirm=confirm)
            confirm_change(
                "Delete these?", Risk.MEDIUM, cluster_target.cluster, flags, cluster_target, ask_reason=False
            )
            task_run = TaskRun(store, keys, tasks)
            await task_run.start(
                "models.prune", some_of(sorted({name for task in tasks.values() for name in task.remove}))
            )
            return await _follow(task_run)

    if not run_async(run()):
        raise typer.Exit(1)


async def _follow(task_run: TaskRun) -> bool:
    """Print each node's result, and return whether all have succeeded."""
    has_succeeded = True
    try:
        async for node, task in task_run.follow(print_progress):
            if task.error:
                io.err(io.printable(f"node/{node}: {task.error}"))
                has_succeeded = False
            if task.remove:
                io.out(f"node/{node}: freed {size(task.freed)}")
            elif not task.error:
                io.out(f"node/{node}: fetched")
            io.flush()
    finally:
        await task_run.end()
    return has_succeeded
