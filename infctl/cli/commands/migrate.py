"""`infctl migrate`: move running streams to other groups without interrupting their clients."""

from typing import Annotated, Any

import typer

from infctl.cli import io
from infctl.cli.confirmation import ConfirmFlags, Risk, confirm_change
from infctl.cli.options import ClusterFlags, Confirm, DryRun, Reason, Yes, check_output
from infctl.cli.progress import parse_target
from infctl.cli.runner import run_async
from infctl.cli.stream_batch import add_addresses, confirmation_word, find_streams, run_batch, show_plan
from infctl.cli.stream_options import Addresses, MaxConcurrent, StreamFlags, TextOrJson, check_max_concurrent
from infctl.cli.tree import leaf
from infctl.client.connect import open_cluster
from infctl.client.ops.stream_batch import BatchRequest
from infctl.client.state.read import read_prefixes
from infctl.domain.errors import NotFound
from infctl.domain.operations.bulk import Fate, Outcome
from infctl.domain.operations.intents import IntentKind
from infctl.view.state.snapshot import Snapshot
from infctl.view.streams.filter import StreamFilter
from infctl.view.streams.migration import MigrationOptions, free_slots, migration_options

HELP = """Move running streams to another group, selected by ID, group, node or filter.

Each stream keeps running while the target prefills its context, and then continues there from its next token. The move
does not count against its migration limit. A stream stays where it is if no other group can take it. It also stays if
it would finish before the move does, unless you name its ID. The source group still receives new requests unless it is
drained. Exit code 7: only some moved; 6: none could move.

\b
Examples:
  infctl migrate stream/r2al5f53qngelmatlhozgahjxy4 --to group/llama-b
  infctl migrate node/gpu-07 --max-concurrent 4 -m "before the drain"
  infctl migrate group/llama-a --older 5m --dry-run
"""


def command() -> Any:
    return leaf("migrate", migrate, HELP)


def migrate(
    cluster_flags: ClusterFlags,
    addresses: Addresses = None,
    to: Annotated[str, typer.Option("--to", metavar="group/NAME", help="Target group. Default: automatic.")] = "",
    *,
    stream_flags: StreamFlags,
    max_concurrent: MaxConcurrent = 8,
    dry_run: DryRun = False,
    output: TextOrJson = "text",
    reason: Reason = "",
    yes: Yes = False,
    confirm: Confirm = "",
) -> None:
    stream_filter = add_addresses(addresses or [], stream_flags.to_filter())
    destination = parse_target(to, "group").partition("/")[2] if to else ""
    check_output(output, "text", "json")
    confirm_flags = ConfirmFlags(reason, yes, confirm)
    run_async(
        _migrate(
            stream_filter,
            destination,
            check_max_concurrent(max_concurrent),
            dry_run,
            output,
            confirm_flags,
            cluster_flags,
        )
    )


async def _migrate(
    stream_filter: StreamFilter,
    to: str,
    max_concurrent: int,
    dry_run: bool,
    output: str,
    confirm_flags: ConfirmFlags,
    cluster_flags: ClusterFlags,
) -> None:
    cluster_target = cluster_flags.resolve()
    async with open_cluster(cluster_target) as (store, keys):
        snapshot = await read_prefixes(store, keys, ("nodes", "groups", "endpoints", "gateways", "streams"))
        if to and to not in snapshot.groups:
            raise NotFound(f"group/{to} not found", hint="infctl get groups")
        streams = find_streams(snapshot, stream_filter)
        migrations = migration_options(snapshot, streams, to)
        _show_cost(snapshot, migrations)
        if dry_run or not streams:
            plan = [
                Outcome(
                    migration.stream.stream,
                    Fate.PLANNED if migration.groups else Fate.REFUSED,
                    f"to group/{' or group/'.join(migration.groups)}" if migration.groups else migration.stays,
                )
                for migration in migrations
            ]
            show_plan(plan, IntentKind.MIGRATE, output)
            return
        count = f"{len(streams)} stream{'' if len(streams) == 1 else 's'}"
        reason = confirm_change(
            f"Migrate {count}?", Risk.MEDIUM, confirmation_word(stream_filter), confirm_flags, cluster_target
        )
        parameters: dict[str, object] = {"to": to} if to else {}
        if not stream_filter.names:
            parameters["selected"] = True  # so a stream that will finish sooner stays
        batch = BatchRequest(IntentKind.MIGRATE, max_concurrent, reason, parameters)
        await run_batch(store, keys, streams, batch, output, named=bool(stream_filter.names))


def _show_cost(snapshot: Snapshot, migrations: list[MigrationOptions]) -> None:
    """Print the cost of the migration and the capacity of each target group."""
    movable = [migration for migration in migrations if migration.groups]
    recomputed = sum(migration.stream.prompt_tokens + migration.stream.committed for migration in movable)
    io.err(
        f"migrate {len(migrations)} stream{'' if len(migrations) == 1 else 's'}: {len(movable)} can move, "
        f"at least {recomputed} tokens to recompute; {len(migrations) - len(movable)} will stay"
    )
    for group in sorted({group for migration in movable for group in migration.groups}):
        io.err(f"  group/{group}: capacity for {free_slots(snapshot, group)} more")
