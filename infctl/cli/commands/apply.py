"""`infctl apply`: create or update pools, groups and the policy from YAML files."""

from typing import Any

from infctl.cli import io
from infctl.cli.confirmation import ConfirmFlags, Risk, confirm_change, warn_downtime
from infctl.cli.options import ClusterFlags, DryRun, InputFiles, Reason, Yes
from infctl.cli.runner import run_async
from infctl.cli.spec_files import note_rollout, read_specs
from infctl.cli.tree import leaf
from infctl.client.connect import open_cluster
from infctl.client.ops.apply import ApplyResult, apply_specs, forecast_apply
from infctl.client.ops.diff import TakesEffect

HELP = """Create or update pools, groups and the policy from YAML files.

All files are validated before anything is written, and applying them again changes nothing. The output lists the
changed fields and when each takes effect: a running engine keeps its arguments until its next launch, and a
pool's changed template rolls out.

\b
Examples:
  infctl apply -f pool.yaml -f group.yaml
  infctl apply -f ./cluster/ --dry-run
  infctl apply -f group.yaml -m "longer context"
  cat group.yaml | infctl apply -f -
"""


def command() -> Any:
    return leaf("apply", apply, HELP)


def apply(
    cluster_flags: ClusterFlags,
    files: InputFiles,
    dry_run: DryRun = False,
    reason: Reason = "",
    yes: Yes = False,
) -> None:
    run_async(_apply(files, dry_run, ConfirmFlags(reason, yes), cluster_flags))


async def _apply(files: list[str], dry_run: bool, confirm_flags: ConfirmFlags, cluster_flags: ClusterFlags) -> None:
    specs = read_specs(files)
    cluster_target = cluster_flags.resolve()
    async with open_cluster(cluster_target) as (store, keys):
        warn_downtime(await forecast_apply(store, keys, specs))
        if not dry_run:
            question = f"Apply {len(specs)} document{'' if len(specs) == 1 else 's'}?"
            confirm_change(question, Risk.LOW, cluster_target.cluster, confirm_flags, cluster_target, ask_reason=False)
        async for applied in apply_specs(store, keys, specs, reason=confirm_flags.reason, dry_run=dry_run):
            changes = io.printable(format_changes(applied))
            io.out(f"{applied.address} {applied.outcome}{changes}{' (dry run)' if dry_run else ''}")
            note_rollout(applied, done=not dry_run)


def format_changes(applied: ApplyResult) -> str:
    """List the changed fields, grouped by when they take effect."""
    if applied.unreadable:
        return f" (replaces an unreadable record: {applied.unreadable})"
    labels = {
        TakesEffect.NOW: "now",
        TakesEffect.MOVES: "the group moves",
        TakesEffect.ROLLOUT: "rolls out",
        TakesEffect.NEXT_LAUNCH: "at the next launch",
    }
    parts = []
    for takes_effect, label in labels.items():
        fields = [change.field for change in applied.changes if change.takes_effect is takes_effect]
        if fields:
            parts.append(f"{label}: {', '.join(fields)}")
    return f" ({'; '.join(parts)})" if parts else ""
