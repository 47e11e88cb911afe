"""`infctl migrate`: move running streams to other groups without interrupting their clients."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any

import typer

from infctl.cli.options import Cluster, Confirm, ContextName, DryRun, Endpoints, Reason, Yes, check_output
from infctl.cli.stream_options import (
    ClientFilter,
    ContractFilter,
    GroupFilter,
    MaxConcurrent,
    NodeFilter,
    Older,
    StateFilter,
    TextOrJson,
    Younger,
    at_once_of,
    chosen_by,
)
from infctl.cli.tree import leaf

if TYPE_CHECKING:
    from infctl.cli.confirmation import ConfirmFlags
    from infctl.view.state.snapshot import Snapshot
    from infctl.view.streams.filter import StreamFilter
    from infctl.view.streams.migration import MigrationOptions

HELP = """Move running streams to another group, selected by ID, group, node or filter.

Each stream continues from its next token, and the move does not count against its migration limit. A stream that no
other group can take stays where it is. The source group still receives new requests unless it is drained. Exit code 7:
only some moved; 6: none could move.

\b
Examples:
  infctl migrate stream/r2al5f53qngelmatlhozgahjxy4 --to group/llama-b
  infctl migrate node/gpu-07 --max-concurrent 4 -m "before the drain"
  infctl migrate group/llama-a --older 5m --dry-run
"""


def command() -> Any:
    return leaf("migrate", migrate, HELP)


def migrate(
    what: Annotated[
        list[str] | None,
        typer.Argument(metavar="stream/ID...|group/NAME|node/NAME", show_default=False),
    ] = None,
    to: Annotated[str, typer.Option("--to", metavar="group/NAME", help="Target group. Default: automatic.")] = "",
    group: GroupFilter = "",
    node: NodeFilter = "",
    state: StateFilter = "running",
    contract: ContractFilter = "",
    client: ClientFilter = "",
    older: Older = "",
    younger: Younger = "",
    at_once: MaxConcurrent = 8,
    dry_run: DryRun = False,
    output: TextOrJson = "text",
    reason: Reason = "",
    yes: Yes = False,
    confirm: Confirm = "",
    endpoints: Endpoints = "",
    context: ContextName = "",
    cluster: Cluster = "",
) -> None:
    from infctl.cli.confirmation import ConfirmFlags
    from infctl.cli.progress import target_of
    from infctl.cli.runner import run_async
    from infctl.cli.stream_batch import meant_by

    meant = meant_by(what or [], chosen_by(group, node, state, contract, client, older, younger))
    into = target_of(to, "group").partition("/")[2] if to else ""
    check_output(output, "text", "json")
    given = ConfirmFlags(reason, yes, confirm)
    run_async(_migrate(meant, into, at_once_of(at_once), dry_run, output, given, endpoints, context, cluster))


async def _migrate(
    meant: StreamFilter, to: str, at_once: int, dry_run: bool, output: str, given: ConfirmFlags, *find_by: str
) -> None:
    from infctl.cli.confirmation import Risk, confirm_change
    from infctl.cli.stream_batch import find, run, show_plan, to_confirm
    from infctl.client.connect import find_cluster, open_cluster
    from infctl.client.ops.stream_batch import BatchRequest
    from infctl.client.state.read import read_prefixes
    from infctl.domain.errors import NotFound
    from infctl.domain.operations.bulk import Fate, Outcome
    from infctl.domain.operations.intents import IntentKind
    from infctl.view.streams.migration import seats

    place = find_cluster(*find_by)
    async with open_cluster(place) as (store, keys):
        snapshot = await read_prefixes(store, keys, ("nodes", "groups", "endpoints", "gateways", "streams"))
        if to and to not in snapshot.groups:
            raise NotFound(f"group/{to} not found", hint="infctl get groups")
        streams = find(snapshot, meant)
        found = seats(snapshot, streams, to)
        _show(snapshot, found)
        if dry_run or not streams:
            plan = [Outcome(seat.stream.stream, Fate.PLANNED if seat.groups else Fate.REFUSED,
                            f"to group/{' or group/'.join(seat.groups)}" if seat.groups else seat.stays)
                    for seat in found]  # fmt: skip
            show_plan(plan, IntentKind.MIGRATE, output)
            return
        count = f"{len(streams)} stream{'' if len(streams) == 1 else 's'}"
        why = confirm_change(f"Migrate {count}?", Risk.MEDIUM, to_confirm(meant), given, place)
        wish = BatchRequest(IntentKind.MIGRATE, at_once, why, {"to": to} if to else {})
        await run(store, keys, streams, wish, output, named=bool(meant.names))


def _show(snapshot: Snapshot, found: list[MigrationOptions]) -> None:
    """Print the cost of the migration and the capacity of each target group."""
    from infctl.cli import io
    from infctl.view.streams.migration import places

    going = [seat for seat in found if seat.groups]
    again = sum(seat.stream.prompt_tokens + seat.stream.committed for seat in going)
    io.err(f"migrate {len(found)} stream{'' if len(found) == 1 else 's'}: {len(going)} can move, at least {again} "
           f"tokens to recompute; {len(found) - len(going)} will stay")  # fmt: skip
    for group in sorted({group for seat in going for group in seat.groups}):
        io.err(f"  group/{group}: capacity for {places(snapshot, group)} more")
