"""`infctl delete`: delete a group, pool, node, user or verdict."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Annotated, Any

import typer

from infctl.cli import io
from infctl.cli.confirmation import ConfirmFlags, Risk, confirm_change, warn_downtime
from infctl.cli.options import ClusterFlags, Confirm, DryRun, Reason, Yes
from infctl.cli.progress import parse_target
from infctl.cli.runner import run_async
from infctl.cli.tree import leaf
from infctl.client.connect import open_cluster
from infctl.client.ops import identities
lazy from infctl.client.ops.delete import check, delete_verdict, find_verdict, forecast_delete, read_object
lazy from infctl.client.ops.delete import delete as delete_object

HELP = """Delete a group, pool, node, user or verdict. Confirm by typing its name or passing --confirm.

A serving group must be drained first. With --force it is stopped immediately, and its streams migrate to other groups
in the pool or fail. A pool can be deleted only when it has no hand-written groups; the controller then drains and
removes its replicas. A deleted replica is replaced, so use `infctl scale` to have fewer.

Deleting a node removes its records and, in a cluster from `infctl cluster init`, its access and its etcd member. Drain
it first, and run `infctl cluster leave` on it afterwards. Deleting a user ends the access that `infctl login` gave.

Deleting a verdict (`infctl get verdicts`) lets a refused request run again, or lifts a pool's load limit. For that,
--yes is enough.

\b
Examples:
  infctl drain group/old -m "replaced by new" && infctl delete group/old -m "replaced by new"
  infctl delete pool/old --confirm old
"""


def command() -> Any:
    return leaf("delete", delete, HELP)


def delete(
    cluster_flags: ClusterFlags,
    target: Annotated[str, typer.Argument(metavar="KIND/NAME", show_default=False)],
    force: Annotated[bool, typer.Option("--force", help="Delete a group or node even if it is serving.")] = False,
    reason: Reason = "",
    dry_run: DryRun = False,
    yes: Yes = False,
    confirm: Confirm = "",
) -> None:
    address = parse_target(target, "group", "pool", "node", "user", "verdict")
    confirm_flags = ConfirmFlags(reason, yes, confirm)
    run_async(_delete(address, confirm_flags, cluster_flags, force=force, dry_run=dry_run))


async def _delete(
    target: str, confirm_flags: ConfirmFlags, cluster_flags: ClusterFlags, *, force: bool, dry_run: bool
) -> None:
    cluster_target = cluster_flags.resolve()
    kind = target.partition("/")[0]
    async with open_cluster(cluster_target) as (store, keys):
        remove: Callable[..., Awaitable[None]]
        risk = Risk.HIGH
        note = ""
        if kind in ("node", "user"):
            if identity := await identities.check_removal(store, keys, target, force=force):
                identities.check_not_own(identity, cluster_target.tls)
            else:
                note = "note: remove its etcd users and member by hand; see docs/operate/runbooks/etcd-member.md"
            question = f"Remove {target} for good?"
            remove = partial(identities.remove, store, keys, target)
        elif kind == "verdict":
            risk = Risk.MEDIUM
            question = f"Delete {target}? Engines may crash again."
            remove = partial(delete_verdict, store, keys, await find_verdict(store, keys, target))
        else:
            found = await read_object(store, keys, target)
            if pool := found.replica_of:
                hint = f"see infctl scale pool/{pool}"
                io.err(f"warning: {target} is a replica, so the controller will replace it; {hint}")
            check(found, force=force)
            if found.replicas:
                io.err(f"note: the controller will drain and remove the groups of {target} ({found.replicas} now)")
            streams = f"{found.streams} running stream{'' if found.streams == 1 else 's'}"
            question = f"Delete {target}, with {streams}?" if found.serves else f"Delete {target}?"
            remove = partial(delete_object, store, keys, found, force=force)
        if kind in ("group", "pool", "node"):
            warn_downtime(await forecast_delete(store, keys, target))
        if not dry_run:
            await remove(reason=confirm_change(question, risk, target, confirm_flags, cluster_target))
        io.out(f"{target} deleted{' (dry run)' if dry_run else ''}")
        if note:
            io.err(note)
