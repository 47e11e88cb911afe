"""`infctl delete`: delete a group, pool, node, user or verdict."""

from typing import Annotated, Any

import typer

from infctl.cli import io
from infctl.cli.confirmation import ConfirmFlags, Risk, confirm_change
from infctl.cli.options import ClusterFlags, Confirm, Reason, Yes
from infctl.cli.progress import parse_target
from infctl.cli.runner import run_async
from infctl.cli.tree import leaf
from infctl.client.connect import open_cluster
from infctl.client.ops import identities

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
    yes: Yes = False,
    confirm: Confirm = "",
) -> None:
    address = parse_target(target, "group", "pool", "node", "user", "verdict")
    confirm_flags = ConfirmFlags(reason, yes, confirm)
    run_async(_delete(address, force, confirm_flags, cluster_flags))


async def _delete(target: str, force: bool, confirm_flags: ConfirmFlags, cluster_flags: ClusterFlags) -> None:
    from infctl.client.ops.delete import check, delete, delete_verdict, find_verdict, read_object

    cluster_target = cluster_flags.resolve()
    async with open_cluster(cluster_target) as (store, keys):
        if target.startswith(("node/", "user/")):
            identity = await identities.check_removal(store, keys, target, force=force)
            if identity:
                identities.check_not_own(identity, cluster_target.tls)
            reason = confirm_change(f"Remove {target} for good?", Risk.HIGH, target, confirm_flags, cluster_target)
            await identities.remove(store, keys, target, reason=reason)
            io.out(f"{target} deleted")
            if identity is None:
                io.err("note: remove its etcd users and member by hand; see docs/operate/runbooks/etcd-member.md")
            return
        if target.startswith("verdict/"):
            key = await find_verdict(store, keys, target)
            question = f"Delete {target}? Engines may crash again."
            reason = confirm_change(question, Risk.MEDIUM, target, confirm_flags, cluster_target)
            await delete_verdict(store, keys, key, reason=reason)
            io.out(f"{target} deleted")
            return
        delete_target = await read_object(store, keys, target)
        if pool := delete_target.replica_of:
            io.err(f"warning: {target} is a replica, so the controller will replace it; see infctl scale pool/{pool}")
        check(delete_target, force=force)
        if delete_target.replicas:
            io.err(f"note: the controller will drain and remove the groups of {target} ({delete_target.replicas} now)")
        streams = ""
        if delete_target.serves:
            streams = f", with {delete_target.streams} running stream{'' if delete_target.streams == 1 else 's'}"
        reason = confirm_change(f"Delete {target}{streams}?", Risk.HIGH, target, confirm_flags, cluster_target)
        await delete(store, keys, delete_target, reason=reason, force=force)
        io.out(f"{target} deleted")
