"""`infctl policy`: show or edit the cluster policy, which covers GPU fault handling and SLOs."""

from pathlib import Path
from typing import Annotated, Any

import typer

from infctl.cli import io
from infctl.cli.commands.diff import print_diff
from infctl.cli.confirmation import ConfirmFlags, Risk, confirm_change
from infctl.cli.editor import edit_document
from infctl.cli.options import ClusterFlags, Confirm, Reason, Yes, check_output
from infctl.cli.output.data import print_json, print_yaml
from infctl.cli.runner import run_async
from infctl.cli.tree import LazyGroup, leaf
from infctl.client.connect import ClusterTarget, open_cluster
from infctl.client.ops.policy import CurrentPolicy, parse_policy, read_policy, write_policy
from infctl.config.validation.yaml_source import read_file
from infctl.domain.errors import InfctlError, UsageError

HELP = """Show or edit the cluster policy: how driver errors are classified, whether GPUs are reset, and the recovery
objectives of `infctl slo`.
"""

GET = """Show the effective policy, including defaults, in the format that `infctl apply` reads.

\b
Examples:
  infctl policy get
  infctl policy get -o json | jq '.spec.xids'
"""

EDIT = """Edit the policy in $VISUAL, $EDITOR or vi, review the diff, and save it.

An invalid policy is rejected with its line number, and a concurrent change by someone else with exit code 6. In both
cases your edits are kept in a file. To set the policy from a file, use `infctl apply -f`.

\b
Examples:
  infctl policy edit
  EDITOR='code --wait' infctl policy edit -m "reclassify Xid 94"
"""


def command() -> Any:
    return LazyGroup(
        "policy",
        help=HELP,
        synonyms={"show": "get", "view": "get", "set": "edit"},
        sections={
            "Commands": {
                "get": ("Show the effective policy.", lambda: leaf("get", get, GET)),
                "edit": ("Edit the policy in your editor.", lambda: leaf("edit", edit, EDIT)),
            }
        },
    )


def get(
    cluster_flags: ClusterFlags,
    output: Annotated[str, typer.Option("-o", "--output", metavar="yaml|json", help="Output format.")] = "yaml",
) -> None:
    check_output(output, "yaml", "json")
    current = _read(cluster_flags.resolve())
    (print_json if output == "json" else print_yaml)(current.document())
    if current.stored is None:
        io.err("no policy is set; showing the defaults")


def edit(cluster_flags: ClusterFlags, reason: Reason = "", yes: Yes = False, confirm: Confirm = "") -> None:
    if not io.can_prompt():
        raise UsageError("editing requires a terminal", hint="infctl policy get > FILE; infctl apply -f FILE")
    cluster_target = cluster_flags.resolve()
    _edit(_read(cluster_target), ConfirmFlags(reason, yes, confirm), cluster_target)


def _read(cluster_target: ClusterTarget) -> CurrentPolicy:
    async def read() -> CurrentPolicy:
        async with open_cluster(cluster_target) as (store, keys):
            return await read_policy(store, keys)

    return run_async(read())


def _edit(current: CurrentPolicy, confirm_flags: ConfirmFlags, cluster_target: ClusterTarget) -> None:
    """Edit and write the policy. The editor runs outside the event loop, so it owns the terminal and its signals.

    It writes to `cluster_target`, where the policy was read, even if the current context has changed since.
    """
    file = edit_document(current.document(), "infctl-policy-")
    try:
        edited = parse_policy(read_file(Path(file)), file)
        lines = current.diff(edited)
        if not lines:
            Path(file).unlink()
            io.out("policy/default unchanged")
            return
        print_diff(lines)
        io.flush()
        reason = confirm_change("Save these changes?", Risk.MEDIUM, "policy/default", confirm_flags, cluster_target)

        async def write() -> None:
            async with open_cluster(cluster_target) as (store, keys):
                await write_policy(store, keys, current, edited, reason=reason)

        run_async(write())
    except InfctlError, typer.Abort, typer.Exit, KeyboardInterrupt:
        io.err(f"your edits are saved in {file}")
        raise
    Path(file).unlink()
    io.out("policy/default configured")
