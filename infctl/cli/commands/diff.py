"""`infctl diff`: show what `infctl apply` would change."""

from collections.abc import Iterable
from typing import Annotated, Any

import typer

from infctl.cli import io
from infctl.cli.confirmation import warn_downtime
from infctl.cli.options import ClusterFlags, InputFiles, check_output
from infctl.cli.output.data import print_json, print_yaml
from infctl.cli.runner import run_async
from infctl.cli.spec_files import note_rollout, read_specs
from infctl.cli.tree import leaf
from infctl.client.connect import open_cluster
from infctl.client.ops.apply import ApplyOutcome, ApplyResult, apply_specs, forecast_apply
from infctl.domain.errors import PartialFailure
from infctl.store.codec import BadRecord
from infctl.view.models import resources as resources
from infctl.view.models.base import as_document

HELP = """Show what applying YAML files would change, without writing anything.

Objects are compared in canonical form, with all defaults filled in. Exit code 0: no changes; 1: changes; above 1: an
error.

\b
Examples:
  infctl diff -f pool.yaml -f group.yaml
  infctl diff -f ./cluster/ -o json | jq '.items[].changes'
"""

_STYLES = {"-": "red", "+": "green", "@": "cyan"}


def command() -> Any:
    return leaf("diff", diff, HELP)


def diff(
    cluster_flags: ClusterFlags,
    files: InputFiles,
    output: Annotated[str, typer.Option("-o", "--output", metavar="diff|json|yaml", help="Output format.")] = "diff",
) -> None:
    check_output(output, "diff", "json", "yaml")
    if run_async(_diff(files, output, cluster_flags)):
        raise typer.Exit(1)


async def _diff(files: list[str], output: str, cluster_flags: ClusterFlags) -> bool:
    """Print the diff and return whether anything would change."""
    specs = read_specs(files)
    async with open_cluster(cluster_flags.resolve()) as (store, keys):
        warn_downtime(await forecast_apply(store, keys, specs))
        results = [applied async for applied in apply_specs(store, keys, specs, dry_run=True)]
    unreadable = [
        f"the stored {applied.address} is unreadable: {applied.unreadable}" for applied in results if applied.unreadable
    ]
    if unreadable:
        # exit code 1 is reserved for "there are changes"
        raise PartialFailure("\n".join(unreadable), reason=BadRecord.reason, hint="infctl apply replaces it")
    if output == "diff":
        print_diff(line for applied in results for line in applied.lines)
        for applied in results:
            note_rollout(applied, done=False)
    else:
        (print_json if output == "json" else print_yaml)(document(results))
    return any(applied.outcome is not ApplyOutcome.UNCHANGED for applied in results)


def print_diff(lines: Iterable[str]) -> None:
    for line in lines:
        bold = line.startswith(("--- ", "+++ "))
        style = "bold" if bold else _STYLES.get(line[:1], "")
        text = io.printable(line)
        io.out(io.paint(text, style) if style else text)


def document(results: list[ApplyResult]) -> dict[str, Any]:
    items = [
        resources.DiffView(
            api_version=resources.API_VERSION,
            address=applied.address,
            outcome=str(applied.outcome),
            changes=[
                resources.ChangeView(
                    field=change.field, before=change.before, after=change.after, takes_effect=str(change.takes_effect)
                )
                for change in applied.changes
            ],
        )
        for applied in results
    ]
    return resources.as_list("Diff", [as_document(item) for item in items])
