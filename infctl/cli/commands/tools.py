"""`infctl tools`: inspect the ledger of tool executions, and resolve unknown outcomes."""

from contextlib import suppress
from datetime import datetime
from typing import Annotated, Any

import msgspec
import typer

from infctl.cli import io
from infctl.cli.confirmation import ConfirmFlags, Risk, confirm_change
from infctl.cli.options import ClusterFlags, Confirm, NoHeaders, Reason, TableFormat, TextFormat, Yes, check_output
from infctl.cli.output.data import print_json, print_yaml
from infctl.cli.output.page import print_page
from infctl.cli.output.table import print_cells
from infctl.cli.runner import run_async
from infctl.cli.tree import LazyGroup, leaf
from infctl.client.connect import open_cluster
from infctl.client.ops.tools import encode_resolved, find_call, list_calls, read_data, resolve_call
from infctl.client.state.read import unreadable_warning
from infctl.domain.errors import StoreDenied, UsageError
from infctl.domain.tools.execution import State
from infctl.store.records.tools import ToolData
from infctl.view.humanize import age
from infctl.view.reports.tools import as_documents, describe

MAX_RESULT_BYTES = 64 << 10  # bytes

HELP = """Inspect the tool calls that clients have claimed, and resolve those whose outcome is unknown.

A call's outcome is unknown if its executor died or raised an error after claiming it, or if etcd has been restored
since it was made. It is not run again until you resolve it, unless its tool is idempotent or has a compensation
hook.
"""
LS = """List tool executions, newest first.

\b
Examples:
  infctl tools ls --state unknown
  infctl tools ls --client billing -o json
"""
SHOW = """Show a tool execution with its arguments and result.

\b
Examples:
  infctl tools show call_r2alfaiomiukdi3rmgjywalhsha_0
"""
RESOLVE = """Record what happened to a call whose outcome is unknown.

Check the system that the tool acts on first. Before --release, also make sure that the call's executor is gone: one
that was only paused may still cause the effect.

\b
Examples:
  infctl tools resolve call_r2alfaiomiukdi3rmgjywalhsha_0 --succeeded --result '{"receipt": 17}'
  infctl tools resolve call_r2alfaiomiukdi3rmgjywalhsha_0 --failed -m "the invoice was withdrawn"
  infctl tools resolve call_r2alfaiomiukdi3rmgjywalhsha_0 --release
"""

Key = Annotated[str, typer.Argument(metavar="KEY", show_default=False)]
Client = Annotated[str, typer.Option("--client", metavar="NAME", help="Only calls claimed by this principal.")]


def command() -> Any:
    return LazyGroup(
        "tools",
        help=HELP,
        synonyms={"list": "ls", "get": "ls", "describe": "show"},
        sections={
            "Commands": {
                "ls": ("List tool executions.", lambda: leaf("ls", ls, LS)),
                "show": ("Show a call's arguments and result.", lambda: leaf("show", show, SHOW)),
                "resolve": ("Record the outcome of an unknown call.", lambda: leaf("resolve", resolve, RESOLVE)),
            }
        },
    )


def ls(
    cluster_flags: ClusterFlags,
    state: Annotated[State | None, typer.Option("--state", help="Only calls in this state.")] = None,
    client: Client = "",
    output: TableFormat = "table",
    no_headers: NoHeaders = False,
) -> None:
    check_output(output, "table", "json", "yaml")
    run_async(_ls(state, client, output, no_headers, cluster_flags))


async def _ls(state: State | None, client: str, output: str, no_headers: bool, cluster_flags: ClusterFlags) -> None:
    cluster_target = cluster_flags.resolve()
    now = datetime.now().astimezone()
    async with open_cluster(cluster_target) as (store, keys):
        entries, revision = await list_calls(store, keys, lambda key: io.err(unreadable_warning(key)))
    entries = [entry for entry in entries if state in (None, entry.state) and client in ("", entry.principal)]
    if output != "table":
        (print_json if output == "json" else print_yaml)(as_documents(entries, revision))
    elif entries:
        rows = [
            (str(entry.key), entry.state.value, entry.record.execution.name, entry.principal,
             str(entry.record.execution.attempts), age(entry.record.created_at, now))
            for entry in entries
        ]  # fmt: skip
        print_cells(("KEY", "STATE", "TOOL", "CLIENT", "ATTEMPTS", "AGE"), rows, headers=not no_headers, right=(4,))
    else:
        io.err(
            f"no {'matching ' if state or client else ''}tool executions "
            f"in cluster {cluster_target.cluster} ({cluster_target.origin})"
        )


def show(cluster_flags: ClusterFlags, key: Key, client: Client = "", output: TextFormat = "text") -> None:
    check_output(output, "text", "json", "yaml")
    run_async(_show(key, client, output, cluster_flags))


async def _show(key: str, client: str, output: str, cluster_flags: ClusterFlags) -> None:
    async with open_cluster(cluster_flags.resolve()) as (store, keys):
        entry = await find_call(store, keys, key, client)
        data = None
        with suppress(StoreDenied):  # a viewer
            data = await read_data(store, keys, entry)
    if output == "text":
        print_page(describe(entry, data))
    else:
        (print_json if output == "json" else print_yaml)(as_documents([entry], None, data))


def resolve(
    cluster_flags: ClusterFlags,
    key: Key,
    succeeded: Annotated[bool, typer.Option("--succeeded", help="It took effect; callers get --result.")] = False,
    result: Annotated[str, typer.Option("--result", metavar="JSON", help="The result. Default: null.")] = "",
    failed: Annotated[bool, typer.Option("--failed", help="It must not run again; callers get the reason.")] = False,
    release: Annotated[bool, typer.Option("--release", help="It had no effect; the next caller runs it.")] = False,
    client: Client = "",
    reason: Reason = "",
    yes: Yes = False,
    confirm: Confirm = "",
) -> None:
    if [succeeded, failed, release].count(True) != 1:
        raise UsageError("pass one of --succeeded, --failed and --release")
    if result and not succeeded:
        raise UsageError("--result needs --succeeded")
    if succeeded:
        outcome = State.SUCCEEDED
    elif failed:
        outcome = State.FAILED
    else:
        outcome = State.RELEASED
    confirm_flags = ConfirmFlags(reason, yes, confirm)
    run_async(_resolve(key, client, outcome, _parse_result(result), confirm_flags, cluster_flags))


def _parse_result(text: str) -> Any:
    if len(raw := text.encode(errors="surrogateescape")) > MAX_RESULT_BYTES:
        raise UsageError(f"--result is larger than {MAX_RESULT_BYTES} bytes")
    try:
        return msgspec.json.decode(raw or b"null")
    except (ValueError, RecursionError, msgspec.MsgspecError) as error:
        raise UsageError(f"--result: {error}", hint="""text needs double quotes: --result '"paid"'""") from None


async def _resolve(
    key: str, client: str, outcome: State, result: Any, confirm_flags: ConfirmFlags, cluster_flags: ClusterFlags
) -> None:
    cluster_target = cluster_flags.resolve()
    async with open_cluster(cluster_target) as (store, keys):
        entry = await find_call(store, keys, key, client)
        data = await read_data(store, keys, entry)
        if (entry.state, data.result) == (outcome, result):
            io.out(f"{entry.key} unchanged")
            return
        encode_resolved(entry, outcome)  # refuse before asking
        question = f"Record {entry.key} as {outcome}?"
        risk = Risk.MEDIUM
        if outcome is State.RELEASED:
            question = f"Let {entry.key} run again? If it took effect, it does so twice."
            risk = Risk.HIGH
        reason = confirm_change(question, risk, str(entry.key), confirm_flags, cluster_target)
        error = (reason or "an operator recorded it as failed") if outcome is State.FAILED else ""
        data = ToolData(arguments=data.arguments, result=result, error=error)
        await resolve_call(store, keys, entry, outcome, data, reason)
    io.out(f"{entry.key} {outcome}")
