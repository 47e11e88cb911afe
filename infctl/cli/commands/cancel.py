"""`infctl cancel`: cancel running streams and verify that their engines dropped them."""

from typing import Any

from infctl.cli import io
from infctl.cli.confirmation import ConfirmFlags, Risk, confirm_change
from infctl.cli.options import ClusterFlags, Confirm, DryRun, Reason, Yes, check_output
from infctl.cli.runner import run_async
from infctl.cli.stream_batch import add_addresses, confirmation_word, find_streams, run_batch, show_plan
from infctl.cli.stream_options import Addresses, MaxConcurrent, StreamFlags, TextOrJson, check_max_concurrent
from infctl.cli.tree import leaf
from infctl.client.connect import open_cluster
from infctl.client.ops.stream_batch import BatchRequest
from infctl.client.state.read import read_prefixes
from infctl.domain.operations.bulk import Fate, Outcome
from infctl.domain.operations.intents import IntentKind
from infctl.domain.request.phases import TERMINAL
from infctl.view.streams.filter import StreamFilter

HELP = """Cancel running streams, selected by ID, group, node or filter.

Clients receive the error `cancelled`. A stream counts as cancelled once the engine's own request count confirms it.
Exit code 7: only some were cancelled; 6: none were, because they had finished or changed owner; 4: no confirmation yet.

\b
Examples:
  infctl cancel stream/r2al5f53qngelmatlhozgahjxy4 -m "requested by the owner"
  infctl cancel group/llama-a --older 10m --dry-run
  infctl cancel --client team-a --confirm streams -m "runaway job"
"""


def command() -> Any:
    return leaf("cancel", cancel, HELP)


def cancel(
    cluster_flags: ClusterFlags,
    addresses: Addresses = None,
    *,
    stream_flags: StreamFlags,
    max_concurrent: MaxConcurrent = 64,
    dry_run: DryRun = False,
    output: TextOrJson = "text",
    reason: Reason = "",
    yes: Yes = False,
    confirm: Confirm = "",
) -> None:
    stream_filter = add_addresses(addresses or [], stream_flags.to_filter())
    check_output(output, "text", "json")
    confirm_flags = ConfirmFlags(reason, yes, confirm)
    run_async(
        _cancel(stream_filter, check_max_concurrent(max_concurrent), dry_run, output, confirm_flags, cluster_flags)
    )


async def _cancel(
    stream_filter: StreamFilter,
    max_concurrent: int,
    dry_run: bool,
    output: str,
    confirm_flags: ConfirmFlags,
    cluster_flags: ClusterFlags,
) -> None:
    cluster_target = cluster_flags.resolve()
    async with open_cluster(cluster_target) as (store, keys):
        streams = find_streams(await read_prefixes(store, keys, ("nodes", "groups", "streams")), stream_filter)
        count = f"{len(streams)} stream{'' if len(streams) == 1 else 's'}"
        io.err(f"cancel {count}, {sum(r.committed for r in streams)} recorded tokens")
        if dry_run or not streams:
            plan = [
                Outcome(
                    record.stream,
                    Fate.PLANNED if record.state not in TERMINAL else Fate.ENDED,
                    f"{record.state} on group/{record.group or '-'}, client {record.principal}",
                )
                for record in streams
            ]
            show_plan(plan, IntentKind.CANCEL, output)
            return
        named = bool(stream_filter.names)
        risk = Risk.MEDIUM if named else Risk.HIGH
        reason = confirm_change(
            f"Cancel {count}?", risk, confirmation_word(stream_filter), confirm_flags, cluster_target
        )
        batch = BatchRequest(IntentKind.CANCEL, max_concurrent, reason, {"confirm": True})
        await run_batch(store, keys, streams, batch, output, named=named)
